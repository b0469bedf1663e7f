//! The demo's data set and load generator: simulated visitors look up airports, and count their
//! visits.

use super::actions::admin;
use super::patiently;
use super::processes::Processes;
use bytes::Bytes;
use futures_util::FutureExt;
use skein_cli::tables;
use skein_client::{Batch, Client, Config, Error, Table};
use skein_model::{ContentType, TxClock, Value};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

/// See `data/README.md` for source and licence. Each line begins with the key.
const AIRPORTS: &str = include_str!("../../../../data/airports.jsonl");
/// Hot rows. These airports receive half of all requests, with a bias towards the start of the
/// list.
const HUBS: [&str; 6] = ["ATL", "DXB", "HND", "LHR", "GRU", "OSL"];
/// The maximum number of requests in flight.
const WAITING_MAX: usize = 256;
/// The interval between request bursts.
const TICK: Duration = Duration::from_millis(10);

/// The key and the value of each airport.
fn airports() -> Vec<(&'static str, &'static str)> {
    AIRPORTS.lines().filter_map(|line| Some((line.split('"').nth(3)?, line))).collect()
}

/// The load generator and its statistics.
pub(super) struct Visitors {
    client: Client,
    airports: Table,
    visits: Table,
    rate: u32,
    /// The cell's timestamp when the load started.
    began: TxClock,
    done: AtomicU64,
    failed: AtomicU64,
}

impl Visitors {
    /// Creates the tables, imports the airports, and starts the load.
    pub(super) async fn start(processes: &Processes, rate: u32) -> Result<Arc<Visitors>, String> {
        for name in ["airports", "visits"] {
            patiently(|| async {
                tables::ensure(&mut admin(processes)?, name, None, Duration::ZERO)
                    .await
                    .map_err(|e| e.to_string())
            })
            .await?;
        }
        let contacts = processes.list().into_iter().map(|peer| peer.addrs.rows.to_string());
        let client = Client::connect(Config::new(contacts)).await.map_err(|e| e.to_string())?;
        let (airports, visits) = (Table::named("airports"), Table::named("visits"));
        patiently(|| async { import(&client, &airports).await.map_err(|e| e.to_string()) }).await?;
        let (began, done, failed) = (client.seen(), AtomicU64::new(0), AtomicU64::new(0));
        let visitors = Arc::new(Visitors { client, airports, visits, rate, began, done, failed });
        if rate != 0 {
            tokio::spawn(visitors.clone().run().boxed());
        }
        Ok(visitors)
    }

    /// The `load` field of `GET /demo`.
    pub(super) fn describe(&self) -> serde_json::Value {
        let [done, failed] = [&self.done, &self.failed].map(|count| count.load(Ordering::Relaxed));
        serde_json::json!({ "rate": self.rate, "done": done, "failed": failed })
    }

    /// Sends requests at the configured rate, with three reads per write.
    async fn run(self: Arc<Visitors>) {
        let airports = airports();
        let waiting = Arc::new(Semaphore::new(WAITING_MAX));
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (mut owed, mut last) = (0.0, Instant::now());
        loop {
            tick.tick().await;
            // Do not catch up on requests missed during a stall.
            let passed = std::mem::replace(&mut last, Instant::now()).elapsed().min(10 * TICK);
            owed += passed.as_secs_f64() * f64::from(self.rate);
            while 1.0 <= owed {
                owed -= 1.0;
                let Ok(permit) = waiting.clone().try_acquire_owned() else { continue };
                let random = getrandom::u32().unwrap_or_default() as usize;
                let (is_write, is_hub, rest) = (random & 3 == 0, random & 4 == 0, random >> 3);
                let key = match is_hub {
                    true => HUBS[rest.trailing_zeros() as usize % HUBS.len()],
                    false => airports[rest % airports.len()].0,
                };
                let this = self.clone();
                tokio::spawn(
                    async move {
                        let is_done = match is_write {
                            true => this.client.add(&this.visits, key, 1).await.is_ok(),
                            false => this.client.get(&this.airports, key).await.is_ok(),
                        };
                        (if is_done { &this.done } else { &this.failed }).fetch_add(1, Ordering::Relaxed);
                        drop(permit);
                    }
                    .boxed(),
                );
            }
        }
    }

    /// Formats a table of hub visit counts at several timestamps up to the present.
    pub(super) async fn look_back(&self) -> Result<String, String> {
        let client = self.client.within(Duration::from_secs(3));
        let cannot = |error: Error| format!("cannot read the `visits` table: {error}");
        let now = client.get(&self.visits, HUBS[0]).await.map_err(cannot)?.read_time;
        let span = (now.0.saturating_sub(self.began.0) / 1_000_000).clamp(3, 60);
        let mut text = format!("{:<10}{}", "visits", HUBS.map(|hub| format!("{hub:>7}")).concat());
        let mut command = String::new();
        for seconds in [span, span * 2 / 3, span / 3, 0] {
            let time = TxClock(now.0.saturating_sub(seconds * 1_000_000));
            let when = if seconds == 0 { "now".to_owned() } else { format!("{seconds} s ago") };
            // Writing to a String cannot fail.
            let _ = write!(text, "\n{when:<10}");
            for hub in HUBS {
                let row = client.get_at(&self.visits, hub, time).await.and_then(|row| row.json::<i64>());
                let _ = write!(text, "{:>7}", row.map_err(cannot)?.unwrap_or_default());
            }
            if seconds == span / 3 {
                command = format!("skein get visits {} --at {time}", HUBS[0]);
            }
        }
        Ok(format!("{text}\nnothing was written; any read can specify a past timestamp: {command}"))
    }
}

/// Imports the airports, unless an earlier demo has already done so. The last airport serves as the
/// completion marker.
async fn import(client: &Client, table: &Table) -> Result<(), Error> {
    let airports = airports();
    let Some((last, others)) = airports.split_last() else { return Ok(()) };
    if client.get(table, last.0).await?.time != TxClock::ZERO {
        return Ok(());
    }
    let json = |line: &'static str| Value { content_type: ContentType::Json, bytes: Bytes::from(line) };
    let mut batches = JoinSet::new();
    // Use large batches, because each batch costs a round of syncs in every cohort.
    for rows in others.chunks(2000) {
        let batch = rows.iter().fold(Batch::new(), |batch, (key, line)| batch.put(table, key, json(line)));
        let client = client.clone();
        batches.spawn(async move { client.commit(&batch).await }.boxed());
    }
    for written in batches.join_all().await {
        written?;
    }
    client.put(table, last.0, json(last.1)).await.map(drop)
}
