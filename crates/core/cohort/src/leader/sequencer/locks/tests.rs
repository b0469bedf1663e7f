use super::*;
use crate::rules::clock::CohortClock;
use crate::rules::entry::{EntryLeadership, WriteEntry};
use crate::rules::two_phase::Stage;
use bytes::Bytes;
use skein_model::locked;
use skein_model::{ContentType, Refusal, RowOp, TableId, Value};
use std::assert_matches;
use std::sync::Mutex;

const WALL: u64 = 1_000_000;

struct Bench {
    sequencer: Sequencer,
    clock: Mutex<CohortClock>,
}

fn id(number: u8) -> TxId {
    TxId::from_be_bytes(&[number])
}

fn op(key: &'static str, op: WriteOp) -> RowOp {
    RowOp::new(TableId(1), Bytes::from_static(key.as_bytes()), op)
}

fn update(key: &'static str) -> RowOp {
    op(key, WriteOp::Update(Value { content_type: ContentType::Json, bytes: Bytes::from_static(b"1") }))
}

fn tx(number: u8, ops: Vec<RowOp>) -> Transaction {
    Transaction { id: id(number), id_from_client: false, condition: None, author: None, ops }
}

fn hash_of(op: RowOp) -> u32 {
    row_hash(op.table, &op.key)
}

fn seen(rows: usize) -> Observed {
    Observed { sequence: 0, rows: vec![Latest::default(); rows], ..Observed::default() }
}

impl Bench {
    fn new() -> Bench {
        let mut clock = CohortClock::starting_at(TxClock(WALL));
        clock.applied(0, TxClock(u64::MAX / 2));
        Bench {
            sequencer: Sequencer::new(EntryLeadership { term: 3, first: 1 }, 7),
            clock: Mutex::new(clock),
        }
    }

    fn begin(&mut self, number: u8, attempt: u32, stage: Option<u64>, ops: Vec<RowOp>) -> Verdict {
        let rows = ops.len();
        let stage = stage.map(|owner| Stage { owner, participants: vec![5, 6] });
        let begin = Begin { tx: tx(number, ops), fingerprint: 0, attempt, division: 0, stage };
        let issue = |sequence, after| locked(&self.clock).issue(sequence, WALL, after);
        self.sequencer.begin(issue, &begin, 0, &seen(rows))
    }

    fn ask(&mut self, number: u8, fingerprint: u64, question: TxRequest) -> Verdict {
        let pass = |time| locked(&self.clock).pass_commit(time);
        let id = id(number);
        let about = match question {
            TxRequest::Prepared { .. } => hash_of(update("a")),
            _ => id.anchor(),
        };
        let asked = TxQuery { id, fingerprint, question, outcome: TxOutcome::Aborted, about };
        self.sequencer.ask(pass, &asked, 0, &seen(0))
    }

    fn write(&mut self, number: u8, ops: Vec<RowOp>) -> Verdict {
        let (tx, rows) = (tx(number, ops), seen(1));
        let issue = |sequence, after| locked(&self.clock).issue(sequence, WALL, after);
        self.sequencer.write(issue, &tx, false, 0, &rows)
    }

    fn take(&mut self) -> WriteEntry {
        let (_, bytes) = self.sequencer.take(TxClock(9)).expect("an entry is being built");
        WriteEntry::decode(bytes).expect("our own entry")
    }
}

fn prepared(verdict: &Verdict) -> TxClock {
    match verdict {
        Verdict::TxState { standing: TxState::Prepared { time, .. }, .. } => *time,
        other => panic!("should be prepared: {other:?}"),
    }
}

fn standing(verdict: Verdict) -> TxState {
    match verdict {
        Verdict::TxState { standing, .. } => standing,
        other => panic!("should say how it stands: {other:?}"),
    }
}

