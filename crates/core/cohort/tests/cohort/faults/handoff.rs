//! Tests row migration between cohorts under concurrent writes and power failures.

use crate::faults::machine::{
    EPOCH, Machine, Random, TABLE, concurrently, json, on_runtime, op, seeds, soon,
};
use bytes::Bytes;
use skein_cohort::change_log::ChangeLogScope;
use skein_cohort::ownership::ExportState;
use skein_cohort::two_phase::{Begin, Stage, TxRequest, TxState};
use skein_cohort::{Attempt, Cohort, ExportStart, RequestError};
use skein_model::{
    RaftGroupId, RowOp, Slice, Transaction, TxClock, TxId, TxOutcome, Value, WriteOp, row_hash,
};
use skein_raft::{Load, Throttle};
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The cohort IDs used in ownership records. Each cohort runs alone on its own machine.
const EXPORTER: RaftGroupId = RaftGroupId(11);
const IMPORTER: RaftGroupId = RaftGroupId(12);

fn slice(number: i64, count: i64) -> Slice {
    Slice::new(number, count).unwrap()
}

fn keys() -> Vec<String> {
    (0..24).map(|n| format!("row-{n}")).collect()
}

fn hash(key: &str) -> u32 {
    row_hash(TABLE, key.as_bytes())
}

/// A transaction whose outcome is recorded in the same cohort as the row.
fn write_of(number: u64, key: &str, what: WriteOp) -> Transaction {
    let random = [number as u8; TxId::RANDOM_BYTES];
    let id = TxId::draw_at(EPOCH + number, random, hash(key));
    Transaction { id, id_from_client: true, condition: None, author: None, ops: vec![op(key, what)] }
}

/// Moves rows from one cohort to another step by step, and starts again whenever data is lost.
struct Carrier {
    slice: Slice,
    of: Slice,
    from: RaftGroupId,
    phase: Phase,
    /// Whether to import changes before the corresponding rows.
    ahead: bool,
}

enum Phase {
    Begin,
    /// The row copy phase. `whole` indicates whether the pass over the rows began after this change
    /// log was created.
    Copy {
        epoch: u64,
        given: ExportStart,
        whole: bool,
        next: u64,
    },
    Follow {
        epoch: u64,
        given: ExportStart,
        next: u64,
    },
    Open {
        epoch: u64,
        given: ExportStart,
        ceiling: TxClock,
    },
    Done,
}

impl Carrier {
    fn new(slice: Slice, of: Slice, from: RaftGroupId) -> Carrier {
        Carrier { slice, of, from, phase: Phase::Begin, ahead: false }
    }

    fn scope_of(&self, epoch: u64) -> ChangeLogScope {
        ChangeLogScope { slice: self.slice, of: self.of, to: IMPORTER, epoch }
    }

    async fn go_all_the_way(&mut self, from: &Cohort, to: &Cohort) {
        for _ in 0..1000 {
            if let Phase::Done = self.phase {
                return;
            }
            self.step(from, to, 300, true).await;
        }
        panic!("rows never arrive");
    }

