use super::super::{Latest, Observed};
use super::*;
use crate::rules::entry::{EntryLeadership, WriteEntry};
use crate::rules::two_phase::{Begin, Stage, TxQuery, TxRequest};
use bytes::Bytes;
use skein_model::{RaftGroupId, RowOp, WriteOp};
use std::assert_matches;

const TO: RaftGroupId = RaftGroupId(9);

fn half(number: i64) -> Slice {
    Slice::new(number, 2).unwrap()
}

/// The first key, or transaction ID, whose hash belongs to the slice.
fn key_in(slice: Slice) -> Bytes {
    let keys = (b'a'..=b'z').map(|key| Bytes::from(vec![key]));
    keys.into_iter().find(|key| slice.contains(TableId(1), key)).unwrap()
}

fn id_in(slice: Slice) -> TxId {
    (1..=255u8).map(|n| TxId::from_be_bytes(&[n])).find(|id| slice.has(id.anchor())).unwrap()
}

fn tx(is_anchor: i64, rows: &[i64]) -> Transaction {
    let op = |number: &i64| {
        let key = key_in(half(*number));
        RowOp::new(TableId(1), key, WriteOp::Delete)
    };
    Transaction {
        id: id_in(half(is_anchor)),
        id_from_client: false,
        condition: None,
        author: None,
        ops: rows.iter().map(op).collect(),
    }
}

struct Bench(Sequencer, u64);

impl Bench {
    fn new() -> Bench {
        Bench(Sequencer::new(EntryLeadership { term: 3, first: 1 }, 7), 100)
    }

    fn change(&mut self, command: OwnershipCommand) -> Verdict {
        self.0.change_ownership(|_| (), &command)
    }

    /// Proposes a step in a separate entry.
    fn step(&mut self, step: OwnershipStep) -> Verdict {
        let verdict = self.change(OwnershipCommand::Step { step, records: Vec::new() });
        self.entry();
        verdict
    }

    fn entry(&mut self) -> Option<WriteEntry> {
        let (_, bytes) = self.0.take(TxClock(9))?;
        Some(WriteEntry::decode(bytes).unwrap())
    }

    fn write(&mut self, tx: &Transaction) -> Verdict {
        self.1 += 1;
        let time = TxClock(self.1);
        self.0.write(|_, _| time, tx, false, 0, &Observed::default())
    }

    fn begin(&mut self, tx: Transaction, stage: bool) -> Verdict {
        self.1 += 1;
        let time = TxClock(self.1);
        let observed =
            Observed { sequence: 0, rows: vec![Latest::default(); tx.ops.len()], ..Observed::default() };
        let stage = stage.then_some(Stage { owner: 1, participants: vec![1] });
        let begin = Begin { tx, fingerprint: 0, attempt: 1, division: 0, stage };
        self.0.begin(|_, _| time, &begin, 0, &observed)
    }

    fn give_up(&mut self, id: TxId) -> Verdict {
        let question = TxRequest::Settle { attempt: 1, commit: None };
        let about = id.anchor();
        let asked = TxQuery { id, fingerprint: 0, question, outcome: TxOutcome::Aborted, about };
        self.0.ask(|_| (), &asked, 0, &Observed::default())
    }
}

fn sealing() -> OwnershipCommand {
    OwnershipCommand::Freeze(OwnershipStep::Freeze { slice: half(1), to: TO, epoch: 1 })
}

#[test]
fn nothing_that_comes_after_a_seal_has_to_do_with_the_slice() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartExport { slice: half(1), to: TO, epoch: 1 });
    assert_matches!(bench.write(&tx(1, &[1])), Verdict::Decided { .. });
    assert_eq!(bench.change(sealing()), Verdict::OwnershipChanged { sequence: 2 });
    // Writes to the frozen slice are rejected even in the entry that contains the freeze.
    assert_eq!(bench.write(&tx(1, &[1])), Verdict::Moved);
    assert_eq!(bench.write(&tx(1, &[])), Verdict::Moved);
    assert_eq!(bench.begin(tx(0, &[0, 1]), false), Verdict::Moved);
    assert_eq!(bench.begin(tx(1, &[0]), true), Verdict::Moved);
    assert_eq!(bench.give_up(id_in(half(1))), Verdict::Moved);
    assert_matches!(bench.write(&tx(0, &[0])), Verdict::Decided { .. });
    // If the anchor is another cohort, this cohort need not own the outcome.
    assert_matches!(bench.begin(tx(1, &[0]), false), Verdict::TxState { .. });
    let entry = bench.entry().unwrap();
    assert_eq!((entry.ownership_steps.len(), entry.decisions.len()), (1, 2));
    // A retried request gets the same freeze. A request for another epoch is rejected.
    assert_eq!(bench.change(sealing()), Verdict::OwnershipChanged { sequence: 2 });
    let other = OwnershipCommand::Freeze(OwnershipStep::Freeze { slice: half(1), to: TO, epoch: 2 });
    assert_eq!(bench.change(other), Verdict::StaleHandoff);
}

