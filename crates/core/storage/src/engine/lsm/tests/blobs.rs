//! Tests of key-value separation.

use super::*;
use crate::engine::Keyspace::{Head, Past};
use std::assert_matches;

const ROWS: u64 = 400;
const VALUE_BYTES: u64 = 1000;

fn key(row: u64) -> Bytes {
    Bytes::from(format!("table 01 row {row:05}"))
}

/// An incompressible value that starts with `seed`.
fn value(seed: u64) -> Bytes {
    let word =
        |n: u64| if n == 0 { seed } else { xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed) };
    (0..VALUE_BYTES / 8).flat_map(|n| word(n).to_le_bytes()).collect()
}

fn write(engine: &LsmEngine, batch: WriteBatch) {
    engine.write(batch, engine.sequence()).unwrap();
}

/// An engine with one blob file.
fn filled(dir: &Path) -> LsmEngine {
    let (engine, mut batch) = (open(dir), WriteBatch::new());
    (0..ROWS).for_each(|row| batch.push(Head, key(row), value(row)));
    write(&engine, batch);
    engine.checkpoint().unwrap();
    drop_below(&engine, 0);
    assert_eq!(files(dir).len(), 1);
    engine
}

/// Sets a drop rule that matches the values with a lower seed.
fn drop_below(engine: &LsmEngine, seed: u64) {
    engine.set_drop_rule(Arc::new(move |_, _, _| {
        Arc::new(move |_, value| u64::from_le_bytes(*value.bytes.first_chunk().unwrap()) < seed)
    }));
}

fn files(dir: &Path) -> Vec<PathBuf> {
    version_file::files_in(&dir.join("blobs")).unwrap()
}

/// A batch that moves a row from `Head` to `Past`.
fn moving(engine: &LsmEngine, row: u64) -> WriteBatch {
    let Some(Peeked::Blob(blob)) = engine.peek(&key(row)).unwrap() else { panic!("not a blob") };
    let mut batch = WriteBatch::new();
    batch.push_blob(key(row), blob);
    batch.delete(Head, key(row));
    batch
}

fn assert_rows(view: &dyn View, keyspace: Keyspace, rows: std::ops::Range<u64>) {
    assert!(entries(view, keyspace).unwrap() == rows.map(|row| (key(row), value(row))).collect());
}

#[test]
fn neither_compaction_nor_a_move_to_history_copies_a_value() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    let before = files(dir.path());
    (0..ROWS).for_each(|row| write(&engine, moving(&engine, row)));
    assert_rows(&*engine.view().unwrap(), Past, 0..ROWS);
    engine.collect_blobs(&|_| true).unwrap();
    [Head, Past].into_iter().for_each(|keyspace| engine.compact(keyspace).unwrap());
    assert!(engine.stats().total_disk_bytes() < ROWS * VALUE_BYTES * 12 / 10);
    drop(engine);
    assert_eq!(files(dir.path()), before);
    assert_rows(&*open(dir.path()).view().unwrap(), Past, 0..ROWS);
}

#[test]
fn garbage_is_freed_without_a_compaction_once_no_view_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    let view = engine.view().unwrap();
    drop_below(&engine, ROWS / 2);
    engine.collect_blobs(&|_| true).unwrap();
    assert!(engine.stats().blob_bytes < ROWS * VALUE_BYTES * 6 / 10);
    assert_rows(&*engine.view().unwrap(), Head, ROWS / 2..ROWS);
    assert_eq!(engine.get(Head, &key(0)).unwrap(), None);
    assert_eq!(engine.verify().unwrap().damaged, []);
    drop_below(&engine, ROWS);
    engine.collect_blobs(&|_| true).unwrap();
    assert_rows(&*view, Head, 0..ROWS);
    drop(view);
    assert!(files(dir.path()).is_empty());
}

#[test]
fn the_last_values_of_a_file_return_to_the_tables_and_a_delayed_write_loses_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    let delayed = moving(&engine, ROWS - 1);
    drop_below(&engine, ROWS - 10);
    engine.collect_blobs(&|_| true).unwrap();
    assert_matches!(engine.peek(&key(ROWS - 2)).unwrap(), Some(Peeked::Value(_)));
    engine.compact(Head).unwrap();
    // Only the delayed batch points to the file now.
    assert_eq!(engine.collect_blobs(&|_| true).unwrap(), 10 * VALUE_BYTES);
    write(&engine, delayed);
    engine.collect_blobs(&|_| true).unwrap();
    engine.compact(Past).unwrap();
    engine.collect_blobs(&|_| true).unwrap();
    assert!(files(dir.path()).is_empty());
    assert_rows(&*engine.view().unwrap(), Head, ROWS - 10..ROWS - 1);
    assert_rows(&*engine.view().unwrap(), Past, ROWS - 1..ROWS);
}