    /// Takes one step. Freezes the slice only if `may_seal` is set.
    async fn step(&mut self, from: &Cohort, to: &Cohort, bytes_max: usize, may_seal: bool) {
        let phase = std::mem::replace(&mut self.phase, Phase::Begin);
        match self.next(phase, from, to, bytes_max, may_seal).await {
            Ok(next) => self.phase = next,
            Err(RequestError::StaleHandoff | RequestError::TransactionsPending { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }

    async fn next(
        &self,
        phase: Phase,
        from: &Cohort,
        to: &Cohort,
        bytes_max: usize,
        may_seal: bool,
    ) -> Result<Phase, RequestError> {
        let import = to.ownership().import.clone();
        Ok(match (phase, import) {
            (Phase::Begin, None) if to.owned().covers(self.slice) && to.owned().limited => Phase::Done,
            (Phase::Done, _) => Phase::Done,
            (Phase::Begin, _) => {
                let Attempt { epoch, whole } = to.start_import(self.slice, self.from, 0, soon()).await?;
                let given = from.start_export(self.scope_of(epoch), soon()).await?;
                Phase::Copy { epoch, given, whole, next: 0 }
            }
            (Phase::Copy { epoch, given, whole, next }, Some(_)) if self.ahead => {
                let part = from.change_log(self.scope_of(epoch), given.change_log, next, bytes_max)?;
                if !part.items.is_empty() {
                    to.import_changes(epoch, part.items, soon()).await?;
                }
                Phase::Copy { epoch, given, whole, next: part.next }
            }
            (Phase::Copy { epoch, given, whole, next }, Some(import)) => {
                let piece = from
                    .extract(self.scope_of(epoch), given.change_log, import.since, import.at, bytes_max, 1)
                    .await?;
                let is_last = piece.next.is_none();
                to.import_rows(epoch, given.settled, piece, soon()).await?;
                match (is_last, whole) {
                    (false, _) => Phase::Copy { epoch, given, whole, next },
                    (true, false) => Phase::Copy { epoch, given, whole: true, next },
                    (true, true) => Phase::Follow { epoch, given, next },
                }
            }
            (Phase::Follow { epoch, given, next }, _) => {
                let part = from.change_log(self.scope_of(epoch), given.change_log, next, bytes_max)?;
                if !part.items.is_empty() {
                    to.import_changes(epoch, part.items, soon()).await?;
                }
                match part.frozen {
                    Some(ceiling) => Phase::Open { epoch, given, ceiling },
                    None => {
                        if may_seal && part.behind == 0 {
                            from.freeze(self.scope_of(epoch), soon()).await?;
                        }
                        Phase::Follow { epoch, given, next: part.next }
                    }
                }
            }
            (Phase::Open { epoch, given, ceiling }, _) => {
                to.open_import(epoch, ceiling, &given.horizons, soon()).await?;
                Phase::Begin
            }
            (Phase::Copy { .. }, None) => Phase::Begin,
        })
    }
}

/// The results that clients received.
#[derive(Default)]
struct Writes {
    /// The acknowledged versions of each row.
    versions: BTreeMap<String, BTreeMap<TxClock, Option<Value>>>,
    outcomes: Vec<(Transaction, TxOutcome)>,
    /// The latest timestamp at which each row was read.
    promised: BTreeMap<String, TxClock>,
    writes: u64,
}

impl Writes {
    /// Writes or reads a row in the cohort that owns it. Returns false if the row has no owner.
    async fn work(&mut self, cohorts: &[&Cohort], random: &mut Random) -> bool {
        let key = keys()[random.below(24) as usize].clone();
        self.writes += 1;
        let number = self.writes;
        if random.one_in(3) {
            for cohort in cohorts {
                match cohort.read(TABLE, key.as_bytes(), None, soon()).await {
                    Ok(read) => {
                        let row = self.versions.entry(key.clone()).or_default();
                        let latest = row.iter().next_back();
                        let (time, value) = latest.map(|(t, v)| (*t, v.clone())).unwrap_or_default();
                        assert_eq!((read.time, read.value), (time, value), "{key}");
                        let promised = self.promised.entry(key).or_default();
                        *promised = read.read_time.max(*promised);
                        return true;
                    }
                    Err(RequestError::Moved { .. }) => {}
                    Err(error) => panic!("{error}"),
                }
            }
            return false;
        }
        let what = match random.below(4) {
            0 => WriteOp::Delete,
            _ => WriteOp::Update(json(&format!("{number}"))),
        };
        let value = match &what {
            WriteOp::Update(value) => Some(value.clone()),
            _ => None,
        };
        let tx = write_of(number, &key, what);
        for cohort in cohorts {
            match cohort.write(tx.clone(), false, soon()).await {
                Ok(outcome) => {
                    let TxOutcome::Committed(time) = outcome else { panic!("{outcome:?}") };
                    assert!(self.promised.get(&key).is_none_or(|promised| *promised < time), "{key}");
                    self.versions.entry(key).or_default().insert(time, value);
                    self.outcomes.push((tx, outcome));
                    return true;
                }
                Err(RequestError::Moved { .. }) => {}
                Err(error) => panic!("{error}"),
            }
        }
        false
    }

    /// Checks that each row and transaction has exactly one owner, which holds its complete history
    /// or outcome.
    async fn check(&self, cohorts: &[&Cohort]) {
        for (key, versions) in &self.versions {
            let owner = owner(cohorts, hash(key));
            for (time, value) in versions {
                for (at, wanted) in [(*time, Some(*time)), (time.prev(), None)] {
                    let before = versions.range(..*time).next_back();
                    let wanted = match wanted {
                        Some(time) => (time, value.clone()),
                        None => before.map(|(t, v)| (*t, v.clone())).unwrap_or_default(),
                    };
                    let read = owner.read(TABLE, key.as_bytes(), Some(at), soon()).await.unwrap();
                    assert_eq!((read.time, read.value), wanted, "{key} at {at}");
                }
            }
        }
        for (tx, outcome) in &self.outcomes {
            let owner = owner(cohorts, tx.id.anchor());
            assert_eq!(owner.tx_status(tx.id.clone(), soon()).await.as_ref(), Ok(outcome));
            assert_eq!(owner.write(tx.clone(), true, soon()).await.as_ref(), Ok(outcome));
        }
    }
}

fn owner<'a>(cohorts: &[&'a Cohort], hash: u32) -> &'a Cohort {
    let owners: Vec<&Cohort> = cohorts.iter().copied().filter(|it| it.owned().has(hash)).collect();
    assert_eq!(owners.len(), 1, "one cohort serves each row");
    owners[0]
}

