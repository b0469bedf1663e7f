//! Tests log replay after a crash at every possible point.

use super::*;

#[derive(Debug, Clone)]
enum Step {
    Commit(Vec<PlannedWrite>),
    /// Advances the given table's horizon, or the default horizon, to the timestamp of the
    /// second-to-last commit.
    Raise(Option<usize>),
    Checkpoint,
    Compact(Keyspace),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let row = (0..TABLES.len(), 0..KEYS.len());
    let write = (row, prop::option::weighted(0.7, any::<u8>()));
    let keyspace = prop_oneof![Just(Keyspace::Past), Just(Keyspace::Head)];
    let step = prop_oneof![
        6 => prop::collection::vec(write, 1..4).prop_map(Step::Commit),
        1 => prop::option::of(0..TABLES.len()).prop_map(Step::Raise),
        1 => Just(Step::Checkpoint),
        1 => keyspace.prop_map(Step::Compact),
    ];
    prop::collection::vec(step, 1..30)
}

/// Replays the log: applies each step at its position, unless the store already has it.
fn replay(rows: &Rows, model: &mut Model, steps: &[Step], has: u64) {
    for (n, step) in steps.iter().enumerate() {
        let position = n as u64 + 1;
        match step {
            Step::Commit(writes) => {
                if has < position {
                    apply(rows, position, &[(n, writes.clone())]).unwrap();
                }
                model.apply(n, writes);
            }
            Step::Raise(table) => {
                let table = table.map(|table| TABLES[table]);
                let to = TxClock((10 * n as u64).saturating_sub(15));
                let mut changes = Changes::at(position, Bytes::from(position.to_string()));
                changes.horizons.push((table, to));
                if has < position {
                    rows.apply(changes).unwrap();
                }
                model.raise(table, to);
            }
            // These steps are not logged, so they are not replayed.
            Step::Checkpoint | Step::Compact(_) => {}
        }
    }
}

/// Runs all steps, including those that are not in the log.
fn run(rows: &Rows, steps: &[Step]) {
    for (n, step) in steps.iter().enumerate() {
        let upto = &steps[..=n];
        match step {
            Step::Commit(_) | Step::Raise(_) => replay(rows, &mut Model::default(), upto, n as u64),
            Step::Checkpoint => {
                rows.checkpoint().unwrap();
            }
            Step::Compact(keyspace) => rows.engine().compact(*keyspace).unwrap(),
        }
    }
}

fn applied(rows: &Rows) -> u64 {
    let applied = rows.meta().applied.unwrap_or_else(|| Bytes::from_static(b"0"));
    std::str::from_utf8(&applied).unwrap().parse().unwrap()
}

proptest! {
    #![proptest_config(few_cases(96))]

    #[test]
    fn a_replay_after_a_crash_brings_everything_back(steps in steps(), flushed in 0..=4usize) {
        let engine = Arc::new(MemEngine::new());
        run(&Rows::open(engine.clone()).unwrap(), &steps);
        let rows = Rows::open(Arc::new(engine.crash_in_checkpoint(flushed))).unwrap();
        let mut model = Model::default();
        replay(&rows, &mut model, &steps, applied(&rows));
        assert_same(&rows, &model, time_of(steps.len()));
        reclaim(&rows);
        assert_same(&rows, &model, time_of(steps.len()));
    }
}

proptest! {
    #![proptest_config(few_cases(10))]

    #[test]
    fn a_replay_after_a_crash_on_disk_brings_everything_back(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        run(&on_disk(dir.path()), &steps);
        // Simulate a crash by dropping the store without a checkpoint, which loses all buffered
        // writes.
        let rows = on_disk(dir.path());
        let mut model = Model::default();
        replay(&rows, &mut model, &steps, applied(&rows));
        assert_same(&rows, &model, time_of(steps.len()));
        reclaim(&rows);
        assert_same(&rows, &model, time_of(steps.len()));
    }
}

#[test]
fn a_replay_in_larger_batches_leaves_no_end_of_a_superseded_value() {
    let write = |rows: &Rows, position: u64, times: &[u64]| {
        let (value, ttl) = (value(1), Some(skein_model::Ttl::fixed(1)));
        let info = VersionInfo { ttl, ..VersionInfo::default() };
        let mut changes = Changes::at(position, Bytes::new());
        let write = Write { table: TABLES[1], key: b"a", value: Some(&value), info };
        changes.versions.extend(times.iter().map(|time| (TxClock(*time), write)));
        rows.apply(changes).unwrap();
    };
    let engine = Arc::new(MemEngine::new());
    write(&Rows::open(engine.clone()).unwrap(), 1, &[10]);
    // Crash during a checkpoint, after `Tx` is flushed but before `Head` is flushed.
    let rows = Rows::open(Arc::new(engine.crash_in_checkpoint(2))).unwrap();
    write(&rows, 2, &[10, 20]);
    assert_eq!(rows.expired(None, TxClock::MAX, 10).unwrap().len(), 1);
}

#[test]
fn extensions_of_a_ttl_give_the_same_store_in_any_batches_and_after_any_crash() {
    // The timestamps of writes and TTL extensions. Each extension applies to the preceding write.
    const LOG: [(u64, bool); 6] =
        [(10, true), (20, false), (30, false), (40, true), (50, false), (60, false)];
    let apply = |rows: &Rows, entries: std::ops::Range<usize>| {
        let (value, info) =
            (value(1), VersionInfo { ttl: Some(skein_model::Ttl::sliding(1)), ..VersionInfo::default() });
        let mut changes = Changes::at(entries.end as u64, Bytes::new());
        for (time, is_write) in LOG[entries].iter().copied() {
            let (table, version, time) = (TABLES[1], TxClock(if time < 40 { 10 } else { 40 }), TxClock(time));
            match is_write {
                true => changes.versions.push((time, Write { table, key: b"a", value: Some(&value), info })),
                false => changes.extensions.push(TtlExtension { table, key: "a".into(), version, time }),
            }
        }
        rows.apply(changes).unwrap();
    };
    let expected = Rows::open(Arc::new(MemEngine::new())).unwrap();
    (0..LOG.len()).for_each(|at| apply(&expected, at..at + 1));
    let ends: Vec<_> =
        expected.expired(None, TxClock::MAX, 10).unwrap().iter().map(|row| row.end.0).collect();
    assert_eq!(ends, [1_500_060]);
    let past = expected.read(TABLES[1], b"a", TxClock(15)).unwrap().unwrap();
    assert_eq!((past.time, past.info.ends(past.time)), (TxClock(10), Some(TxClock(1_500_030))));
    for (crash_after, keyspaces, split) in
        (1..=6).flat_map(|a| (0..4).flat_map(move |b| (1..6).map(move |c| (a, b, c))))
    {
        let engine = Arc::new(MemEngine::new());
        apply(&Rows::open(engine.clone()).unwrap(), 0..crash_after);
        let rows = Rows::open(Arc::new(engine.crash_in_checkpoint(keyspaces))).unwrap();
        apply(&rows, 0..split);
        apply(&rows, split..LOG.len());
        assert_eq!(rows.digest().unwrap(), expected.digest().unwrap(), "{crash_after} {keyspaces} {split}");
    }
}
