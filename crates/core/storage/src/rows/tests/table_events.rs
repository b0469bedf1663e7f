use super::*;
use skein_model::system_tables::MARKERS;
use skein_model::{Marker, TableEvent};
use std::assert_matches;

fn event(rows: &Rows, position: u64, event: TableEvent, time: TxClock) {
    let key = Marker::new(TABLES[1], event, Slice::ALL).key();
    let mut changes = Changes::at(position, Bytes::new());
    changes
        .versions
        .push((time, Write { table: MARKERS, key: &key, value: None, info: VersionInfo::default() }));
    rows.apply(changes).unwrap();
}

proptest! {
    #![proptest_config(few_cases(48))]

    #[test]
    fn emptying_a_table_looks_like_deleting_each_row(plan in plan(30), emptied: u32, horizon in 0..300u64) {
        let engine = Arc::new(MemEngine::new());
        let (rows, mut model) = (Rows::open(engine.clone()).unwrap(), Model::default());
        for (index, writes) in plan.iter().enumerate() {
            // Truncate only at timestamps for which the model records no author, because tombstones
            // from a truncation have no author.
            if index % 4 == 2 && emptied >> index & 1 == 1 {
                let is_live = |key: &usize| model.read(TABLES[1], KEYS[*key], TxClock::MAX).is_some_and(|it| it.value.is_some());
                let deletions: Vec<_> = (0..KEYS.len()).filter(is_live).map(|key| ((1, key), None)).collect();
                model.apply(index, &deletions);
                event(&rows, index as u64 + 1, TableEvent::Emptied, time_of(index));
            } else {
                model.apply(index, writes);
                apply(&rows, index as u64 + 1, &[(index, writes.clone())]).unwrap();
            }
        }
        let until = time_of(plan.len());
        assert_same(&rows, &model, until);
        let window = Window { pick: Pick::Between, since: TxClock::ZERO, until };
        let spec = ScanSpec { table: TABLES[1], window, slice: Slice::ALL, end: None, order: Order::Ascending, keys_only: false };
        prop_assert_eq!(scan(&rows, &spec, &ScanPosition::START, ONE_BY_ONE).unwrap(), model.scan(&spec, &ScanPosition::START));

        rows.apply(Changes { horizons: vec![(None, TxClock(horizon))], ..Changes::at(100, Bytes::new()) }).unwrap();
        model.raise(None, TxClock(horizon));
        assert_same(&rows, &model, until);
        let digest = rows.digest().unwrap();
        reclaim(&rows);
        let rows = Rows::open(Arc::new(engine.crash())).unwrap();
        assert_same(&rows, &model, until);
        prop_assert_eq!(rows.digest().unwrap(), digest);
    }
}

#[test]
fn the_history_of_an_emptied_table_is_not_reported_as_empty() {
    let rows = in_memory();
    apply(&rows, 1, &[(1, vec![((1, 0), Some(1))])]).unwrap();
    event(&rows, 2, TableEvent::Emptied, time_of(2));
    let history = rows.history(TABLES[1]);
    assert_eq!((history.kept, history.kept_until), (None, time_of(2)));
    rows.apply(Changes { horizons: vec![(None, time_of(2))], ..Changes::at(3, Bytes::new()) }).unwrap();
    assert_eq!(rows.history(TABLES[1]).kept, Some(0));
}

#[test]
fn purged_history_stays_reclaimable_if_rows_are_overwritten_at_once() {
    let rows = in_memory();
    let put = |index: usize, keys: &[usize]| {
        apply(&rows, index as u64, &[(index, keys.iter().map(|key| ((1, *key), Some(1))).collect())])
            .unwrap();
    };
    (1..=2).for_each(|index| put(index, &[0, 1]));
    event(&rows, 3, TableEvent::Purged, time_of(3));
    let freed = rows.reclaimable(Keyspace::Past).freed;
    assert_ne!(freed, 0);
    put(4, &[0]);
    assert_eq!(rows.history(TABLES[1]).kept, Some(0));
    put(5, &[0, 1]);
    assert!(freed <= rows.reclaimable(Keyspace::Past).freed);
    let kept = rows.history(TABLES[1]).kept;
    reclaim(&rows);
    assert_eq!(kept, rows.history(TABLES[1]).kept, "the recount disagrees");
}