#[test]
fn rows_that_are_written_while_they_go_over_lose_nothing_though_machines_lose_power() {
    concurrently(seeds(6), |seed| {
        on_runtime(async {
            let mut random = Random(seed);
            let (mut here, mut there) = (Machine::new(), Machine::new());
            there.set_wall(EPOCH - 40_000_000 + random.below(80_000_000));
            let (mut from, mut to) = (here.start().await, there.start().await);
            let mut writes = Writes::default();
            for _ in 0..60 {
                here.advance(1000);
                assert!(writes.work(&[&from], &mut random).await);
            }
            let mut carrier = Carrier::new(slice(1, 2), Slice::ALL, EXPORTER);
            let mut steps = 0;
            while !matches!(carrier.phase, Phase::Done) {
                steps += 1;
                assert!(steps < 2000, "seed {seed}: rows never arrive");
                here.advance(500);
                there.advance(500);
                let crashes = steps < 300;
                match random.below(24) {
                    0 if crashes => {
                        here = here.crashed(random.next());
                        from = here.start().await;
                    }
                    1 if crashes => {
                        there = there.crashed(random.next());
                        to = there.start().await;
                        carrier.phase = Phase::Begin;
                    }
                    2..=8 => {
                        // A row briefly has no owner while it is being moved.
                        writes.work(&[&from, &to], &mut random).await;
                    }
                    9 if crashes => carrier.phase = Phase::Begin,
                    _ => {
                        carrier.ahead = random.one_in(3);
                        carrier.step(&from, &to, 400, 60 < steps).await;
                    }
                }
            }
            for _ in 0..40 {
                assert!(writes.work(&[&from, &to], &mut random).await);
            }
            writes.check(&[&from, &to]).await;
            // Repeat the check after a power failure on all machines.
            (here, there) = (here.crashed(random.next()), there.crashed(random.next()));
            writes.check(&[&here.start().await, &there.start().await]).await;
        });
    });
}

#[test]
fn two_cohorts_become_one_with_all_that_both_had() {
    for seed in seeds(3) {
        on_runtime(async {
            let mut random = Random(seed);
            let machines = [Machine::new(), Machine::new(), Machine::new()];
            machines[1].advance(90_000_000);
            let [whole, half, last] =
                [machines[0].start().await, machines[1].start().await, machines[2].start().await];
            let mut writes = Writes::default();
            for _ in 0..50 {
                writes.work(&[&whole], &mut random).await;
            }
            // First, split one cohort into two.
            let mut carrier = Carrier::new(slice(1, 2), Slice::ALL, EXPORTER);
            carrier.go_all_the_way(&whole, &half).await;
            for _ in 0..50 {
                assert!(writes.work(&[&whole, &half], &mut random).await);
            }
            for (from, number) in [(&half, 1), (&whole, 0)] {
                let part = slice(number, 2);
                let mut carrier = Carrier::new(part, part, RaftGroupId(20 + number as u64));
                carrier.go_all_the_way(from, &last).await;
                for _ in 0..30 {
                    assert!(writes.work(&[&whole, &half, &last], &mut random).await);
                }
            }
            assert!(last.owned().covers(Slice::ALL));
            writes.check(&[&whole, &half, &last]).await;
        });
    }
}