#[test]
fn a_seal_waits_for_what_is_undecided_and_has_to_do_with_it_and_no_more_begins() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartExport { slice: half(1), to: TO, epoch: 1 });
    let held = tx(0, &[1]);
    assert_matches!(bench.begin(held.clone(), true), Verdict::TxState { .. });
    assert_eq!(bench.change(sealing()), Verdict::TransactionsPending { held: 1 });
    let another = Transaction { id: TxId::from_be_bytes(&[0, 200]), ..tx(0, &[1]) };
    assert_eq!(bench.begin(another, false), Verdict::Moved);
    let stays = Transaction { id: TxId::from_be_bytes(&[0, 201]), ..tx(0, &[0]) };
    assert_matches!(bench.begin(stays, false), Verdict::TxState { .. });
    // Other writes continue, because only this row is locked.
    assert_eq!(bench.write(&tx(1, &[1])), Verdict::Blocked);
    assert_matches!(bench.write(&tx(1, &[])), Verdict::Decided { .. });
    assert_matches!(bench.give_up(held.id), Verdict::TxState { .. });
    assert_matches!(bench.change(sealing()), Verdict::OwnershipChanged { .. });
}

#[test]
fn a_seal_does_not_wait_for_what_all_participants_know() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartExport { slice: half(1), to: TO, epoch: 1 });
    let held = tx(1, &[1]);
    assert_matches!(bench.begin(held.clone(), true), Verdict::TxState { .. });
    let question = TxRequest::Settle { attempt: 1, commit: Some(TxClock(500)) };
    let (id, about) = (held.id.clone(), held.id.anchor());
    let asked = TxQuery { id, fingerprint: 0, question, outcome: TxOutcome::Aborted, about };
    bench.0.ask(|_| (), &asked, 0, &Observed::default());
    bench.entry();
    assert_eq!(bench.change(sealing()), Verdict::TransactionsPending { held: 1 });
    bench.0.settled(&held.id);
    assert_matches!(bench.change(sealing()), Verdict::OwnershipChanged { .. });
    let entry = bench.entry().unwrap();
    assert_eq!((entry.steps.len(), entry.ownership_steps.len()), (1, 1));
}

#[test]
fn who_is_done_with_waiting_lets_transactions_begin_again() {
    let mut bench = Bench::new();
    assert_eq!(
        bench.change(OwnershipCommand::PauseTransactions(half(1))),
        Verdict::OwnershipChanged { sequence: 0 }
    );
    assert_eq!(bench.begin(tx(1, &[0]), true), Verdict::Moved);
    bench.0.reopen();
    assert_matches!(bench.begin(tx(1, &[0]), true), Verdict::TxState { .. });
}

#[test]
fn opening_waits_for_everything_undecided_and_goes_above_the_ceiling_and_the_horizons() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartImport { slice: half(0), from: TO, epoch: 1 });
    let open = |ceiling, horizon| OwnershipCommand::Open {
        step: OwnershipStep::Open { epoch: 1 },
        ceiling: TxClock(ceiling),
        horizons: vec![(None, TxClock(horizon))],
    };
    let passed = std::cell::Cell::new(TxClock::ZERO);
    let verdict = bench.0.change_ownership(|time| passed.set(time), &open(50, 70));
    assert_matches!(verdict, Verdict::OwnershipChanged { .. });
    assert_eq!(passed.get(), TxClock(70));
    assert_eq!(bench.entry().unwrap().horizons, vec![(None, TxClock(70))]);
    bench.step(OwnershipStep::StartImport { slice: half(1), from: TO, epoch: 2 });
    assert_matches!(bench.begin(tx(0, &[0]), true), Verdict::TxState { .. });
    let second = OwnershipCommand::Open {
        step: OwnershipStep::Open { epoch: 2 },
        ceiling: TxClock(50),
        horizons: Vec::new(),
    };
    assert_eq!(bench.change(second.clone()), Verdict::TransactionsPending { held: 1 });
    assert_matches!(bench.give_up(id_in(half(0))), Verdict::TxState { .. });
    bench.entry();
    assert_matches!(bench.change(second), Verdict::OwnershipChanged { .. });
    assert_matches!(bench.write(&tx(0, &[1])), Verdict::Decided { .. });
}

