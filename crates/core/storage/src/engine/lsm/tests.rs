mod backlog;
mod blobs;
mod damage;
mod model;

use super::*;
use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

type Entries = BTreeMap<Bytes, Bytes>;

fn quiet() -> EngineOptions {
    EngineOptions { compaction_threads: 0, cache_bytes: 1 << 20, ..EngineOptions::default() }
}

fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open(dir, quiet()).unwrap()
}

/// A batch that puts `round` under some keys of every keyspace.
fn batch(round: u64) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for keyspace in Keyspace::ALL {
        for n in 0..20u64 {
            let key = Bytes::from(format!("key {}", (round * 7 + n * 3) % 50));
            batch.push(keyspace, key, Bytes::from(format!("{round} {n} {}", "x".repeat(100))));
        }
    }
    batch
}

/// All entries in a keyspace, excluding the engine's internal entries.
fn entries(view: &dyn View, keyspace: Keyspace) -> Result<Entries, EngineError> {
    let all = view.range(keyspace, Bound::Included(&[1]), Bound::Unbounded);
    all.collect()
}

fn everything(engine: &LsmEngine) -> Result<[Entries; 4], EngineError> {
    let view = engine.view()?;
    let [a, b, c, d] = Keyspace::ALL.map(|keyspace| entries(&*view, keyspace));
    Ok([a?, b?, c?, d?])
}

#[test]
#[cfg(target_os = "linux")]
fn a_closed_store_leaves_no_file_open_in_its_pool() {
    let (dir, pool) = (tempfile::tempdir().unwrap(), EnginePool::new(quiet()).unwrap());
    let open_files = || {
        let files = std::fs::read_dir("/proc/self/fd").unwrap().flat_map(|it| it?.path().read_link());
        files.filter(|file| file.starts_with(dir.path())).count()
    };
    for round in 1..3 {
        let engine = pool.open(dir.path()).unwrap();
        engine.write(batch(round), round).unwrap();
        engine.checkpoint().unwrap();
        let view = engine.view().unwrap();
        engine.compact(Keyspace::Head).unwrap();
        everything(&engine).unwrap();
        drop(engine);
        entries(&*view, Keyspace::Head).unwrap();
        assert!(0 < open_files());
        drop(view);
        let deadline = Instant::now() + Duration::from_secs(20);
        while 0 < open_files() {
            assert!(Instant::now() < deadline, "files are still open");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

#[test]
fn a_view_does_not_change_whatever_happens_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 1).unwrap();
    let view = engine.view().unwrap();
    let before = Keyspace::ALL.map(|keyspace| entries(&*view, keyspace).unwrap());
    let same = |moment: &str| {
        assert_eq!(Keyspace::ALL.map(|keyspace| entries(&*view, keyspace).unwrap()), before, "{moment}");
        assert_eq!(
            view.get(Keyspace::Head, b"key 7").unwrap().as_ref(),
            before[2].get(&b"key 7"[..]),
            "{moment}"
        );
    };
    engine.write(batch(2), 2).unwrap();
    same("after a write");
    engine.checkpoint().unwrap();
    same("after a checkpoint");
    for round in 3..9 {
        engine.write(batch(round), round).unwrap();
        engine.checkpoint().unwrap();
    }
    engine.set_drop_rule(Arc::new(|_, _, _| Arc::new(|_, _| true)));
    for keyspace in Keyspace::ALL {
        engine.compact(keyspace).unwrap();
    }
    same("after compactions");
    drop(view);
    let now = everything(&engine).unwrap();
    assert!(now[Keyspace::Past.slot()].is_empty() && now[Keyspace::Head.slot()].is_empty());
    assert!(!now[Keyspace::Meta.slot()].is_empty(), "nothing is dropped from meta");
    assert_eq!(engine.stats().views, 0);
}

#[test]
fn a_view_keeps_the_files_that_it_began_with_and_none_that_came_and_went_since() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let files = || version_file::table_files(&engine.shared.path(Keyspace::Head)).unwrap().len();
    engine.write(batch(1), 1).unwrap();
    engine.checkpoint().unwrap();
    let view = engine.view().unwrap();
    for round in 2..12 {
        engine.write(batch(round), round).unwrap();
        engine.checkpoint().unwrap();
        engine.compact(Keyspace::Head).unwrap();
    }
    assert_eq!(files(), 2, "that of the view, and the one that has everything");
    drop(view);
    assert_eq!(files(), 1);
}