#[test]
fn history_excludes_truncated_versions_however_they_were_counted() {
    let (marker, value) = (Marker::new(TABLES[1], TableEvent::Emptied, Slice::ALL).key(), value(1));
    // Index 3 truncates the table, and each of the others overwrites the same row.
    let version = |index: &usize| {
        let put = Write { table: TABLES[1], key: KEYS[0], value: Some(&value), info: VersionInfo::default() };
        (
            time_of(*index),
            if *index == 3 { Write { table: MARKERS, key: &marker, value: None, ..put } } else { put },
        )
    };
    let store = |batches: &[&[usize]]| {
        let rows = in_memory();
        for (batch, position) in batches.iter().zip(1..) {
            let versions = batch.iter().map(version).collect();
            rows.apply(Changes { versions, ..Changes::at(position, Bytes::new()) }).unwrap();
        }
        rows
    };
    let kept = |rows: &Rows| {
        rows.apply(Changes { horizons: vec![(None, time_of(3))], ..Changes::at(100, Bytes::new()) }).unwrap();
        rows.history(TABLES[1]).kept
    };
    let expected = kept(&store(&[&[4], &[5]]));
    assert!(Some(0) < expected);
    assert_eq!(kept(&store(&[&[1, 2, 3, 4, 5]])), expected, "one batch");

    let source = store(&[&[1], &[2], &[3], &[4], &[5]]);
    let (imported, truncated_late) = (store(&[&[3]]), store(&[]));
    for target in [&imported, &truncated_late] {
        let all = Extract { slice: Slice::ALL, of: Slice::ALL, since: TxClock::ZERO };
        extract::carry(&source, target, &all, 1 << 20, 2, || {});
    }
    reclaim(&source);
    assert_eq!(kept(&source), expected, "recounted");
    assert_eq!(kept(&imported), expected, "imported");
    event(&truncated_late, 50, TableEvent::Emptied, time_of(3));
    assert_eq!(kept(&truncated_late), None);
    reclaim(&truncated_late);
    assert_eq!(truncated_late.history(TABLES[1]).kept, expected);
}

#[test]
fn a_purge_deletes_the_files_of_old_rows_and_no_others() {
    let dir = tempfile::tempdir().unwrap();
    let rows = on_disk(dir.path());
    let file = |index: usize, written: &[(usize, usize)]| {
        apply(&rows, index as u64, &[(index, written.iter().map(|row| (*row, Some(1))).collect())]).unwrap();
        rows.checkpoint().unwrap();
    };
    file(1, &[(1, 0), (1, 1)]);
    file(2, &[(1, 2), (1, 4)]);
    file(3, &[(1, 5), (2, 0)]);
    event(&rows, 4, TableEvent::Dropped, time_of(4));
    assert_matches!(rows.read(TABLES[1], KEYS[0], time_of(4)), Err(RowsError::Dropped { .. }));
    assert!(!rows.may_have_dead_files());
    event(&rows, 5, TableEvent::Purged, time_of(5));
    // This file's key range is contained in the second file's range.
    file(6, &[(1, 3)]);
    assert!(rows.may_have_dead_files());
    rows.delete_dead_files().unwrap();
    assert!(!rows.may_have_dead_files());
    drop(rows);
    let rows = on_disk(dir.path());
    assert_eq!(rows.engine().files(Keyspace::Head).len(), 3);
    let has =
        |(table, key): (usize, usize)| rows.read(TABLES[table], KEYS[key], TxClock::MAX).unwrap().is_some();
    assert_eq!([(1, 0), (1, 2), (1, 3), (1, 5), (2, 0)].map(has), [false, false, true, false, true]);
    assert_matches!(rows.read(TABLES[1], KEYS[0], time_of(3)), Err(RowsError::Gone { .. }));
}