#[test]
fn prepared_rows_are_locked_until_the_end_and_written_later_than_it() {
    let mut b = Bench::new();
    let time = prepared(&b.begin(1, 1, None, vec![update("a"), op("h", WriteOp::Hold)]));
    assert_eq!(b.write(2, vec![update("a")]), Verdict::Blocked);
    assert_eq!(b.write(3, vec![update("h")]), Verdict::Blocked);
    assert_eq!(b.begin(4, 1, None, vec![op("a", WriteOp::Hold)]), Verdict::Blocked);
    prepared(&b.begin(5, 1, None, vec![op("h", WriteOp::Hold)]));
    // Another cohort assigned a later timestamp, at which the transaction commits.
    let commit = TxClock(time.0 + 5000);
    let settled = b.ask(1, 0, TxRequest::Settle { attempt: 1, commit: Some(commit) });
    assert_eq!(standing(settled), TxState::Decided(TxOutcome::Committed(commit)));
    assert!(b.sequencer.take_unlocked());
    let Verdict::Decided { outcome: TxOutcome::Committed(next), .. } = b.write(2, vec![update("a")]) else {
        panic!("the row is free")
    };
    assert!(commit < next);
    assert_eq!(b.write(3, vec![update("h")]), Verdict::Blocked, "another transaction holds the lock");
    let steps = b.take().steps;
    assert_matches!(&steps[..], [Step::Intent(_), Step::Intent(_), Step::Committed { .. }], "{steps:?}");
}

#[test]
fn what_was_committed_before_it_was_prepared_here_is_not_written_a_second_time() {
    let mut b = Bench::new();
    let time = prepared(&b.begin(1, 1, None, vec![op("a", WriteOp::Delete)]));
    // According to the anchor, the transaction committed long ago. This cohort received the rows
    // later and was unaware of the commit.
    let commit = TxClock(time.0 - 5000);
    let settled = b.ask(1, 0, TxRequest::Settle { attempt: 1, commit: Some(commit) });
    assert_eq!(standing(settled), TxState::Decided(TxOutcome::Committed(commit)));
    assert!(b.sequencer.take_unlocked() && b.sequencer.holds_nothing());
    // The later writes remain the newest versions.
    let tx =
        tx(2, vec![op("a", WriteOp::Create(Value { content_type: ContentType::Json, bytes: Bytes::new() }))]);
    let live = Observed {
        sequence: 0,
        rows: vec![Latest { time: TxClock(time.0 - 10), live: true, ..Latest::default() }],
        ..Observed::default()
    };
    let issue = |sequence, after| locked(&b.clock).issue(sequence, WALL, after);
    let verdict = b.sequencer.write(issue, &tx, false, 0, &live);
    let collided =
        matches!(verdict, Verdict::Decided { outcome: TxOutcome::Refused(Refusal::Collision { .. }), .. });
    assert!(collided, "{verdict:?}");
    let entry = b.take();
    assert_matches!(&entry.steps[..], [Step::Intent(_), Step::Forgotten { .. }]);
    // The commit is recorded here for later requests. The record that came with the rows was
    // ignored while the intent existed.
    let recorded: Vec<_> = entry.decisions.iter().map(|it| (&it.id, &it.outcome, it.writes.len())).collect();
    assert_eq!(recorded, [(&id(1), &TxOutcome::Committed(commit), 0)]);
}

#[test]
fn what_is_asked_again_is_answered_again_and_changes_nothing() {
    let mut b = Bench::new();
    let time = prepared(&b.begin(1, 1, Some(9), vec![update("a")]));
    assert_eq!(prepared(&b.begin(1, 1, Some(9), vec![update("a")])), time);
    assert_eq!(standing(b.begin(1, 1, Some(8), vec![update("a")])), TxState::Busy);
    let question = TxRequest::Prepared { attempt: 1, prevent: true, division: 0 };
    assert_eq!(prepared(&b.ask(1, 0, question)), time);
    let staged = TxState::Staged { attempt: 1, fingerprint: 0, participants: vec![5, 6], division: 0 };
    assert_eq!(standing(b.ask(1, 0, TxRequest::Staged { attempt: 1, prevent: true })), staged);
    assert_eq!(b.take().steps.len(), 1);
}