#[test]
fn a_view_sees_all_of_a_batch_or_nothing_while_others_write_and_flush() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { write_buffer_bytes: 1 << 19, ..EngineOptions::default() };
    let engine = LsmEngine::open(dir.path(), options).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 1..400u64 {
                let mut batch = WriteBatch::new();
                for keyspace in Keyspace::ALL {
                    for key in 0..4u8 {
                        let padded = format!("{round:08}{}", "x".repeat(100));
                        batch.push(keyspace, Bytes::copy_from_slice(&[b'k', key]), Bytes::from(padded));
                    }
                }
                engine.write(batch, round).unwrap();
            }
        });
        while !writer.is_finished() {
            let view = engine.view().unwrap();
            let all = Keyspace::ALL.map(|keyspace| entries(&*view, keyspace).unwrap());
            let rounds: std::collections::BTreeSet<&Bytes> = all.iter().flat_map(BTreeMap::values).collect();
            assert!(rounds.len() <= 1, "a view shows parts of several batches: {rounds:?}");
            assert!(all.iter().all(|entries| entries.len() == all[0].len()));
        }
    });
    assert!(0 < engine.stats().checkpoints, "the write buffer filled up many times");
}

#[test]
fn the_last_entry_of_a_key_in_a_batch_wins() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let mut batch = WriteBatch::new();
    batch.push(Keyspace::Head, Bytes::from_static(b"b"), Bytes::from_static(b"first"));
    batch.push(Keyspace::Head, Bytes::from_static(b"a"), Bytes::from_static(b"first"));
    batch.delete(Keyspace::Head, Bytes::from_static(b"a"));
    batch.push(Keyspace::Head, Bytes::from_static(b"b"), Bytes::from_static(b"last"));
    engine.write(batch, 1).unwrap();
    for _ in 0..2 {
        assert_eq!(engine.get(Keyspace::Head, b"a").unwrap(), None);
        assert_eq!(engine.get(Keyspace::Head, b"b").unwrap().as_deref(), Some(&b"last"[..]));
        engine.checkpoint().unwrap();
    }
}

#[test]
fn what_was_checkpointed_is_found_again_and_the_rest_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    assert_eq!(engine.durable_position(), 0);
    engine.write(batch(1), 10).unwrap();
    assert_eq!(engine.checkpoint().unwrap(), 10);
    let durable = everything(&engine).unwrap();
    engine.write(batch(2), 20).unwrap();
    assert_eq!(engine.durable_position(), 10);
    drop(engine);
    let engine = open(dir.path());
    assert_eq!(engine.durable_position(), 10);
    assert_eq!(everything(&engine).unwrap(), durable);
    // New entries still supersede old entries after a restart.
    engine.write(batch(2), 20).unwrap();
    let (now, mut expected) = (everything(&engine).unwrap(), durable);
    for keyspace in Keyspace::ALL {
        let written = batch(2).take(keyspace).into_iter().filter_map(|(key, value)| Some((key, value?)));
        expected[keyspace.slot()].extend(written);
    }
    assert_eq!(now, expected);
}

#[test]
fn positions_have_to_rise() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 5).unwrap();
    assert_matches!(engine.write(batch(2), 5), Err(EngineError::OutOfOrder { given: 5, last: 5 }));
    assert_eq!(everything(&engine).unwrap()[0].len(), 20, "the refused batch left nothing");
}

