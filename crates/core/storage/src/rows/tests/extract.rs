//! Tests copying a slice to another store during concurrent writes.

use super::*;
use std::assert_matches;
use std::ops::Range;

/// Applies an entire extract to `to`, starting at `position`. Calls `between` before reading each
/// chunk, and returns the next position.
pub(super) fn carry(
    from: &Rows,
    to: &Rows,
    extract: &Extract,
    bytes_max: usize,
    mut position: u64,
    mut between: impl FnMut(),
) -> u64 {
    let mut next = Some(ExtractPosition::default());
    while let Some(at) = next {
        between();
        // Round-trip the position through its wire encoding.
        let at = ExtractPosition::decode(&at.encode()).unwrap();
        let chunk = from.extract(extract, &at, bytes_max).unwrap();
        let mut changes = Changes::at(position, Bytes::from(position.to_string()));
        changes.raw = raw_entries(&chunk.bytes).unwrap();
        to.apply(changes).unwrap();
        position += 1;
        next = chunk.next;
    }
    position
}

/// Applies a transaction's record and its writes to rows of the slice.
fn apply_share(to: &Rows, position: u64, index: usize, writes: &[PlannedWrite], slice: Slice) {
    let is_in = |write: &&PlannedWrite| slice.contains(TABLES[write.0.0], KEYS[write.0.1]);
    let writes = writes.iter().filter(is_in).copied().collect();
    apply(to, position, &[(index, writes)]).unwrap();
}

fn check(rows: &Rows, model: &Model, slice: Slice, last: usize) {
    for table in TABLES {
        for key in KEYS {
            for at in (0..=last + 1).map(|index| TxClock(10 * index as u64)) {
                let wanted = model.versions.get(&(table, key)).and_then(|row| {
                    let (time, value) = row.range(..=at).next_back()?;
                    Some(Version { time: *time, value: value.clone(), info: info(*time) })
                });
                let wanted = wanted.filter(|_| slice.contains(table, key));
                assert_eq!(rows.read(table, key, at).unwrap(), wanted, "{table} {key:?} at {at}");
            }
        }
    }
}

fn slice(number: usize, count: usize) -> Slice {
    Slice::new(number as i64, count as i64).unwrap()
}

