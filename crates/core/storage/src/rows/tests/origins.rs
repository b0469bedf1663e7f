use super::*;
use skein_model::system_tables::{LOSING_WRITES, ORIGINS};
use skein_model::{LosingWrite, Origin, SiteId, Ttl, row_hash};
use std::assert_matches;
use std::ops::Bound;

const SITE: SiteId = SiteId(5);

/// Scans the index after an origin timestamp.
fn scan_index(rows: &Rows, after: u64) -> Result<Vec<ScanRow>, RowsError> {
    Ok(index_chunks(rows, after, ChunkBudget { rows: 1, bytes: 1 })?.concat())
}

fn index_chunks(rows: &Rows, after: u64, budget: ChunkBudget) -> Result<Vec<Vec<ScanRow>>, RowsError> {
    let window = Window { pick: Pick::Between, since: TxClock(after), until: TxClock(100) };
    let end = Some(IndexEntry::first_after(SITE, window.until));
    let spec = ScanSpec {
        table: ORIGINS,
        window,
        slice: Slice::ALL,
        order: Order::Ascending,
        end,
        keys_only: false,
    };
    let mut from =
        Some(ScanPosition { key: IndexEntry::first_after(SITE, window.since), time: TxClock::MAX });
    let mut found = Vec::new();
    while let Some(position) = from {
        let mut chunk = Vec::new();
        from = rows.scan_chunk(&spec, &position, budget, &mut |row| chunk.push(row))?;
        found.push(chunk);
    }
    Ok(found)
}

/// The keys and timestamps that a scan of the index finds after an origin timestamp.
fn indexed(rows: &Rows, after: u64) -> Result<Vec<(Vec<u8>, u64)>, RowsError> {
    let summary = |row: ScanRow| (IndexEntry::decode(&row.key).unwrap().key.to_vec(), row.time.0);
    Ok(scan_index(rows, after)?.into_iter().map(summary).collect())
}

#[test]
fn a_chunk_of_the_index_ends_before_a_large_value() {
    let rows = Rows::open(Arc::new(MemEngine::new())).unwrap();
    let (values, mut changes) = ([192, 1, 192, 1].map(value), Changes::at(1, Bytes::new()));
    let info = VersionInfo { origin: Some(Origin::here(SITE)), ..VersionInfo::default() };
    for (time, value) in (10..).zip(&values) {
        changes
            .versions
            .push((TxClock(time), Write { table: TABLES[1], key: b"a", value: Some(value), info }));
    }
    rows.apply(changes).unwrap();
    let chunks = index_chunks(&rows, 0, ChunkBudget { rows: 100, bytes: 10 << 20 }).unwrap();
    let times = |chunk: &Vec<ScanRow>| chunk.iter().map(|row| row.time.0).collect::<Vec<_>>();
    assert_eq!(chunks.iter().map(times).collect::<Vec<_>>(), [vec![], vec![10, 11], vec![12, 13]]);
}

#[test]
fn the_index_has_the_versions_of_a_site_by_origin_and_tells_what_it_has_lost() {
    let rows = Rows::open(Arc::new(MemEngine::new())).unwrap();
    let (value, mut changes) = (value(1), Changes::at(1, Bytes::new()));
    let from = |time, site| Some(Origin { time: TxClock(time), site });
    for (time, key, origin) in [
        (10, "a", Some(Origin::here(SITE))),
        (20, "b", from(5, SITE)),
        (30, "c", from(15, SiteId(6))),
        (40, "d", None),
        (50, "a", Some(Origin::here(SITE))),
    ] {
        let info = VersionInfo { origin, ..VersionInfo::default() };
        changes.versions.push((
            TxClock(time),
            Write { table: TABLES[1], key: key.as_bytes(), value: Some(&value), info },
        ));
    }
    rows.apply(changes).unwrap();
    let row = |key: &str, time| (key.as_bytes().to_vec(), time);
    assert_eq!(indexed(&rows, 0).unwrap(), [row("b", 20), row("a", 10), row("a", 50)]);
    let received_at = |key: &str, time| {
        rows.first_received_at(TABLES[1], key.as_bytes(), from(time, SITE).unwrap()).unwrap()
    };
    assert_eq!(
        [received_at("b", 5), received_at("a", 10), received_at("a", 50)],
        [20, 10, 50].map(|it| Some(TxClock(it)))
    );
    assert_eq!(
        [received_at("a", 5), received_at("c", 5), received_at("c", 15), received_at("b", 20)],
        [None; 4]
    );

    let raise = |position, table, to| {
        let horizons = vec![(table, TxClock(to))];
        rows.apply(Changes { horizons, ..Changes::at(position, Bytes::new()) }).unwrap();
        reclaim(&rows);
    };
    raise(2, Some(TABLES[1]), 50);
    assert_eq!(indexed(&rows, 5).unwrap(), [row("a", 0), row("a", 50)]);
    let entries = rows.stats().entries[Keyspace::Tx.slot()];
    raise(3, None, 25);
    assert_matches!(indexed(&rows, 24), Err(RowsError::Gone { .. }));
    assert_eq!(indexed(&rows, 25).unwrap(), [row("a", 50)]);
    assert_eq!((entries, rows.stats().entries[Keyspace::Tx.slot()]), (4, 2));
}