#[test]
fn frozen_slices_are_served_again_when_their_importer_drops_them() {
    on_runtime(async {
        let (from, to) = (Machine::new().start().await, Machine::new().start().await);
        let (mut writes, mut random) = (Writes::default(), Random(5));
        for _ in 0..20 {
            writes.work(&[&from], &mut random).await;
        }
        let mut carrier = Carrier::new(slice(0, 2), Slice::ALL, EXPORTER);
        while !matches!(carrier.phase, Phase::Open { .. }) {
            carrier.step(&from, &to, 300, true).await;
        }
        let Phase::Open { epoch, given, ceiling } = carrier.phase else { unreachable!() };
        let key = keys().into_iter().find(|key| slice(0, 2).has(hash(key))).unwrap();
        let tx = write_of(1000, &key, WriteOp::Delete);
        let moved = |error: Option<RequestError>| matches!(error, Some(RequestError::Moved { .. }));
        assert!(moved(from.write(tx.clone(), false, soon()).await.err()));
        assert!(moved(from.read(TABLE, key.as_bytes(), None, soon()).await.err()));
        assert!(moved(from.promise(None, Slice::ALL, soon()).await.err()));
        assert!(from.promise(None, slice(1, 2), soon()).await.is_ok());
        let dropped = to.cancel_import(0, soon()).await.unwrap();
        assert_eq!(
            to.open_import(epoch, ceiling, &given.horizons, soon()).await,
            Err(RequestError::StaleHandoff)
        );
        from.cancel_export(slice(0, 2), IMPORTER, dropped, soon()).await.unwrap();
        from.cancel_export(slice(0, 2), IMPORTER, dropped, soon()).await.unwrap();
        assert!(from.write(tx, false, soon()).await.is_ok());
        // A delayed freeze request carries a stale epoch.
        let late = ChangeLogScope { slice: slice(0, 2), of: Slice::ALL, to: IMPORTER, epoch };
        assert_eq!(from.freeze(late, soon()).await, Err(RequestError::StaleHandoff));
        assert_eq!(from.start_export(late, soon()).await, Err(RequestError::StaleHandoff));
        writes.check(&[&from]).await;
        // Another cohort may import the slice.
        let another = Machine::new().start().await;
        let mut carrier = Carrier::new(slice(0, 2), Slice::ALL, EXPORTER);
        carrier.go_all_the_way(&from, &another).await;
        writes.versions.remove(&key);
        writes.check(&[&from, &another]).await;
    });
}