#[test]
fn what_another_cohort_was_to_prepare_is_not_prepared_by_the_one_to_which_its_rows_went() {
    let mut b = Bench::new();
    prepared(&b.begin(1, 1, Some(9), vec![update("a")]));
    let question = |division| TxRequest::Prepared { attempt: 1, prevent: false, division };
    let ask = |b: &mut Bench, question, op| {
        let (outcome, about) = (TxOutcome::Aborted, hash_of(op));
        let asked = TxQuery { id: id(1), fingerprint: 0, question, outcome, about };
        standing(b.sequencer.ask(|_| (), &asked, 0, &seen(0)))
    };
    let nothing = TxState::Nothing { given_up: 0 };
    assert_eq!(ask(&mut b, question(0), update("b")), nothing);
    assert_eq!(ask(&mut b, question(7), update("a")), nothing);
    assert_matches!(ask(&mut b, question(0), update("a")), TxState::Prepared { .. });
    let prevent = TxRequest::Prepared { attempt: 1, prevent: true, division: 0 };
    assert_eq!(ask(&mut b, prevent, update("b")), TxState::GivenUp(1));
    assert!(b.sequencer.holds_nothing());
}

#[test]
fn no_delayed_request_about_an_earlier_attempt_changes_a_later_one() {
    let prepared = |division| TxRequest::Prepared { attempt: 1, prevent: true, division };
    let staged = TxRequest::Staged { attempt: 1, prevent: true };
    let questions = [prepared(0), prepared(7), staged, TxRequest::Settle { attempt: 1, commit: None }];
    // The second attempt is only staged, staged and prepared, or only prepared.
    for (stage, ops) in [(Some(9), vec![]), (Some(9), vec![update("a")]), (None, vec![update("a")])] {
        for question in &questions {
            // The request may be about another row, or another transaction with the same ID.
            for (row, fingerprint) in [("a", 0), ("b", 0), ("a", 7)] {
                let mut b = Bench::new();
                b.begin(1, 2, stage, ops.clone());
                let before = b.sequencer.locks.get(&id(1)).cloned().unwrap();
                let (question, about) = (question.clone(), hash_of(update(row)));
                let asked = TxQuery { id: id(1), fingerprint, question, outcome: TxOutcome::Aborted, about };
                b.sequencer.ask(|_| (), &asked, 0, &seen(0));
                assert_eq!(b.sequencer.locks.get(&id(1)), Some(&before), "{asked:?}");
                assert_matches!(&b.take().steps[..], [Step::Intent(_)], "{asked:?}");
            }
        }
    }
}

#[test]
fn the_commit_of_another_transaction_with_the_same_id_is_not_taken_for_this_one() {
    let questions = [
        TxRequest::Staged { attempt: 1, prevent: false },
        TxRequest::Prepared { attempt: 1, prevent: false, division: 0 },
        TxRequest::Settle { attempt: 1, commit: None },
    ];
    for question in questions {
        let mut b = Bench::new();
        let (tx, rows) = (tx(1, vec![update("a")]), seen(1));
        let issue = |sequence, after| locked(&b.clock).issue(sequence, WALL, after);
        b.sequencer.write(issue, &tx, true, 5, &rows);
        assert_eq!(standing(b.ask(1, 7, question.clone())), TxState::GivenUp(1), "{question:?}");
        assert_matches!(standing(b.ask(1, 5, question)), TxState::Decided(TxOutcome::Committed(_)));
    }
}

#[test]
fn an_attempt_that_was_refused_for_good_locks_nothing_however_late_it_comes() {
    let mut b = Bench::new();
    assert_eq!(
        standing(b.ask(1, 0, TxRequest::Prepared { attempt: 1, prevent: true, division: 0 })),
        TxState::GivenUp(1)
    );
    assert_eq!(standing(b.begin(1, 1, None, vec![update("a")])), TxState::GivenUp(1));
    assert!(b.sequencer.holds_nothing());
    // The next attempt is still possible.
    prepared(&b.begin(1, 2, None, vec![update("a")]));
}

#[test]
fn a_home_keeps_a_committed_transaction_until_all_participants_know() {
    let mut b = Bench::new();
    let time = prepared(&b.begin(1, 1, Some(9), vec![update("a")]));
    let settle = TxRequest::Settle { attempt: 1, commit: Some(time) };
    let committed = TxState::Decided(TxOutcome::Committed(time));
    assert_eq!(standing(b.ask(1, 0, settle.clone())), committed);
    assert!(!b.sequencer.holds_nothing());
    assert_eq!(standing(b.ask(1, 0, settle)), committed);
    b.sequencer.settled(&id(1));
    assert_eq!(b.take().steps.last(), Some(&Step::Forgotten { id: id(1) }));
    assert!(b.sequencer.holds_nothing());
}

