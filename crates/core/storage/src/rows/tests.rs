//! Compares the row store with a simple reference model that keeps every version in ordered maps.

mod blobs;
mod crash;
mod erasure;
mod extract;
mod gaps;
mod history;
mod origins;
mod retention;
mod scans;
mod table_events;
mod transfer;
mod undecided;

use super::*;
use crate::engine::{EngineOptions, LsmEngine, MemEngine};
use proptest::prelude::*;
use skein_model::access::UserNumber;
use skein_model::{ContentType, KeyRange, Order, Pick, RangeAction, RangeOp, Slice, Window};
use std::collections::BTreeMap;
use std::path::Path;

/// Keys that are prefixes of each other or contain bytes that need escaping.
const KEYS: [&[u8]; 7] = [b"", b"\0", b"\0\xFF", b"a", b"a\0", b"a\0b", b"\xFF\xFF"];
const TABLES: [TableId; 3] = [TableId(0), TableId(7), TableId(u64::MAX)];

/// A row and the number from which its new value is generated. `None` deletes the row.
type PlannedWrite = ((usize, usize), Option<u8>);

/// Transactions that commit at the timestamps 10, 20, 30…
fn plan(transactions: usize) -> impl Strategy<Value = Vec<Vec<PlannedWrite>>> {
    let row = (0..TABLES.len(), 0..KEYS.len());
    let write = (row, prop::option::weighted(0.75, any::<u8>()));
    prop::collection::vec(prop::collection::vec(write, 1..4), 1..transactions)
}

fn time_of(index: usize) -> TxClock {
    TxClock(10 * (index as u64 + 1))
}

fn value(number: u8) -> Value {
    // Large enough for a blob file, and for scans to defer it.
    static LARGE: [u8; 300 << 10] = [7; 300 << 10];
    match number % 4 {
        0 if 192 <= number => Value {
            content_type: ContentType::Other("a/b".into()),
            bytes: Bytes::from_static(&LARGE[usize::from(number)..]),
        },
        0 => Value {
            content_type: ContentType::Other("text/plain".into()),
            bytes: Bytes::from(vec![number; 300]),
        },
        _ => Value { content_type: ContentType::Json, bytes: Bytes::from(number.to_string()) },
    }
}

/// The metadata of the versions at a timestamp. Half of the versions have an author.
fn info(time: TxClock) -> VersionInfo {
    let author = (time.0 / 10).is_multiple_of(2).then_some(UserNumber((time.0 % 1_000_000) as u32 * 1000));
    VersionInfo { author, ttl: None, origin: None }
}

fn tx_id(index: usize) -> TxId {
    TxId::from_be_bytes(&(index as u64).to_be_bytes())
}

/// Applies planned transactions, given with their numbers, as one batch.
fn apply(rows: &Rows, position: u64, transactions: &[(usize, Vec<PlannedWrite>)]) -> Result<(), RowsError> {
    let values: Vec<Value> = (0..=255).map(value).collect();
    let ids: Vec<TxId> = transactions.iter().map(|(index, _)| tx_id(*index)).collect();
    let mut changes = Changes::at(position, Bytes::from(position.to_string()));
    for ((index, writes), id) in transactions.iter().zip(&ids) {
        let unique: BTreeMap<_, _> = writes.iter().copied().collect();
        let writes = unique.into_iter().map(|((table, key), number)| Write {
            table: TABLES[table],
            key: KEYS[key],
            value: number.map(|number| &values[usize::from(number)]),
            info: info(time_of(*index)),
        });
        changes.commits.push(Commit { id, time: time_of(*index), fingerprint: 1, writes: writes.collect() });
    }
    rows.apply(changes)
}

/// Applies versions with one timestamp, which is also the position.
fn put_all(rows: &Rows, time: u64, writes: &[(TableId, Bytes, Option<Value>)]) {
    let mut changes = Changes::at(time, Bytes::new());
    changes.versions.extend(writes.iter().map(|(table, key, value)| {
        (TxClock(time), Write { table: *table, key, value: value.as_ref(), info: VersionInfo::default() })
    }));
    rows.apply(changes).unwrap();
}

/// The write that commits a range operation.
fn range_write(table: TableId, keys: &KeyRange, action: RangeAction) -> (TableId, Bytes, Option<Value>) {
    (skein_model::system_tables::RANGES, RangeOp::new(table, keys.clone(), action).key(), None)
}

fn reclaim(rows: &Rows) {
    rows.reclaim(&Rows::RECLAIMED).unwrap();
}

/// The versions of one row.
type History = BTreeMap<TxClock, Option<Value>>;

/// Every version of every row.
#[derive(Default, Clone, Debug)]
struct Model {
    versions: BTreeMap<(TableId, &'static [u8]), History>,
    horizons: Horizons,
}

impl Model {
    fn apply(&mut self, index: usize, writes: &[PlannedWrite]) {
        let unique: BTreeMap<_, _> = writes.iter().copied().collect();
        for ((table, key), number) in unique {
            let row = self.versions.entry((TABLES[table], KEYS[key])).or_default();
            row.insert(time_of(index), number.map(value));
        }
    }

    fn of(plan: &[Vec<PlannedWrite>]) -> Model {
        let mut model = Model::default();
        for (index, writes) in plan.iter().enumerate() {
            model.apply(index, writes);
        }
        model
    }

    /// Advances a horizon. Removes every version that was superseded, and every tombstone that was
    /// written, at or before the new horizon.
    fn raise(&mut self, table: Option<TableId>, to: TxClock) {
        self.horizons.raise(table, to);
        for ((table, _), versions) in &mut self.versions {
            let horizon = self.horizons.of(*table);
            let times: Vec<TxClock> = versions.keys().copied().collect();
            for pair in times.windows(2) {
                if pair[1] <= horizon {
                    versions.remove(&pair[0]);
                }
            }
            versions.retain(|time, value| value.is_some() || horizon < *time);
        }
    }