#[test]
fn a_seal_waits_until_a_transaction_over_several_cohorts_has_ended() {
    on_runtime(async {
        let (from, to) = (Machine::new().start().await, Machine::new().start().await);
        let key = keys().into_iter().find(|key| slice(0, 2).has(hash(key))).unwrap();
        let tx = write_of(1, &key, WriteOp::Update(json("held")));
        let begin = |tx: &Transaction| Begin {
            tx: tx.clone(),
            fingerprint: 0,
            attempt: 1,
            division: 0,
            stage: Some(Stage { owner: 4, participants: vec![hash(&key)] }),
        };
        let held = from.begin(begin(&tx), Duration::ZERO, soon()).await.unwrap();
        let TxState::Prepared { time, .. } = held else { panic!("{held:?}") };
        let mut carrier = Carrier::new(slice(0, 2), Slice::ALL, EXPORTER);
        while !matches!(carrier.phase, Phase::Follow { .. }) {
            carrier.step(&from, &to, 300, false).await;
        }
        let Phase::Follow { epoch, .. } = carrier.phase else { unreachable!() };
        let of = carrier.scope_of(epoch);
        // A refused freeze blocks transactions only briefly, so no time may pass.
        tokio::time::pause();
        assert_eq!(from.freeze(of, soon()).await, Err(RequestError::TransactionsPending { held: 1 }));
        // New transactions that would delay the freeze cannot start.
        let another = write_of(2, &key, WriteOp::Delete);
        let refused = from.begin(begin(&another), Duration::ZERO, soon()).await;
        tokio::time::resume();
        assert_matches!(refused, Err(RequestError::Moved { .. }));
        let about = hash(&key);
        let asked = skein_cohort::two_phase::TxQuery {
            id: tx.id.clone(),
            fingerprint: 0,
            question: TxRequest::Settle { attempt: 1, commit: Some(time) },
            outcome: TxOutcome::Aborted,
            about,
        };
        assert_eq!(from.ask(asked, soon()).await, Ok(TxState::Decided(TxOutcome::Committed(time))));
        assert_eq!(from.freeze(of, soon()).await, Err(RequestError::TransactionsPending { held: 1 }));
        // The anchor keeps its participant list until all participants know the outcome.
        from.settled(tx.id.clone(), true, soon()).await.unwrap();
        while from.freeze(of, soon()).await == Err(RequestError::TransactionsPending { held: 1 }) {}
        let exports = from.ownership().exports(of.slice, of.to).unwrap().state;
        assert_matches!(exports, ExportState::Frozen(ceiling) if time <= ceiling);
        carrier.go_all_the_way(&from, &to).await;
        let read = to.read(TABLE, key.as_bytes(), None, soon()).await.unwrap();
        assert_eq!((read.time, read.value), (time, Some(json("held"))));
        assert_eq!(to.tx_status(tx.id, soon()).await, Ok(TxOutcome::Committed(time)));
    });
}

#[test]
fn a_new_cohort_serves_no_read_before_its_import() {
    on_runtime(async {
        let to = Machine { is_importer: true, ..Machine::new() }.start().await;
        assert_eq!(to.close_time(soon()).await.unwrap().time, TxClock::ZERO);
        // A leader that runs an older release closes timestamps all the same.
        let closed = Machine::new().start().await.close_time(soon()).await.unwrap();
        to.learn_closed(closed, tokio::time::Instant::now());
        assert_matches!(to.read_closed(TABLE, b"row-1", closed.time), Ok(None));
        assert_matches!(to.answers_for(Slice::ALL), Err(RequestError::Moved { .. }));

        to.start_import(slice(1, 2), EXPORTER, 0, soon()).await.unwrap();
        assert_ne!(to.close_time(soon()).await.unwrap().time, TxClock::ZERO);
    });
}

#[test]
fn a_chunk_or_a_tail_of_an_attempt_that_is_over_is_refused() {
    on_runtime(async {
        let (from, to) = (Machine::new().start().await, Machine::new().start().await);
        let rows: Vec<RowOp> = keys().iter().map(|key| op(key, WriteOp::Update(json("1")))).collect();
        for (number, row) in rows.into_iter().enumerate() {
            let tx = Transaction { ops: vec![row], ..write_of(number as u64 + 1, "x", WriteOp::Hold) };
            from.write(tx, false, soon()).await.unwrap();
        }
        let of = |epoch| ChangeLogScope { slice: slice(1, 2), of: Slice::ALL, to: IMPORTER, epoch };
        let first = to.start_import(slice(1, 2), EXPORTER, 0, soon()).await.unwrap().epoch;
        let given = from.start_export(of(first), soon()).await.unwrap();
        let piece =
            from.extract(of(first), given.change_log, TxClock::ZERO, Bytes::new(), 200, 1).await.unwrap();
        let second = to.start_import(slice(1, 2), EXPORTER, 0, soon()).await.unwrap().epoch;
        assert!(first < second);
        let late = to.import_rows(first, given.settled, piece.clone(), soon()).await;
        assert_eq!(late, Err(RequestError::StaleHandoff));
        assert_eq!(to.import_changes(first, Bytes::new(), soon()).await, Err(RequestError::StaleHandoff));
        from.start_export(of(second), soon()).await.unwrap();
        assert_eq!(
            from.extract(of(first), given.change_log, TxClock::ZERO, Bytes::new(), 200, 1).await,
            Err(RequestError::StaleHandoff)
        );
        assert_eq!(from.change_log(of(first), given.change_log, 0, 200), Err(RequestError::StaleHandoff));
        // An invalid chunk is rejected as well.
        let none = skein_cohort::ExportedRows { chunk: Bytes::from_static(b"\x01\x07nonsense"), ..piece };
        assert_eq!(
            to.import_rows(second, given.settled, none, soon()).await,
            Err(RequestError::StaleHandoff)
        );
        assert!(to.failure().is_none());
    });
}