#[test]
fn the_largest_values_come_back_through_memory_tables_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let value: Bytes = (0..16u32 << 20).map(|n| (n.wrapping_mul(0x9E37_79B1) >> 13) as u8).collect();
    let mut batch = WriteBatch::new();
    for key in [&b"a"[..], b"b"] {
        batch.push(Keyspace::Head, Bytes::from_static(key), value.clone());
    }
    engine.write(batch, 1).unwrap();
    assert_eq!(engine.get(Keyspace::Head, b"b").unwrap(), Some(value.clone()));
    engine.checkpoint().unwrap();
    assert_eq!(engine.get(Keyspace::Head, b"b").unwrap(), Some(value.clone()));
    engine.compact(Keyspace::Head).unwrap();
    assert_eq!(engine.get(Keyspace::Head, b"a").unwrap(), Some(value));
}

#[test]
fn a_dropped_key_does_not_uncover_its_older_values() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let put = |value: &'static [u8], position: u64| {
        let mut batch = WriteBatch::new();
        batch.push(Keyspace::Head, Bytes::from_static(b"key"), Bytes::from_static(value));
        engine.write(batch, position).unwrap();
        engine.checkpoint().unwrap();
    };
    engine.set_drop_rule(Arc::new(|_, _, _| Arc::new(|_, value| value.bytes == b"dead")));
    put(b"old", 1);
    engine.compact(Keyspace::Head).unwrap();
    // While a view exists, the older value is retained beneath the newer value.
    let _view = engine.view().unwrap();
    put(b"dead", 2);
    engine.compact(Keyspace::Head).unwrap();
    assert_eq!(engine.view().unwrap().get(Keyspace::Head, b"key").unwrap(), None);
    // The dropped value may still be cached, but the older one must not come back.
    assert_ne!(engine.get(Keyspace::Head, b"key").unwrap().as_deref(), Some(&b"old"[..]));
    put(b"new", 3);
    engine.compact(Keyspace::Head).unwrap();
    assert_eq!(engine.get(Keyspace::Head, b"key").unwrap().as_deref(), Some(&b"new"[..]));
    assert_eq!(engine.stats().versions_reclaimed, 1);
}

#[test]
fn the_drop_rule_learns_what_is_durable() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let asked = Arc::new(Mutex::new(Vec::new()));
    let heard = asked.clone();
    engine.set_drop_rule(Arc::new(move |_, durable, _| {
        lock(&heard).push(durable);
        Arc::new(|_, _| false)
    }));
    engine.write(batch(1), 7).unwrap();
    engine.checkpoint().unwrap();
    engine.write(batch(2), 8).unwrap();
    engine.compact(Keyspace::Head).unwrap();
    assert_eq!(*lock(&asked), [7]);
}

#[test]
fn flushed_memory_is_given_back() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for round in 1..20 {
        engine.write(batch(round), round).unwrap();
    }
    assert!(0 < engine.stats().memtable_bytes);
    engine.checkpoint().unwrap();
    assert_eq!(engine.stats().memtable_bytes, 0);
    for (tree, image) in engine.shared.trees.iter().zip(&engine.shared.images) {
        assert_eq!(image.buffers().len(), 1);
        assert!(image.active().is_empty());
        assert_eq!(tree.version_free_list_len(), 0, "no old version of the tree is held on to");
    }
}

#[test]
fn background_threads_keep_the_trees_in_shape() {
    let dir = tempfile::tempdir().unwrap();
    let options = EngineOptions { write_buffer_bytes: 1 << 16, ..EngineOptions::default() };
    let engine = LsmEngine::open(dir.path(), options).unwrap();
    let mut round = 0;
    let deadline = Instant::now() + Duration::from_secs(60);
    while engine.stats().checkpoints < 7 && Instant::now() < deadline {
        round += 1;
        engine.write(batch(round), round).unwrap();
    }
    // After this flush, the number of runs can only decrease.
    engine.checkpoint().unwrap();
    // The history keyspace is allowed a few more runs than the other keyspaces.
    let is_in_shape = |stats: &EngineStats| {
        let runs = Keyspace::ALL.map(|keyspace| (keyspace, stats.l0_runs[keyspace.slot()]));
        runs.iter().all(|(keyspace, runs)| *runs <= if *keyspace == Keyspace::Past { 12 } else { 4 })
    };
    while !is_in_shape(&engine.stats()) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    let stats = engine.stats();
    assert!(is_in_shape(&stats), "{stats:?}");
    assert_eq!(stats.trouble, None);
    assert_eq!(everything(&engine).unwrap()[0].len(), 50);
}