#[test]
fn values_that_move_during_collections_survive() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for row in 0..60 {
                write(&engine, moving(&engine, row));
                engine.checkpoint().unwrap();
                engine.compact(Head).unwrap();
                engine.compact(Keyspace::Meta).unwrap();
            }
        });
        while !writer.is_finished() {
            engine.collect_blobs(&|_| true).unwrap();
        }
    });
    assert_rows(&*engine.view().unwrap(), Past, 0..60);
}

#[test]
fn a_crash_during_a_rewrite_leaves_the_newest_complete_generation() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    let old = files(dir.path()).remove(0);
    let content = std::fs::read(&old).unwrap();
    drop_below(&engine, 7);
    engine.collect_blobs(&|_| true).unwrap();
    drop(engine);
    let new = files(dir.path());
    std::fs::write(&old, &content).unwrap();
    std::fs::write(old.with_extension("tmp"), &content[..100]).unwrap();
    let engine = open(dir.path());
    drop_below(&engine, 7);
    assert_eq!(files(dir.path()), new);
    assert_rows(&*engine.view().unwrap(), Head, 7..ROWS);
}

#[test]
fn a_flush_that_cannot_write_its_manifest_leaves_no_blob_file() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut batch) = (filled(dir.path()), WriteBatch::new());
    (ROWS..2 * ROWS).for_each(|row| batch.push(Head, key(row), value(row)));
    write(&engine, batch);
    let blocker = dir.path().join(format!("head/v{}", engine.shared.tree(Head).current_version().id() + 1));
    std::fs::create_dir(&blocker).unwrap();
    engine.checkpoint().unwrap_err();
    assert_eq!(files(dir.path()).len(), 1);
    std::fs::remove_dir(&blocker).unwrap();
    engine.collect_blobs(&|_| true).unwrap();
    assert_rows(&*engine.view().unwrap(), Head, 0..2 * ROWS);
}

#[test]
fn a_value_cannot_pose_as_a_pointer() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut batch) = (filled(dir.path()), WriteBatch::new());
    let pointer = engine.shared.stored(Head, &key(0)).unwrap().unwrap();
    assert!(BlobPointer::decode(&pointer).is_some());
    batch.push(Head, key(1), pointer.clone());
    write(&engine, batch);
    for _ in 0..2 {
        assert_eq!(engine.get(Head, &key(1)).unwrap().as_ref(), Some(&pointer));
        engine.checkpoint().unwrap();
    }
}

#[test]
fn damage_to_a_blob_file_is_never_read_as_a_value_or_as_a_missing_row() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path()));
    let path = files(dir.path()).remove(0);
    let content = std::fs::read(&path).unwrap();
    let assert_detected = |what: &str| match LsmEngine::open(dir.path(), quiet()) {
        Ok(engine) => {
            drop_below(&engine, 0);
            assert_matches!(everything(&engine), Err(EngineError::Damaged { .. }), "{what}");
            assert_eq!(engine.verify().unwrap().damaged.len(), 1, "{what}");
        }
        Err(error) => assert_matches!(error, EngineError::Damaged { .. }, "{what}: {error}"),
    };
    let index = (ROWS * (VALUE_BYTES + 8)) as usize;
    for at in [0, 500, 1003].into_iter().chain(index..index + 8).chain(content.len() - 44..content.len()) {
        let mut flipped = content.clone();
        flipped[at] ^= 1 << (at % 8);
        std::fs::write(&path, flipped).unwrap();
        assert_detected(&format!("byte {at}"));
    }
    std::fs::write(&path, &content[..index]).unwrap();
    assert_detected("truncated");
    std::fs::remove_file(&path).unwrap();
    assert_detected("removed");
}

#[test]
fn a_long_lived_view_does_not_make_a_collection_duplicate_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let engine = filled(dir.path());
    for file in 1..6 {
        let mut batch = WriteBatch::new();
        (0..ROWS).for_each(|row| batch.push(Head, key(file * ROWS + row), value(row)));
        write(&engine, batch);
        engine.checkpoint().unwrap();
    }
    let view = engine.view().unwrap();
    drop_below(&engine, 1);
    for _ in 0..2 {
        assert_eq!(engine.collect_blobs(&|_| true).unwrap(), 4 * VALUE_BYTES);
        assert_eq!(files(dir.path()).len(), 8);
    }
    drop(view);
    assert_eq!(engine.collect_blobs(&|_| true).unwrap(), 0);
    assert_eq!(files(dir.path()).len(), 6);
    // The removed records are damage if the rule does not account for them.
    drop_below(&engine, 0);
    assert_eq!(engine.verify().unwrap().damaged.len(), 1);
}
