use super::*;
use skein_model::index::{Index, IndexKey};
use skein_model::system_tables::MARKERS;
use skein_model::{Marker, TableConfig, TableEvent};

const TABLE: TableId = TABLES[1];

fn key(number: usize) -> Bytes {
    format!("{number:06}").into()
}

fn writes(numbers: std::ops::Range<usize>, is_live: bool) -> Vec<(TableId, Bytes, Option<Value>)> {
    numbers.map(|number| (TABLE, key(number), is_live.then(|| value(1)))).collect()
}

fn spec(table: TableId, order: Order, until: u64) -> ScanSpec {
    let window = Window { pick: Pick::Latest, since: TxClock::ZERO, until: TxClock(until) };
    ScanSpec { table, window, slice: Slice::ALL, order, end: None, keys_only: true }
}

/// The first row, and the number of chunks of a few hundred entries that it took to find it.
fn head(rows: &Rows, spec: &ScanSpec) -> (Bytes, usize) {
    let (mut from, mut found) = (ScanPosition::START, None);
    for chunks in 1..1000 {
        let next = rows.scan_in_passing(spec, &from, ONE_BY_ONE, &mut |row| found = Some(row.key)).unwrap();
        if let Some(key) = found {
            return (key, chunks);
        }
        from = next.unwrap();
    }
    panic!("the scan does not end");
}

#[test]
fn the_head_of_a_queue_costs_the_same_however_many_rows_were_deleted_before_it() {
    for order in [Order::Ascending, Order::Descending] {
        let rows = in_memory();
        put_all(&rows, 1, &writes(0..8000, true));
        let (deleted, first) = if order == Order::Ascending { (0..5000, 5000) } else { (3000..8000, 2999) };
        put_all(&rows, 2, &writes(deleted, false));
        assert!(8 < head(&rows, &spec(TABLE, order, 2)).1);
        assert_eq!(head(&rows, &spec(TABLE, order, 2)), (key(first), 1));
        let step = |steps| if order == Order::Ascending { first + steps } else { first - steps };
        for done in 0..1500 {
            put_all(&rows, 3 + done as u64, &writes(step(done)..step(done) + 1, false));
            assert_eq!(head(&rows, &spec(TABLE, order, 3 + done as u64)), (key(step(done + 1)), 1));
        }
    }
}

#[test]
fn the_first_scan_after_a_range_deletion_skips_its_rows_and_their_index_entries() {
    let (rows, index) = (in_memory(), Index::new(TABLE, "/status".to_owned(), false));
    let config = TableConfig { indexes: vec![index.clone()], compresses: false };
    let marker = Marker::new(TABLE, TableEvent::Configured, Slice::ALL).key();
    put_all(&rows, 1, &[(MARKERS, marker, Some(config.value()))]);
    let entry = |number| index.key(&IndexKey::of_text("open"), &key(number), 0);
    let entries = (0..5010).map(|number| (index.rows, entry(number), Some(value(1))));
    put_all(&rows, 2, &Vec::from_iter(entries.chain(writes(0..5010, true))));
    let deleted = KeyRange { start: Bytes::new(), end: Some(key(5000)) };
    put_all(&rows, 3, &[range_write(TABLE, &deleted, RangeAction::Delete)]);
    let heads = |at| [TABLE, index.rows].map(|table| head(&rows, &spec(table, Order::Ascending, at)));
    assert_eq!(heads(3), [(key(5000), 1), (entry(5000), 1)]);
    assert_eq!(heads(2), [(key(0), 1), (entry(0), 1)]);
    put_all(&rows, 4, &[(TABLE, key(77), Some(value(1))), (index.rows, entry(77), Some(value(1)))]);
    assert_eq!(heads(4), [(key(77), 1), (entry(77), 1)]);
}

proptest! {
    #![proptest_config(few_cases(24))]

    #[test]
    fn skipping_gaps_changes_the_result_of_no_scan(
        steps in prop::collection::vec((0..4u8, 0..700usize, 1..700usize, any::<bool>(), 0..3u64), 1..14),
    ) {
        let rows = in_memory();
        put_all(&rows, 1, &writes(0..700, true));
        let mut states = vec![BTreeSet::from_iter(0..700)];
        for (kind, start, length, descends, age) in steps {
            let (time, mut live) = (states.len() as u64 + 1, states[states.len() - 1].clone());
            let numbers = start..start + if kind == 0 { length % 3 + 1 } else { length };
            if kind == 0 {
                live.extend(numbers.clone());
            } else {
                live.retain(|number| !numbers.contains(number));
            }
            let keys = KeyRange { start: key(numbers.start), end: Some(key(numbers.end)) };
            let range = vec![range_write(TABLE, &keys, RangeAction::Delete)];
            put_all(&rows, time, &if kind == 1 { range } else { writes(numbers, kind == 0) });
            states.push(live);
            for at in [time, time.saturating_sub(age).max(1), time] {
                let order = if descends { Order::Descending } else { Order::Ascending };
                let budget = ChunkBudget { rows: 1 + length % 200, bytes: usize::MAX };
                let found = scan(&rows, &spec(TABLE, order, at), &ScanPosition::START, budget).unwrap();
                let mut expected = Vec::from_iter(states[at as usize - 1].iter().copied().map(key));
                expected.sort_by(|one, other| order.compare(one, other));
                prop_assert_eq!(Vec::from_iter(found.into_iter().map(|row| row.key)), expected);
            }
        }
    }
}