#[test]
fn a_checkpoint_that_fails_loses_nothing_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 1).unwrap();
    engine.checkpoint().unwrap();
    engine.write(batch(2), 2).unwrap();
    let written = everything(&engine).unwrap();
    let unflushed = engine.stats().memtable_bytes;
    // A directory occupies the path of the next `head` table, so the flush fails after `past` has
    // been flushed.
    let tree = engine.shared.tree(Keyspace::Head);
    let blocker = dir.path().join("head/tables").join((tree.get_next_table_id() + 1).to_string());
    std::fs::create_dir(&blocker).unwrap();
    engine.checkpoint().unwrap_err();
    assert!(engine.stats().trouble.is_some());
    assert_eq!(engine.durable_position(), 1);
    assert_eq!(engine.stats().memtable_bytes, unflushed);
    assert_eq!(everything(&engine).unwrap(), written);
    engine.write(batch(3), 3).unwrap();
    std::fs::remove_dir(&blocker).unwrap();
    assert_eq!(engine.checkpoint().unwrap(), 3);
    assert_eq!(engine.stats().trouble, None);
    assert_eq!(engine.stats().memtable_bytes, 0);
    let written = everything(&engine).unwrap();
    drop(engine);
    assert_eq!(everything(&open(dir.path())).unwrap(), written);
}

#[test]
fn what_a_failed_flush_leaves_behind_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 1).unwrap();
    engine.checkpoint().unwrap();
    let view = engine.view().unwrap();
    engine.write(batch(2), 2).unwrap();
    engine.checkpoint().unwrap();
    engine.compact(Keyspace::Head).unwrap();
    let debris = dir.path().join("head/tables/4444");
    std::fs::write(&debris, b"half a table").unwrap();
    engine.write(batch(3), 3).unwrap();
    let tree = engine.shared.tree(Keyspace::Head);
    let blocker = dir.path().join("head/tables").join((tree.get_next_table_id() + 1).to_string());
    std::fs::create_dir(&blocker).unwrap();
    engine.checkpoint().unwrap_err();
    assert!(!debris.exists());
    assert_eq!(entries(&*view, Keyspace::Head).unwrap().len(), 20, "tables that a view needs are left alone");
    std::fs::remove_dir(&blocker).unwrap();
    engine.checkpoint().unwrap();
    assert_eq!(engine.verify().unwrap().damaged, []);
}

#[test]
fn a_store_that_cannot_be_flushed_holds_up_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        EngineOptions { write_buffer_bytes: 1 << 18, compaction_threads: 0, ..EngineOptions::default() };
    let pool = EnginePool::new(options).unwrap();
    let [stuck, well] = ["stuck", "well"].map(|name| pool.open(&dir.path().join(name)).unwrap());
    let _never_flushed = lock(&stuck.shared.checkpoint);
    *lock(&stuck.shared.trouble) = Some(("the test says so".to_owned(), false));
    let refused = (1..1000).find_map(|round| stuck.write(batch(round), round).err());
    assert_matches!(refused, Some(EngineError::Io { .. }));
    for round in 1..40 {
        well.write(batch(round), round).unwrap();
    }
}

#[test]
fn nobody_waits_for_a_tree_that_changes_its_list_of_tables() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 1).unwrap();
    engine.checkpoint().unwrap();
    let engine = &engine;
    std::thread::scope(|scope| {
        let changing = engine.shared.tree(Keyspace::Head).get_version_history_lock();
        let (sender, receiver) = std::sync::mpsc::channel();
        scope.spawn(move || {
            engine.shared.core.request_compaction(&engine.shared);
            engine.write(batch(2), 2).unwrap();
            let _ = sender.send(engine.stats().tables);
        });
        let receiver = receiver.recv_timeout(Duration::from_secs(10));
        drop(changing);
        assert_eq!(receiver, Ok([1; 4]));
    });
}

