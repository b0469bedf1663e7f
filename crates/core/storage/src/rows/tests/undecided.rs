//! Tests for undecided transaction records.

use super::*;

fn keep(rows: &Rows, position: u64, kept: &[(usize, Option<&'static str>)]) {
    let mut changes = Changes::at(position, Bytes::from(position.to_string()));
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    changes.undecided = kept.iter().map(|(index, kept)| (tx_id(*index), kept.map(bytes))).collect();
    rows.apply(changes).unwrap();
}

fn kept(rows: &Rows) -> Vec<(TxId, Bytes)> {
    rows.all_undecided().unwrap()
}

#[test]
fn what_is_undecided_is_found_by_its_id_and_all_together_until_it_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    for rows in [in_memory(), Rows::open(Arc::new(disk_engine(dir.path()))).unwrap()] {
        keep(&rows, 1, &[(0, Some("zero")), (1, Some("one")), (300, Some("large"))]);
        rows.checkpoint().unwrap();
        keep(&rows, 2, &[(0, Some("again")), (1, None)]);
        for _ in 0..2 {
            assert_eq!(rows.undecided(&tx_id(0)).unwrap(), Some("again".into()));
            assert_eq!(rows.undecided(&tx_id(1)).unwrap(), None);
            assert_eq!(kept(&rows), [(tx_id(0), "again".into()), (tx_id(300), "large".into())]);
            assert_eq!(rows.meta().applied, Some("2".into()));
            // The result is the same after flushing to SSTables.
            rows.checkpoint().unwrap();
        }
    }
}

#[test]
fn after_a_crash_what_is_undecided_is_as_it_was_at_the_position_found() {
    let engine = Arc::new(MemEngine::new());
    let rows = Rows::open(engine.clone()).unwrap();
    keep(&rows, 1, &[(0, Some("zero"))]);
    rows.checkpoint().unwrap();
    keep(&rows, 2, &[(0, None), (1, Some("one"))]);
    let found = Rows::open(Arc::new(engine.crash())).unwrap();
    assert_eq!(found.durable_position(), 1);
    assert_eq!(kept(&found), [(tx_id(0), "zero".into())]);
}

#[test]
fn what_is_undecided_counts_in_the_digest_and_travels_with_the_store() {
    let rows = in_memory();
    let before = rows.digest().unwrap();
    keep(&rows, 1, &[(0, Some("zero"))]);
    let with = rows.digest().unwrap();
    assert_ne!(before, with);
    let export = rows.export().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(MemEngine::new());
    let mut import = Import::begin(engine.clone()).unwrap();
    let mut next = Some(ExportPosition::default());
    while let Some(at) = next {
        let chunk = export.chunk(&at, 10).unwrap();
        import.chunk(&chunk.bytes).unwrap();
        next = chunk.next;
    }
    import.finish(1, None).unwrap();
    let copy = Rows::open(engine).unwrap();
    assert_eq!(kept(&copy), kept(&rows));
    assert_eq!(copy.digest().unwrap(), with);
}