#[test]
fn another_transaction_under_the_same_id_is_neither_taken_for_this_one_nor_harmed() {
    let mut b = Bench::new();
    prepared(&b.begin(1, 1, Some(9), vec![update("a")]));
    let settle = TxRequest::Settle { attempt: 1, commit: None };
    assert_eq!(standing(b.ask(1, 77, settle)), TxState::Nothing { given_up: 0 });
    assert_eq!(standing(b.ask(1, 77, TxRequest::Staged { attempt: 1, prevent: true })), TxState::GivenUp(1));
    let begin = Begin { tx: tx(1, vec![update("a")]), fingerprint: 77, attempt: 1, division: 0, stage: None };
    assert_eq!(b.sequencer.begin(|_, after| after, &begin, 0, &seen(1)), Verdict::IdReused { sequence: 1 });
    assert_eq!(b.take().steps.len(), 1, "only the first was held");
}

#[test]
fn what_is_proposed_about_one_that_waits_is_not_forgotten() {
    let mut b = Bench::new();
    let waits = tx(1, vec![update("a")]);
    let mut observed = seen(1);
    // The request is duplicated. The first copy has completed, and the second must still find the
    // outcome.
    b.sequencer.await_turn(&waits.id);
    b.sequencer.await_turn(&waits.id);
    b.sequencer.resolve(&id(1), &observed);
    b.take();
    for sequence in 2..200 {
        b.sequencer.touch(&[]);
        b.take();
        b.sequencer.keep_current(&waits, &mut observed);
        b.sequencer.applied(sequence);
    }
    b.sequencer.awaited_no_more(&waits.id);
    let begin = Begin { tx: waits.clone(), fingerprint: 0, attempt: 1, division: 0, stage: None };
    let verdict = b.sequencer.begin(|_, after| after, &begin, 0, &observed);
    assert_eq!(standing(verdict), TxState::Decided(TxOutcome::Aborted));
    b.sequencer.awaited_no_more(&waits.id);
    let begin = Begin { attempt: 2, ..begin };
    let verdict = b.sequencer.begin(|_, after| after, &begin, 0, &observed);
    assert_ne!(verdict, Verdict::Reread, "no waiters remain, so the state is released");
}

#[test]
fn an_attempt_must_commit_before_a_held_row_may_expire() {
    use crate::leader::sequencer::ObservedRange;
    use skein_model::{KeyRange, RangeAction, RangeOp, Ttl};
    use skein_storage::rows::HeldRange;
    let (range, end) = (RangeOp::new(TableId(1), KeyRange::ALL, RangeAction::Hold), TxClock(2 * WALL));
    let of_range = |ends, checked_until| {
        let held = HeldRange { ends, checked_until, ..HeldRange::default() };
        let ranges = [(0, ObservedRange { op: range.clone(), since: TxClock(1), held })].into();
        (range.row_op(), Observed { ranges, ..seen(1) })
    };
    let row = Latest { time: TxClock(1), live: true, ttl: Some(Ttl::until(end)), ..Latest::default() };
    let of_row = (op("h", WriteOp::Hold), Observed { rows: vec![row], ..seen(1) });
    for (op, observed) in [of_range(Some(end), None), of_range(None, Some(end.prev())), of_row] {
        let (mut b, observed) = (Bench::new(), Observed { allows_deadline: true, ..observed });
        let tx = Transaction { condition: Some(TxClock(1)), ..tx(1, vec![op]) };
        let begin = Begin { tx, fingerprint: 0, attempt: 1, division: 0, stage: None };
        // The second response comes from the intent.
        for _ in 0..2 {
            let state = standing(b.sequencer.begin(|_, _| TxClock(WALL), &begin, 0, &observed));
            assert_eq!(state.commit_times(), Some(TxClock(WALL)..end));
        }
    }
}