proptest! {
    #![proptest_config(few_cases(48))]
    #[test]
    fn rows_that_change_while_they_are_carried_arrive_with_their_whole_history(
        plan in plan(60), begun in 0usize..60, bytes_max in 1usize..600, number in 0usize..4, pace in 1usize..4,
    ) {
        let (from, to) = (in_memory(), in_memory());
        let (slice, mut model) = (slice(number, 4), Model::default());
        let begun = begun.min(plan.len());
        let mut done = 0;
        let mut write = |index: usize| {
            apply(&from, index as u64 + 1, &[(index, plan[index].clone())]).unwrap();
            model.apply(index, &plan[index]);
        };
        (0..begun).for_each(&mut write);
        let extract = Extract { slice, of: Slice::ALL, since: TxClock::ZERO };
        let position = carry(&from, &to, &extract, bytes_max, 1, || {
            for _ in 0..pace {
                if begun + done < plan.len() {
                    write(begun + done);
                    done += 1;
                }
            }
        });
        for (index, writes) in plan.iter().enumerate().skip(begun).take(done) {
            apply_share(&to, position + index as u64, index, writes, slice);
        }
        check(&to, &model, slice, plan.len());
    }

    #[test]
    fn what_came_later_is_carried_by_itself_to_somebody_who_has_the_rest(
        plan in plan(60), had in 0usize..60, bytes_max in 1usize..600, number in 0usize..2,
    ) {
        let (from, to) = (in_memory(), in_memory());
        let (slice, mut model) = (slice(number, 2), Model::default());
        let had = had.min(plan.len());
        let extract = |since| Extract { slice, of: Slice::ALL, since };
        let mut position = 1;
        for (range, since) in [(0..had, 0), (had..plan.len(), 10 * had as u64)] {
            for index in range {
                apply(&from, index as u64 + 1, &[(index, plan[index].clone())]).unwrap();
                model.apply(index, &plan[index]);
            }
            position = carry(&from, &to, &extract(TxClock(since)), bytes_max, position, || ());
        }
        check(&to, &model, slice, plan.len());
        // An incremental extract that starts after the last transaction contains only transaction
        // records.
        let mut next = Some(ExtractPosition::default());
        while let Some(at) = next {
            let chunk = from.extract(&extract(TxClock(10 * plan.len() as u64)), &at, 1 << 20).unwrap();
            prop_assert!(raw_entries(&chunk.bytes).unwrap().iter().all(|entry| entry.record().is_some()));
            next = chunk.next;
        }
    }

    #[test]
    fn what_is_written_meanwhile_may_arrive_before_the_rows_that_it_belongs_to(
        plan in plan(80), had in 0usize..40, missed in 0usize..10, bytes_max in 1usize..600, pace in 0usize..4,
        ahead in prop::collection::vec(0usize..4, 1..20),
    ) {
        let (from, to) = (in_memory(), in_memory());
        let had = had.min(plan.len());
        let begun = (had + missed).min(plan.len());
        let write = |index: usize| apply(&from, index as u64 + 1, &[(index, plan[index].clone())]).unwrap();
        let extract = |since| Extract { slice: Slice::ALL, of: Slice::ALL, since };
        (0..had).for_each(write);
        let mut position = carry(&from, &to, &extract(TxClock::ZERO), bytes_max, 1, || ());
        // The second pass copies the writes made since the first pass, while more writes occur.
        // Some of the concurrent changes reach the destination before the extract has read their
        // rows.
        (had..begun).for_each(write);
        let (mut written, mut told) = (begun, begun);
        let tell = |indexes: Range<usize>, position: &mut u64| {
            for index in indexes {
                apply(&to, *position, &[(index, plan[index].clone())]).unwrap();
                *position += 1;
            }
        };
        let mut next = Some(ExtractPosition::default());
        for turn in 0.. {
            let Some(at) = next else { break };
            let more = (written + pace).min(plan.len());
            (written..more).for_each(write);
            written = more;
            let chunk = from.extract(&extract(TxClock(10 * had as u64)), &at, bytes_max).unwrap();
            let mut changes = Changes::at(position, Bytes::from(position.to_string()));
            changes.raw = raw_entries(&chunk.bytes).unwrap();
            to.apply(changes).unwrap();
            position += 1;
            next = chunk.next;
            let upto = (told + ahead[turn % ahead.len()]).min(written);
            tell(told..upto, &mut position);
            told = upto;
        }
        tell(told..written, &mut position);
        prop_assert_eq!(to.digest().unwrap(), from.digest().unwrap());
    }
}

/// Writes a transaction record to the store.
fn record(rows: &Rows, position: u64, id: &TxId, outcome: StoredOutcome) {
    let mut changes = Changes::at(position, Bytes::new());
    changes.records = vec![(id, TxRecord { outcome, fingerprint: 7, decided_at: TxClock(position) })];
    rows.apply(changes).unwrap();
}

#[test]
fn records_go_with_their_anchor_or_with_every_slice_where_that_is_elsewhere() {
    let rows = in_memory();
    // The store belongs to one of two cohorts, and half of it is exported.
    let (of, slice) = (slice(0, 2), slice(2, 4));
    let (mut ids, mut wanted) = (Vec::new(), Vec::new());
    for number in 0..40u32 {
        let id = TxId::from_be_bytes(&number.to_be_bytes());
        let given_up = number % 8 == 0;
        let outcome = match given_up {
            true => StoredOutcome::GivenUp { attempt: 3 },
            false => StoredOutcome::Committed(TxClock(number.into())),
        };
        record(&rows, u64::from(number) + 1, &id, outcome);
        if given_up || slice.has(id.anchor()) || !of.has(id.anchor()) {
            wanted.push(id.clone());
        }
        ids.push(id);
    }
    let to = in_memory();
    carry(&rows, &to, &Extract { slice, of, since: TxClock::ZERO }, 100, 1, || ());
    let found: Vec<TxId> = ids.into_iter().filter(|id| to.tx(id).unwrap().is_some()).collect();
    assert_eq!(found, wanted);
    assert!((11..40).contains(&found.len()));
}

