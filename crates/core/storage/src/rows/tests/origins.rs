use super::*;
use skein_model::system_tables::ORIGINS;
use skein_model::{Origin, SiteId};

const SITE: SiteId = SiteId(5);

/// The keys and timestamps that a scan of the index finds after an origin timestamp.
fn indexed(rows: &Rows, after: u64) -> Result<Vec<(Vec<u8>, u64)>, RowsError> {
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
        let mut add =
            |row: ScanRow| found.push((IndexEntry::decode(&row.key).unwrap().key.to_vec(), row.time.0));
        from = rows.scan_chunk(&spec, &position, ChunkBudget { rows: 1, bytes: 1 }, &mut add)?;
    }
    Ok(found)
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
    let applied_at = |key: &str, time| {
        rows.first_applied_at(TABLES[1], key.as_bytes(), from(time, SITE).unwrap()).unwrap()
    };
    assert_eq!(
        [applied_at("b", 5), applied_at("a", 10), applied_at("a", 50)],
        [20, 10, 50].map(|it| Some(TxClock(it)))
    );
    assert_eq!([applied_at("a", 5), applied_at("c", 5), applied_at("c", 15), applied_at("b", 20)], [None; 4]);

    let raise = |position, table, to| {
        let horizons = vec![(table, TxClock(to))];
        rows.apply(Changes { horizons, ..Changes::at(position, Bytes::new()) }).unwrap();
        reclaim(&rows);
    };
    raise(2, Some(TABLES[1]), 50);
    assert_eq!(indexed(&rows, 5).unwrap(), [row("a", 0), row("a", 50)]);
    let entries = rows.stats().entries[Keyspace::Tx.slot()];
    raise(3, None, 25);
    assert!(matches!(indexed(&rows, 24), Err(RowsError::Gone { .. })));
    assert_eq!(indexed(&rows, 25).unwrap(), [row("a", 50)]);
    assert_eq!((entries, rows.stats().entries[Keyspace::Tx.slot()]), (4, 2));
}
