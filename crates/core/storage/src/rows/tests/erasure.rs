use super::*;
use skein_model::erasure::ErasedHistory;
use skein_model::system_tables::ERASURES;

const TABLE: TableId = TABLES[1];

fn marker(table: TableId, erased: ErasedHistory) -> (TableId, Bytes, Option<Value>) {
    let op = erased.marker(table, Slice::ALL);
    let skein_model::WriteOp::Update(value) = op.op else { panic!("a marker is an update") };
    (op.table, op.key, Some(value))
}

proptest! {
    #![proptest_config(few_cases(32))]

    #[test]
    fn erased_rows_look_as_if_they_had_never_been_written(plan in plan(20), at in 0..20usize, bounds in (0..7usize, 0..8usize)) {
        let keys = KeyRange { start: KEYS[bounds.0].into(), end: KEYS.get(bounds.1).map(|end| (*end).into()) };
        let engine = Arc::new(MemEngine::new());
        let (rows, mut model) = (Rows::open(engine.clone()).unwrap(), Model::default());
        let until = time_of(plan.len());
        for (index, writes) in plan.iter().enumerate() {
            let time = time_of(index).0;
            model.apply(index, writes);
            apply(&rows, time, &[(index, writes.clone())]).unwrap();
            if index == at % plan.len() {
                model.versions.retain(|(table, key), _| *table != TABLE || !keys.contains(key));
                put_all(&rows, time + 1, &[range_write(TABLE, &keys, RangeAction::Erase)]);
                assert_same(&rows, &model, until);
                put_all(&rows, time + 2, &[range_write(TABLE, &keys, RangeAction::Finish(TxClock(time + 1)))]);
            }
        }
        assert_same(&rows, &model, until);
        let digest = rows.digest().unwrap();
        prop_assert!(rows.needs_scrub(until));
        rows.scrub(until).unwrap();
        prop_assert!(!rows.needs_scrub(until));
        let rows = Rows::open(Arc::new(engine.crash())).unwrap();
        prop_assert_eq!(rows.digest().unwrap(), digest);

        // The versions are gone even without the record of the erasure.
        put_all(&rows, until.0 + 1, &[marker(ERASURES, ErasedHistory::scrubbed_until(until))]);
        let versions = model.versions.values().map(BTreeMap::len).sum::<usize>();
        let view = rows.engine().view().unwrap();
        let stored = [Keyspace::Head, Keyspace::Past].map(|it| view.range(it, Bound::Unbounded, Bound::Unbounded).count());
        prop_assert_eq!(stored[0] + stored[1], versions);
    }
}

#[test]
fn a_range_deletion_writes_no_tombstone_for_an_erased_value() {
    let rows = in_memory();
    put_all(&rows, 1, &["a", "b"].map(|key| (TABLE, Bytes::from(key), Some(value(1)))));
    put_all(&rows, 2, &[marker(TABLE, ErasedHistory::of_ranges([KeyRange::of_prefix(b"a")]))]);
    for (time, action) in [(3, RangeAction::Delete), (5, RangeAction::Erase)] {
        put_all(&rows, time, &[range_write(TABLE, &KeyRange::ALL, action)]);
        let heads = rows.live_heads((TABLE, &KeyRange::ALL, Slice::ALL), TxClock(time)).unwrap();
        assert_eq!(heads.keys, ["b"]);
        put_all(&rows, time + 1, &[range_write(TABLE, &KeyRange::ALL, RangeAction::Finish(TxClock(time)))]);
    }
}

#[test]
fn an_erasure_is_forgotten_only_after_the_scrub_and_the_retention_period() {
    let rows = in_memory();
    put_all(&rows, 10, &[marker(TABLE, ErasedHistory::of_ranges([KeyRange::of_prefix(b"a")]))]);
    let raise = |position, to| {
        rows.apply(Changes { horizons: vec![(None, TxClock(to))], ..Changes::at(position, Bytes::new()) })
            .unwrap();
    };
    raise(11, 5);
    put_all(&rows, 12, &[marker(ERASURES, ErasedHistory::scrubbed_until(TxClock(11)))]);
    put_all(&rows, 13, &[marker(TABLE, ErasedHistory::of_ranges([KeyRange::of_prefix(b"b")]))]);
    let erased = || [b"a", b"b"].map(|key| rows.erased_until(TABLE, key).0);
    assert_eq!(erased(), [10, 13]);
    raise(14, 14);
    assert_eq!(erased(), [0, 13]);
}

#[test]
fn the_files_of_a_scrubbed_store_are_obsolete_until_the_last_reader_has_gone() {
    let dir = tempfile::tempdir().unwrap();
    let rows = on_disk(dir.path());
    let mut seed = 1;
    let bytes = Bytes::from_iter((0..300 << 10).map(|_| skein_model::splitmix::next(&mut seed) as u8));
    let large = Some(Value { content_type: ContentType::binary(), bytes });
    let small = |key: &'static str| (TABLE, Bytes::from(key), Some(value(1)));
    put_all(&rows, 1, &[(TABLE, "a".into(), large), small("a cached row"), small("b")]);
    rows.checkpoint().unwrap();
    assert_ne!(rows.stats().blob_bytes, 0);
    let reader = rows.engine().view().unwrap();
    put_all(&rows, 2, &[marker(TABLE, ErasedHistory::of_ranges([KeyRange::of_prefix(b"a")]))]);
    rows.scrub(TxClock(2)).unwrap();
    assert!(rows.has_obsolete_files().unwrap());
    drop(reader);
    assert!(!rows.has_obsolete_files().unwrap());
    assert_eq!((rows.stats().blob_bytes, rows.stats().entries_of(Keyspace::Head)), (0, 1));
    assert_eq!(rows.engine().get(Keyspace::Head, &codec::head_key(TABLE, b"a cached row")).unwrap(), None);
}