#[test]
fn what_came_to_nothing_elsewhere_is_not_noted_before_it_has_ended_here() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartImport { slice: half(0), from: TO, epoch: 1 });
    let step = OwnershipStep::Open { epoch: 1 };
    assert_matches!(
        bench.change(OwnershipCommand::Open { step, ceiling: TxClock(1), horizons: Vec::new() }),
        Verdict::OwnershipChanged { .. }
    );
    bench.entry();
    bench.step(OwnershipStep::StartImport { slice: half(1), from: TO, epoch: 2 });
    // The anchor is still another cohort, and has aborted the transaction.
    let id = id_in(half(1));
    let part = Transaction { id: id.clone(), ..tx(0, &[0]) };
    assert_matches!(bench.begin(part.clone(), false), Verdict::TxState { .. });
    bench.entry();
    let told = |outcome| {
        let record = TxRecord { outcome, fingerprint: 0, decided_at: TxClock(5) };
        let step = OwnershipStep::ImportChanges { epoch: 2, items: Bytes::new() };
        OwnershipCommand::Step { step, records: vec![(id.clone(), record)] }
    };
    assert_eq!(bench.change(told(StoredOutcome::Aborted)), Verdict::TransactionsPending { held: 1 });
    // A commit must wait too. The intent may be a duplicate, or belong to a different transaction,
    // and then leaves no record of the commit.
    let verdict = bench.change(told(StoredOutcome::Committed(TxClock(5))));
    assert_eq!(verdict, Verdict::TransactionsPending { held: 1 });
    let outcome = StoredOutcome::Committed(TxClock(5));
    let records = vec![(id.clone(), TxRecord { outcome, fingerprint: 7, decided_at: TxClock(5) })];
    let step = OwnershipStep::ImportChanges { epoch: 2, items: Bytes::new() };
    let verdict = bench.change(OwnershipCommand::Step { step, records });
    assert_eq!(verdict, Verdict::TransactionsPending { held: 1 });
    let question = TxRequest::Settle { attempt: 1, commit: None };
    let about = skein_model::row_hash(TableId(1), &key_in(half(0)));
    let asked = TxQuery { id: id.clone(), fingerprint: 0, question, outcome: TxOutcome::Aborted, about };
    bench.0.ask(|_| (), &asked, 0, &Observed::default());
    assert_eq!(
        bench.change(told(StoredOutcome::Aborted)),
        Verdict::TransactionsPending { held: 1 },
        "not in this entry"
    );
    bench.entry();
    assert_matches!(bench.change(told(StoredOutcome::Aborted)), Verdict::OwnershipChanged { .. });
    bench.entry();
    // A late duplicate finds that the transaction was aborted.
    let Verdict::TxState { standing, .. } = bench.begin(part, false) else { panic!("it is known") };
    assert_eq!(standing, crate::rules::two_phase::TxState::Decided(TxOutcome::Aborted));
}

#[test]
fn what_chunks_tell_of_transactions_is_known_before_it_is_applied() {
    let mut bench = Bench::new();
    bench.step(OwnershipStep::StartImport { slice: half(0), from: TO, epoch: 1 });
    let step = OwnershipStep::Open { epoch: 1 };
    let open = OwnershipCommand::Open { step, ceiling: TxClock(1), horizons: Vec::new() };
    assert_matches!(bench.change(open), Verdict::OwnershipChanged { .. });
    bench.entry();
    bench.step(OwnershipStep::StartImport { slice: half(1), from: TO, epoch: 2 });
    let record = |outcome| TxRecord { outcome, fingerprint: 0, decided_at: TxClock(5) };
    let id = id_in(half(0));
    let records = vec![(id.clone(), record(StoredOutcome::GivenUp { attempt: 1 }))];
    let step = OwnershipStep::ImportChanges { epoch: 2, items: Bytes::new() };
    let command = OwnershipCommand::Step { step, records };
    assert_matches!(bench.change(command.clone()), Verdict::OwnershipChanged { .. });
    // A second step must wait for the next entry.
    assert_eq!(bench.change(command), Verdict::Reread);
    let Verdict::TxState { standing, .. } = bench.begin(tx(0, &[0]), true) else { panic!("it was given up") };
    assert_eq!(standing, crate::rules::two_phase::TxState::GivenUp(1));
}
