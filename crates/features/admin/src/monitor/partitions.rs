//! `GET /admin/partitions`: the largest and the busiest partitions.
//!
//! The busiest come from the peers' samples. For the largest, a request starts a throttled scan of
//! the partitioned tables' keys, whose result serves later requests too. Nothing runs without a
//! request, which is why the lists are not part of the frequently polled status.

use super::estimate;
use super::keys::{KeyFilter, Sighting};
use super::stats::table_name;
use crate::relay::{self, PeerRequest};
use bytes::Bytes;
use serde_json::{Value, json};
use skein_api::load::{Load, SeenRow};
use skein_cell::{Cell, RequestError, ScanRequest, ScanWindow};
use skein_model::partition::partition_key;
use skein_model::{Pick, TableId, TxClock, locked, row_hash};
use skein_server::View;
use skein_server::http::problem::HttpResult;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of partitions in each list.
const LISTED: usize = 10;
/// How long a count runs before it pauses, which is also how long a request waits for it.
const BURST: Duration = Duration::from_millis(250);
/// The pause after a burst, as a multiple of its length. It limits counting to 5 % of the time.
const PAUSE_FACTOR: u32 = 19;
/// The time limit for starting a scan.
const START_WITHIN: Duration = Duration::from_secs(5);

/// The partitions with the most rows, in descending order.
#[derive(Clone, Default)]
struct Largest(Vec<(u64, TableId, Bytes)>);

impl Largest {
    fn add(&mut self, table: TableId, key: &[u8], rows: u64) {
        let position = self.0.partition_point(|(more, ..)| rows <= *more);
        if 0 < rows && position < LISTED {
            self.0.insert(position, (rows, table, Bytes::copy_from_slice(key)));
            self.0.truncate(LISTED);
        }
    }
}

/// This peer's latest count of the rows in each partition.
#[derive(Clone, Default)]
pub(crate) struct PartitionCensus(Arc<Mutex<CensusState>>);

#[derive(Default)]
struct CensusState {
    /// Whether a count, or the pause after it, is in progress.
    is_running: bool,
    /// The last complete result, and when that count began.
    counted: Option<(Largest, TxClock)>,
}

impl PartitionCensus {
    /// The latest result. Starts a new count if one is due, and waits briefly for it.
    async fn latest(&self, cell: Cell) -> Option<(Largest, TxClock)> {
        let was_running = std::mem::replace(&mut locked(&self.0).is_running, true);
        if !was_running {
            let (state, (done, finished)) = (self.0.clone(), tokio::sync::oneshot::channel::<()>());
            tokio::spawn(async move {
                let (time, mut burst) = (cell.now(), Instant::now());
                match count(&cell, &mut burst).await {
                    Ok(largest) => locked(&state).counted = Some((largest, time)),
                    Err(error) => tracing::debug!(%error, "cannot count the rows of the partitions"),
                }
                drop((cell, done));
                pause(&mut burst).await;
                locked(&state).is_running = false;
            });
            let _ = timeout(BURST, finished).await;
        }
        locked(&self.0).counted.clone()
    }
}

/// Ends the burst that began at `burst`, and begins the next one.
async fn pause(burst: &mut Instant) {
    sleep(PAUSE_FACTOR * burst.elapsed().min(4 * BURST)).await;
    *burst = Instant::now();
}

async fn count(cell: &Cell, burst: &mut Instant) -> Result<Largest, RequestError> {
    let (schema, mut largest) = (cell.schema(), Largest::default());
    for (_, table) in schema.tables().filter(|(_, table)| table.memory.is_none()).collect::<Vec<_>>() {
        let Some(separator) = table.id.separator() else { continue };
        let (mut partition, mut rows, mut next) = (Bytes::new(), 0, Some(Bytes::new()));
        // Each burst has its own scan, so that no snapshot is held during a pause. With an explicit
        // timestamp, a scan never pauses writes.
        while let Some(from) = next.take() {
            let window = ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until: Some(cell.now()) };
            let request = ScanRequest { window, ..ScanRequest::keys(table.id, from, None) };
            let mut scan = cell.scan(request, Instant::now() + START_WITHIN).await?;
            while next.is_none() {
                let found = scan.next(1000, 64 << 10).await?;
                let Some(last) = found.last() else { break };
                for row in &found {
                    let key = partition_key(separator, &row.key);
                    if partition != key {
                        largest.add(table.id, &partition, rows);
                        (partition, rows) = (row.key.slice_ref(key), 0);
                    }
                    rows += 1;
                }
                next = (BURST <= burst.elapsed()).then(|| [&last.key[..], &[0]].concat().into());
            }
            drop(scan);
            if BURST <= burst.elapsed() {
                pause(burst).await;
            }
        }
        largest.add(table.id, &partition, rows);
    }
    Ok(largest)
}

/// The partitions that this peer's clients have used most in the last window.
pub(crate) fn busiest_here(view: &View<'_>) -> Load {
    let mut rows = view.monitor().partitions.last().rows;
    rows.truncate(10 * LISTED);
    Load { rows, ..Load::default() }
}

/// Both lists, or `null` if no table is partitioned.
pub(crate) async fn describe(view: &View<'_>) -> HttpResult<Value> {
    let schema = view.schema();
    if !schema.tables().any(|(_, table)| table.id.separator().is_some()) {
        return Ok(Value::Null);
    }
    let census = view.shared::<PartitionCensus>()?.latest(view.cell()?);
    let (counted, loads) =
        tokio::join!(census, relay::ask_all::<Load>(view, &PeerRequest::BusiestPartitions));
    let mut load = Load::default();
    loads?.0.into_iter().for_each(|of_peer| load.merge(of_peer));
    let (largest, time) = counted.unzip();
    let sampled = Sighting::sampled(view);
    let in_count = time.map_or(sampled, Sighting::since);
    let keys = KeyFilter::load(view, Some(sampled.earliest.min(in_count.earliest))).await?;
    let named = |mut item: Value, partition: &SeenRow, seen: Sighting| {
        item["table"] = table_name(view, partition.table).into();
        keys.put_key(view, &mut item, partition, seen);
        item
    };
    let busiest = load.rows.iter().take(LISTED).map(|(cohort, partition, rates)| {
        named(
            json!({ "cohort": cohort, "reads": estimate(rates.reads), "writes": estimate(rates.writes) }),
            partition,
            sampled,
        )
    });
    let atlas = view.catalog().shown_atlas();
    let largest = largest.unwrap_or_default().0.into_iter().filter(|(_, table, _)| schema.has(*table));
    let largest = largest.map(|(rows, table, key)| {
        named(
            json!({ "cohort": atlas.cohort_for(row_hash(table, &key)), "rows": rows }),
            &SeenRow::new(table, &key),
            in_count,
        )
    });
    Ok(json!({
        "largest": Value::from_iter(largest),
        "countedAt": time.map(|time| time.0),
        "busiest": Value::from_iter(busiest),
    }))
}