    fn read(&self, table: TableId, key: &'static [u8], at: TxClock) -> Option<Version> {
        let (time, value) = self.versions.get(&(table, key))?.range(..=at).next_back()?;
        Some(Version { time: *time, value: value.clone(), info: info(*time) })
    }

    fn scan(&self, spec: &ScanSpec, from: &ScanPosition) -> Vec<ScanRow> {
        let Window { pick, since, until } = spec.window;
        let mut found = Vec::new();
        for ((table, key), versions) in &self.versions {
            let wanted = *table == spec.table
                && from.key[..] <= **key
                && spec.end.as_ref().is_none_or(|end| **key < end[..])
                && spec.slice.contains(*table, key);
            if !wanted {
                continue;
            }
            let at = if **key == from.key[..] { until.min(from.time) } else { until };
            let row = |time: TxClock, value: &Option<Value>| ScanRow {
                key: Bytes::from_static(key),
                time,
                value: value.clone(),
                info: info(time),
            };
            for (n, (time, value)) in versions.range(..=at).rev().enumerate() {
                let selected = match pick {
                    Pick::Latest => n == 0 && since < *time && value.is_some(),
                    Pick::Between => since < *time,
                    Pick::Through => true,
                    Pick::Copied | Pick::Incremental | Pick::Stored => unreachable!("not among the picks"),
                };
                if selected {
                    found.push(row(*time, value));
                }
                if pick == Pick::Through && *time <= since {
                    break;
                }
            }
        }
        found
    }
}

/// Collects a whole scan in chunks of at most this many rows and bytes.
fn scan(
    rows: &Rows,
    spec: &ScanSpec,
    from: &ScanPosition,
    budget: ChunkBudget,
) -> Result<Vec<ScanRow>, RowsError> {
    let mut found = Vec::new();
    let mut next = Some(from.clone());
    for _ in 0..10_000 {
        let Some(position) = next else { return Ok(found) };
        let before = found.len();
        next = rows.scan_chunk(spec, &position, budget, &mut |row| found.push(row))?;
        assert!(found.len() - before <= budget.rows.max(1), "a chunk of at most {} rows", budget.rows);
        assert_ne!(next.as_ref(), Some(&position), "a chunk makes progress");
    }
    panic!("the scan does not end");
}

const ALL_AT_ONCE: ChunkBudget = ChunkBudget { rows: usize::MAX, bytes: usize::MAX };
const ONE_BY_ONE: ChunkBudget = ChunkBudget { rows: 1, bytes: usize::MAX };
const PICKS: [Pick; 3] = [Pick::Latest, Pick::Between, Pick::Through];

/// Compares every read at every readable timestamp.
fn assert_same(rows: &Rows, model: &Model, until: TxClock) {
    for table in TABLES {
        let oldest = model.horizons.of(table).0 / 5;
        for at in (oldest..=until.0 / 5 + 1).map(|fives| TxClock(5 * fives).max(model.horizons.of(table))) {
            for key in KEYS {
                assert_eq!(
                    rows.read(table, key, at).unwrap(),
                    model.read(table, key, at),
                    "{table} {key:?} at {at}"
                );
            }
        }
        for key in KEYS {
            let newest = model.read(table, key, TxClock::MAX);
            let found = rows.latest(table, key).unwrap();
            match newest {
                Some(version) => {
                    assert_eq!(
                        found,
                        Latest { time: version.time, live: version.value.is_some(), ttl: None, origin: None }
                    )
                }
                // The store may still hold a tombstone that the model has garbage-collected.
                None => assert!(!found.live && found.time <= model.horizons.of(table)),
            }
        }
        let horizon = model.horizons.of(table);
        for pick in PICKS {
            for (since, until) in [(0, u64::MAX), (0, until.0 / 2), (until.0 / 3, until.0)] {
                let (since, until) = (TxClock(since), TxClock(until).max(horizon));
                let spec = ScanSpec {
                    table,
                    window: Window { pick, since, until },
                    slice: Slice::ALL,
                    end: None,
                    order: Order::Ascending,
                    keys_only: false,
                };
                let expected = model.scan(&spec, &ScanPosition::START);
                assert_eq!(
                    scan(rows, &spec, &ScanPosition::START, ALL_AT_ONCE).unwrap(),
                    expected,
                    "{spec:?}"
                );
                assert_eq!(
                    rows.count_chunk(&spec, &ScanPosition::START).unwrap(),
                    (expected.len() as u64, None)
                );
                if pick == Pick::Latest {
                    let spec = ScanSpec { order: Order::Descending, ..spec };
                    let found = scan(rows, &spec, &ScanPosition::START, ONE_BY_ONE).unwrap();
                    assert!(found.iter().rev().eq(&expected), "{spec:?}: {found:?}");
                }
            }
        }
    }
}

fn in_memory() -> Rows {
    Rows::open(Arc::new(MemEngine::new())).unwrap()
}

fn on_disk(dir: &Path) -> Rows {
    Rows::open(Arc::new(disk_engine(dir))).unwrap()
}

/// An engine that compacts only on request, so that tests are repeatable.
fn disk_engine(dir: &Path) -> LsmEngine {
    let options = EngineOptions { compaction_threads: 0, cache_bytes: 1 << 20, ..EngineOptions::default() };
    LsmEngine::open(dir, options).unwrap()
}

fn few_cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}