#[test]
fn an_attempt_knows_of_a_chunk_that_was_on_its_way_when_it_began() {
    on_runtime(async {
        let (from, to) = (Machine::new().start().await, Machine::new().start().await);
        for (number, key) in keys().iter().enumerate() {
            let tx = write_of(number as u64 + 1, key, WriteOp::Update(json("1")));
            from.write(tx, false, soon()).await.unwrap();
        }
        let of = |epoch| ChangeLogScope { slice: slice(1, 2), of: Slice::ALL, to: IMPORTER, epoch };
        let first = to.start_import(slice(1, 2), EXPORTER, 0, soon()).await.unwrap();
        assert!(first.whole);
        let given = from.start_export(of(first.epoch), soon()).await.unwrap();
        let piece = from
            .extract(of(first.epoch), given.change_log, TxClock::ZERO, Bytes::new(), 200, 1)
            .await
            .unwrap();
        assert!(piece.next.is_some());
        // The calls are made in this order, and the second begins before the first has returned.
        let late = to.import_rows(first.epoch, given.settled, piece, soon());
        let (late, second) = tokio::join!(biased; late, to.start_import(slice(1, 2), EXPORTER, 0, soon()));
        assert_eq!(late, Ok(()));
        // Rows in the first chunk may have been modified since it was read.
        assert!(!second.unwrap().whole);
    });
}

/// Delays every chunk by one millisecond per byte, and counts the entries that clients waited for.
#[derive(Default)]
struct Slow(AtomicU64);

impl Throttle for Slow {
    fn charge(&self, load: Load) -> Duration {
        Duration::from_millis(load.bytes as u64)
    }

    fn wrote(&self, _took: Duration) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn rows_that_are_handed_over_wait_for_writers_and_do_not_count_as_such() {
    on_runtime(async {
        let slow = Arc::new(Slow::default());
        let (exporter, importer) = (Machine::new(), Machine::new());
        let from = Machine { throttle: Some(slow.clone()), ..exporter }.start().await;
        for (number, key) in keys().iter().enumerate() {
            let tx = write_of(number as u64 + 1, key, WriteOp::Update(json("1")));
            from.write(tx, false, soon()).await.unwrap();
        }
        while slow.0.load(Ordering::SeqCst) < keys().len() as u64 {
            tokio::task::yield_now().await;
        }
        let slow = Arc::new(Slow::default());
        let to = Machine { throttle: Some(slow.clone()), ..importer }.start().await;
        let of = |epoch| ChangeLogScope { slice: slice(1, 2), of: Slice::ALL, to: IMPORTER, epoch };
        let epoch = to.start_import(slice(1, 2), EXPORTER, 0, soon()).await.unwrap().epoch;
        let given = from.start_export(of(epoch), soon()).await.unwrap();
        let (mut at, mut chunks) = (Bytes::new(), 0);
        loop {
            let piece = from.extract(of(epoch), given.change_log, TxClock::ZERO, at, 100, 1).await.unwrap();
            assert_eq!(piece.wait, Duration::from_millis(piece.chunk.len() as u64));
            chunks += 1;
            let next = piece.next.clone();
            to.import_rows(epoch, given.settled, piece, soon()).await.unwrap();
            match next {
                Some(next) => at = next,
                None => break,
            }
        }
        let counted = slow.0.load(Ordering::SeqCst);
        assert!(10 <= chunks && counted <= 2, "{counted} of {chunks} chunks were taken for writers");
    });
}