#[test]
fn a_task_that_waits_for_room_keeps_no_thread() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        EngineOptions { write_buffer_bytes: 1 << 16, compaction_threads: 0, ..EngineOptions::default() };
    let engine = LsmEngine::open(dir.path(), options).unwrap();
    assert!(engine.room().is_none());
    let flushes_hang = lock(&engine.shared.checkpoint);
    let written = (1..).take_while(|round| {
        let has_room = engine.room().is_none();
        if has_room {
            engine.write(batch(*round), *round).unwrap();
        }
        has_room
    });
    let next = written.count() as u64 + 1;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let mut room = engine.room().unwrap();
        // Waiting for space must not block other tasks on the single-threaded runtime.
        let waits = tokio::time::timeout(Duration::from_millis(50), &mut room).await.is_err();
        assert!(waits && engine.stats().stalled);
        drop(flushes_hang);
        room.await;
    });
    assert!(engine.room().is_none(), "the flush that hung has made room");
    engine.write(batch(next), next).unwrap();
}

#[test]
fn large_values_are_flushed_early_and_faster_than_they_arrive() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), EngineOptions::default()).unwrap();
    let flushes_hang = lock(&engine.shared.checkpoint);
    let count = LARGE_BYTES_BUFFERED >> 20;
    for position in 1..=count {
        let mut batch = WriteBatch::default();
        batch.push(Keyspace::Head, format!("key {position:08}").into(), vec![7; 1 << 20].into());
        engine.write(batch, position).unwrap();
        assert!(1 << 20 < engine.shared.blob_sync_bytes());
    }
    assert_eq!(engine.shared.blob_sync_bytes(), writeback::SYNC_BYTES_MAX);
    assert_eq!(engine.shared.sync_bytes(), writeback::SYNC_BYTES, "compactions are not affected");
    drop(flushes_hang);
    assert!((0..600).any(|_| {
        engine.shared.core.wait_for_progress(Duration::from_millis(100));
        engine.durable_position() == count
    }));
    assert_eq!(engine.shared.blob_sync_bytes(), writeback::SYNC_BYTES);
}

#[test]
fn a_memoised_lookup_never_hides_a_later_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(batch(1), 1).unwrap();
    engine.checkpoint().unwrap();
    let (newest, key) = (&engine.shared.core.newest, b"key 7");
    // Evict the row, so that the lookup reaches the tables.
    newest.flushed(engine.shared.cache_number.load(Ordering::Acquire), key, None);
    assert!(engine.peek_before_write(key).unwrap().is_some());
    assert_ne!(newest.memo.bytes(), 0);
    let mut deletion = WriteBatch::new();
    deletion.delete(Keyspace::Head, Bytes::from_static(key));
    engine.write(deletion, 2).unwrap();
    assert!(engine.peek(key).unwrap().is_none());
    engine.checkpoint().unwrap();
    assert!(engine.peek(key).unwrap().is_none());
}

#[test]
fn a_quiesced_engine_is_not_compacted_although_it_is_still_open() {
    let pool = EnginePool::new(EngineOptions { compaction_threads: 1, ..quiet() }).unwrap();
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let quiesced = pool.open(dirs[0].path()).unwrap();
    pool.quiesce();
    let later = pool.open(dirs[1].path()).unwrap();
    const ROUNDS: usize = 6;
    for engine in [&quiesced, &later] {
        for round in 1..=ROUNDS as u64 {
            engine.write(batch(round), round).unwrap();
            engine.checkpoint().unwrap();
        }
    }
    let runs = |engine: &LsmEngine| engine.stats().l0_runs[Keyspace::Head.slot()];
    let deadline = Instant::now() + Duration::from_secs(60);
    while runs(&later) == ROUNDS {
        assert!(Instant::now() < deadline, "the pool does not compact");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(runs(&quiesced), ROUNDS);
}
