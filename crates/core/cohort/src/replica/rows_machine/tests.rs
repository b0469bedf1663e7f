use super::*;
use crate::replica::change_log::ChangeLogs;
use crate::rules::entry::{EntryBuilder, EntryLeadership, Step, Write as RowWrite};
use proptest::prelude::*;
use skein_model::{ContentType, TableId, Value, VersionInfo};
use skein_storage::drives::{MemDrives, RealDrives};
use skein_storage::engine::{EngineOptions, MemEngine};
use skein_storage::rows::Digest;
use std::assert_matches;
use tokio::sync::Semaphore;

const TERM: u64 = 5;

fn machine_on(engine: Arc<MemEngine>) -> RowsMachine {
    machine_with(engine, MemDrives::new())
}

fn machine_with(engine: Arc<MemEngine>, drives: impl Drives) -> RowsMachine {
    let pins = crate::replica::pins::Pins::new(crate::KEPT_FOR);
    let (rows, scans) = (Rows::open(engine).unwrap(), Arc::new(Semaphore::new(1)));
    let shared = Arc::new(Shared::new(
        Arc::new(|| 0),
        rows,
        scans,
        ChangeLogs::new(1 << 20),
        pins,
        Default::default(),
    ));
    RowsMachine::open(RaftGroupId(1), 99, Arc::new(drives), shared).unwrap()
}

/// The observable state of a machine that has applied these entries.
fn after(
    entries: &[skein_raft::CommittedEntry],
    at_a_time: impl Fn(usize) -> usize,
) -> (Digest, Vec<PreparedTx>, Vec<TxRecord>) {
    let machine = machine_on(Arc::default());
    let mut rest = entries;
    for turn in 0.. {
        if rest.is_empty() {
            break;
        }
        let some = &rest[..at_a_time(turn).clamp(1, rest.len())];
        assert_eq!(machine.apply_now(some), Ok(some.len()));
        rest = &rest[some.len()..];
    }
    let rows = machine.shared.rows();
    let locks: Vec<PreparedTx> =
        machine.shared.locks().iter().map(|intent| PreparedTx::clone(intent)).collect();
    assert_eq!(intents_in(&rows).unwrap(), locks, "in memory as in the store");
    let records = (0..IDS).filter_map(|id| rows.tx(&TxId::from_be_bytes(&[id])).unwrap()).collect();
    (rows.digest().unwrap(), locks, records)
}

const IDS: u8 = 6;

/// Generates entries for a few transactions, as a sequencer would.
#[derive(Default)]
struct Writer {
    entries: Vec<skein_raft::CommittedEntry>,
    time: u64,
    held: [Option<Intent>; IDS as usize],
    over: [bool; IDS as usize],
    attempts: [u32; IDS as usize],
}

impl Writer {
    fn entry(&mut self, actions: &[(u8, u8)]) {
        let index = self.entries.len() as u64;
        let mut entry = EntryBuilder::new(EntryLeadership { term: TERM, first: 2 }, 7, 2 + index);
        actions.iter().for_each(|(id, what)| self.act(&mut entry, *id, *what));
        let place = skein_raft::place_after(index, TERM, 7);
        let command = Some(entry.finish(TxClock(self.time + 100)));
        self.entries.push(skein_raft::CommittedEntry { index, term: TERM, place, command });
    }

    fn act(&mut self, entry: &mut EntryBuilder, id: u8, what: u8) {
        let (at, id) = (usize::from(id), TxId::from_be_bytes(&[id]));
        self.time += 1;
        let (now, attempt) = (TxClock(self.time), self.attempts[at]);
        // Several transactions write the same rows, but never at the same time.
        let value = Value { content_type: ContentType::Json, bytes: Bytes::from(self.time.to_string()) };
        let key = Bytes::from(vec![at as u8 / 3]);
        let write = RowWrite { table: TableId(1), key, value: Some(value), info: VersionInfo::default() };
        match (what, self.held[at].take()) {
            (_, None) if self.over[at] => {}
            (0 | 1, before) if !self.over[at] => {
                self.attempts[at] += 1;
                let held = Intent {
                    id,
                    fingerprint: 3,
                    attempt: attempt + 1,
                    division: 0,
                    staged: before.map_or((what == 0).then_some(9), |held| held.staged),
                    prepared: Some(now),
                    deadline: None,
                    committed: None,
                    participants: vec![1, 2],
                    holds: vec![(TableId(2), Bytes::from_static(b"held"))],
                    writes: vec![write],
                };
                entry.step(&Step::Intent(held.clone()));
                self.held[at] = Some(held);
            }
            (2, Some(held)) if held.committed.is_none() => {
                entry.step(&Step::Committed { id, fingerprint: 3, attempt, time: now });
                self.over[at] = true;
                self.held[at] = held.staged.is_some().then(|| Intent { committed: Some(now), ..held });
            }
            (2, Some(held)) => {
                entry.step(&Step::Forgotten { id: held.id });
            }
            (3, held) if held.as_ref().is_none_or(|held| held.committed.is_none()) => {
                entry.step(&Step::GivenUp { id, fingerprint: 3, attempt });
            }
            (4, held) if held.as_ref().is_none_or(|held| held.committed.is_none()) => {
                if held.is_some() {
                    entry.step(&Step::Forgotten { id: id.clone() });
                }
                entry.decision(&id, 3, &TxOutcome::Committed(now), 1);
                entry.write(write.table, &write.key, write.value.as_ref(), &write.info);
                self.over[at] = true;
            }
            (_, held) => self.held[at] = held,
        }
    }
}