#[test]
fn an_end_takes_the_place_of_attempts_that_came_to_nothing_and_never_the_other_way_round() {
    let id = tx_id(1);
    let given_up = |attempt| StoredOutcome::GivenUp { attempt };
    let committed = StoredOutcome::Committed(TxClock(9));
    for (here, comes, stays) in [
        (given_up(2), given_up(1), given_up(2)),
        (given_up(2), given_up(3), given_up(3)),
        (given_up(2), committed, committed),
        (committed, given_up(7), committed),
        (committed, StoredOutcome::Aborted, committed),
    ] {
        let (from, to) = (in_memory(), in_memory());
        record(&to, 1, &id, here);
        record(&from, 1, &id, comes);
        carry(&from, &to, &Extract { slice: Slice::ALL, of: Slice::ALL, since: TxClock::ZERO }, 99, 2, || ());
        assert_eq!(to.tx(&id).unwrap().map(|it| it.outcome), Some(stays));
    }
}

#[test]
fn what_the_horizons_have_passed_stays_behind() {
    let from = in_memory();
    for index in 0..3 {
        apply(&from, index as u64 + 1, &[(index, vec![((1, 3), Some(index as u8))])]).unwrap();
    }
    let mut changes = Changes::at(4, Bytes::new());
    changes.horizons = vec![(None, TxClock(25))];
    from.apply(changes).unwrap();
    let to = in_memory();
    carry(&from, &to, &Extract { slice: Slice::ALL, of: Slice::ALL, since: TxClock::ZERO }, 1, 1, || ());
    let at = |at| to.read(TABLES[1], KEYS[3], TxClock(at)).unwrap().map(|version| version.time);
    assert_eq!((at(30), at(20), at(15)), (Some(TxClock(30)), Some(TxClock(20)), None));
}

#[test]
fn the_share_is_found_again_after_a_restart_and_counts_for_the_digest() {
    let engine = Arc::new(MemEngine::new());
    let rows = Rows::open(engine.clone()).unwrap();
    assert_eq!(rows.meta().ownership, None);
    let before = rows.digest().unwrap();
    let mut changes = Changes::at(1, Bytes::new());
    changes.ownership = Some(Bytes::from_static(b"half of them"));
    rows.apply(changes).unwrap();
    rows.apply(Changes::at(2, Bytes::new())).unwrap();
    assert_ne!(rows.digest().unwrap(), before);
    for rows in [&rows, &Rows::open(engine).unwrap()] {
        assert_eq!(rows.meta().ownership.as_deref(), Some(&b"half of them"[..]));
    }
}

#[test]
fn damage_anywhere_in_an_extract_is_found_and_no_part_of_a_snapshot_is_taken_for_one() {
    let from = in_memory();
    apply(&from, 1, &[(0, vec![((1, 3), Some(1)), ((0, 2), None)])]).unwrap();
    let extract = Extract { slice: Slice::ALL, of: Slice::ALL, since: TxClock::ZERO };
    let bytes = from.extract(&extract, &ExtractPosition::default(), 1000).unwrap().bytes;
    assert_eq!(raw_entries(&bytes).unwrap().len(), 2);
    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1 << (at % 8);
        let found = raw_entries(&flipped.into());
        assert_matches!(found, Err(ChunkError::Damaged { .. }), "byte {at}: {found:?}");
        assert!(raw_entries(&bytes.slice(..at)).is_err(), "cut at {at}");
    }
    let export = from.export().unwrap();
    let mut next = Some(ExportPosition::default());
    let mut last = Bytes::new();
    while let Some(at) = next {
        let chunk = export.chunk(&at, 1000).unwrap();
        (last, next) = (chunk.bytes, chunk.next);
    }
    let refused = raw_entries(&last).unwrap_err().to_string();
    assert_eq!(refused, "it is damaged at byte 14: an extract cannot contain entries from meta");
    assert_eq!(ExtractPosition::decode(&[3]), None);
}