#[test]
fn a_losing_write_is_indexed_for_as_long_as_its_table_retains_history() {
    let (source, rows, value) = (in_memory(), in_memory(), value(1));
    let key = LosingWrite { table: TABLES[1], key: b"a" }.encode();
    let origin = |time| Origin { time: TxClock(time), site: SITE };
    let info = |time| VersionInfo { origin: Some(origin(time)), ttl: Some(Ttl::fixed(9)), author: None };
    let loser = |time, value| Write { table: LOSING_WRITES, key: &key, value, info: info(time) };
    let versions = vec![(TxClock(20), loser(5, Some(&value))), (TxClock(30), loser(6, None))];
    source.apply(Changes { versions, ..Changes::at(1, Bytes::new()) }).unwrap();
    // The writes move with their row in a resharding.
    let extract =
        Extract { slice: Slice::around(row_hash(TABLES[1], b"a")), of: Slice::ALL, since: TxClock::ZERO };
    let position = extract::carry(&source, &rows, &extract, 1, 1, || ());

    let found =
        Vec::from_iter(scan_index(&rows, 0).unwrap().into_iter().map(|it| (it.value, it.info.origin)));
    assert_eq!(found, [(Some(value.clone()), Some(origin(5))), (None, Some(origin(6)))]);
    assert_eq!(scan_index(&rows, 0).unwrap()[0].info, info(5));
    assert_eq!(rows.first_received_at(TABLES[1], b"a", origin(5)).unwrap(), Some(TxClock(20)));
    let entries = |keyspace: Keyspace| rows.stats().entries[keyspace.slot()];
    assert_eq!([Keyspace::Head, Keyspace::Past, Keyspace::Tx].map(entries), [0, 0, 4]);

    let horizons = vec![(Some(TABLES[1]), TxClock(20))];
    rows.apply(Changes { horizons, ..Changes::at(position, Bytes::new()) }).unwrap();
    assert_eq!(indexed(&rows, 0).unwrap(), [(b"a".to_vec(), 0), (b"a".to_vec(), 30)]);
    reclaim(&rows);
    assert_eq!(entries(Keyspace::Tx), 3);
}

#[test]
fn golden_losing_write() {
    let (rows, value) = (in_memory(), value(1));
    let key = LosingWrite { table: TableId(7), key: b"row" }.encode();
    let info =
        VersionInfo { origin: Some(Origin { time: TxClock(3), site: SITE }), ..VersionInfo::default() };
    let versions = vec![(TxClock(9), Write { table: LOSING_WRITES, key: &key, value: Some(&value), info })];
    rows.apply(Changes { versions, ..Changes::at(1, Bytes::new()) }).unwrap();
    let mut text = format!("log key {}\n", key.escape_ascii());
    for entry in rows.engine().view().unwrap().range(Keyspace::Tx, Bound::Unbounded, Bound::Unbounded) {
        let (key, value) = entry.unwrap();
        text += &format!("{} -> {}\n", key.escape_ascii(), value.escape_ascii());
    }
    skein_testkit::golden::check_text("losing_write", codec::ROWS_FORMAT, &text);
}