/// Checks that batched replay gives the same result as applying entries one by one. The first run
/// takes a checkpoint before one of the entries. The replay follows a crash during a checkpoint
/// that had flushed the given number of keyspaces.
fn assert_replayed(entries: &[skein_raft::CommittedEntry], checkpoint: usize, flushed: usize) {
    let engine = Arc::new(MemEngine::new());
    let machine = machine_on(engine.clone());
    for (number, entry) in entries.iter().enumerate() {
        if number == checkpoint {
            engine.checkpoint().unwrap();
        }
        assert_eq!(machine.apply_now(std::slice::from_ref(entry)), Ok(1));
    }
    let restarted = machine_on(Arc::new(engine.crash_in_checkpoint(flushed)));
    let from = position_of(&restarted.shared.rows()).unwrap();
    assert_eq!(restarted.apply_now(&entries[from as usize..]), Ok(entries.len() - from as usize));
    assert_eq!(restarted.shared.rows().digest().unwrap(), machine.shared.rows().digest().unwrap());
}

#[test]
fn versions_of_a_row_come_in_the_order_of_their_times_when_entries_are_replayed_as_one() {
    let mut writer = Writer::default();
    // Three transactions write the same row. The last is a multi-cohort transaction.
    [(0, 4), (1, 4), (2, 1), (2, 2)].into_iter().for_each(|action| writer.entry(&[action]));
    (0..=4).for_each(|flushed| assert_replayed(&writer.entries, 1, flushed));
}

proptest! {
    #[test]
    fn entries_replayed_as_one_after_a_crash_leave_what_was_there(
        entries in prop::collection::vec(prop::collection::vec((0..IDS, 0..5u8), 0..4), 0..16),
        checkpoint in 0..16usize,
        flushed in 0..=4usize,
    ) {
        let mut writer = Writer::default();
        entries.iter().for_each(|actions| writer.entry(actions));
        assert_replayed(&writer.entries, checkpoint, flushed);
    }

    #[test]
    fn entries_applied_as_one_leave_what_they_leave_one_by_one(
        entries in prop::collection::vec(prop::collection::vec((0..IDS, 0..5u8), 0..4), 0..16),
        together in prop::collection::vec(1..9usize, 1..9),
    ) {
        let mut writer = Writer::default();
        entries.iter().for_each(|actions| writer.entry(actions));
        let one_by_one = after(&writer.entries, |_| 1);
        prop_assert_eq!(&after(&writer.entries, |_| usize::MAX), &one_by_one);
        prop_assert_eq!(&after(&writer.entries, |turn| together[turn % together.len()]), &one_by_one);
    }
}

#[test]
fn a_transaction_whose_first_attempt_came_to_nothing_is_found_to_have_ended() {
    let mut writer = Writer::default();
    // The transaction is abandoned and written in the same entry.
    writer.entry(&[(0, 1), (0, 3), (0, 4)]);
    let (_, locks, records) = after(&writer.entries, |_| 1);
    assert_eq!((locks, records[0].outcome), (vec![], StoredOutcome::Committed(TxClock(3))));
}

#[test]
fn entries_after_one_that_does_not_count_are_void_whether_applied_as_one_or_not() {
    let mut writer = Writer::default();
    (0..4).for_each(|id| writer.entry(&[(id, 4)]));
    writer.entries.remove(1);
    for at_a_time in [1, 9] {
        let (_, _, records) = after(&writer.entries, |_| at_a_time);
        assert_eq!(records.len(), 1, "{at_a_time} at a time");
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_met_a_full_drive_is_not_begun_again_at_once_unless_there_is_more_room() {
    use skein_raft::{Staging as _, View as _};
    let from = machine_on(Arc::default());
    let mut writer = Writer::default();
    writer.entry(&[(0, 0), (1, 0)]);
    from.apply(&writer.entries).await.unwrap();
    let chunk = from.view().await.unwrap().chunk(&[], 1 << 20).unwrap().unwrap();

    let drives = MemDrives::new();
    drives.log().set_capacity(1000);
    let to = machine_with(Arc::default(), drives.clone());
    let is_full = |staged: Result<RowsStaging, MachineError>| matches!(staged, Err(MachineError::Full(_)));
    for round in 0..2 {
        let mut staged = to.stage().await.unwrap();
        drives.staged(RaftGroupId(1)).unwrap().set_full(true);
        assert_matches!(staged.write(chunk.bytes.clone()).await, Err(MachineError::Full(_)));
        assert!(is_full(to.stage().await) && is_full(to.stage().await));
        match round {
            0 => drives.log().set_capacity(2000),
            _ => tokio::time::advance(std::time::Duration::from_secs(6)).await,
        }
    }
    let mut staged = to.stage().await.unwrap();
    staged.write(chunk.bytes).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_cancelled_snapshot_transfer_leaves_no_files() {
    use skein_raft::{Staging as _, View as _};
    let from = machine_on(Arc::default());
    let mut writer = Writer::default();
    writer.entry(&[(0, 0), (1, 0)]);
    from.apply(&writer.entries).await.unwrap();
    let chunk = from.view().await.unwrap().chunk(&[], 1 << 20).unwrap().unwrap();

    let dir = tempfile::tempdir().unwrap();
    let to = machine_with(Arc::default(), RealDrives::open(dir.path(), EngineOptions::default()).unwrap());
    let files = || std::fs::read_dir(dir.path().join("cohorts/0000000000000001")).unwrap().count();
    let mut staged = to.stage().await.unwrap();
    staged.write(chunk.bytes).await.unwrap();
    let transfer = tokio::spawn(async move {
        let _staged = staged;
        std::future::pending::<()>().await
    });
    assert_eq!(files(), 2, "the store and its marker");
    transfer.abort();
    assert!(transfer.await.unwrap_err().is_cancelled());
    assert_eq!(files(), 0);
}
