//! The NATS JetStream key-value benchmark target, accessed with the official NATS client.
//!
//! That client reads from any replica, so its reads may be stale, whereas reads from Skein and etcd
//! are linearizable.

use async_nats::jetstream::kv::{Config, Store, UpdateErrorKind};
use async_nats::jetstream::stream::StorageType;
use async_nats::{ConnectOptions, jetstream};
use futures_util::future::try_join_all;
use skein_bench::request::Key;
use skein_bench::shared::{Shared, unreachable};
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};
use std::error::Error;

const BUCKET: &str = "skein-bench";
/// The number of puts that a client pipelines during the initial load.
const FILL_ROWS: u64 = 100;

/// The servers of one NATS cluster.
#[derive(Clone)]
pub struct NatsTarget {
    servers: Shared<Store>,
}

impl NatsTarget {
    /// The supported workloads. The client offers no multi-key transactions, and keys are
    /// unordered.
    pub const ASKED: &[Workload] = &[
        Workload::Put,
        Workload::Get,
        Workload::Mixed,
        Workload::Hot,
        Workload::Cond,
        Workload::YcsbA,
        Workload::YcsbB,
        Workload::YcsbC,
        Workload::YcsbD,
        Workload::YcsbF,
    ];

    /// Creates the bucket with a replica on each server in `urls`. Uses at most `connections`
    /// connections per thread.
    pub async fn open(urls: &[String], connections: u64) -> Result<Self, BenchError> {
        let first = urls.first().map_or("", String::as_str);
        make_bucket(first, urls.len()).await.map_err(|error| unreachable(first, error))?;
        Ok(NatsTarget { servers: Shared::new(urls, connections) })
    }
}

async fn make_bucket(url: &str, num_replicas: usize) -> Result<(), Box<dyn Error + Send + Sync>> {
    let context = jetstream::new(ConnectOptions::new().connect(url).await?);
    let config = Config {
        bucket: BUCKET.to_owned(),
        history: 1,
        storage: StorageType::File,
        num_replicas,
        ..Config::default()
    };
    context.create_or_update_key_value(config).await?;
    Ok(())
}

async fn connect(url: String) -> Result<Store, Box<dyn Error + Send + Sync>> {
    Ok(jetstream::new(ConnectOptions::new().connect(url).await?).get_key_value(BUCKET).await?)
}

impl Target for NatsTarget {
    type Client = NatsClient;

    async fn connect(&self, number: u64) -> Result<NatsClient, BenchError> {
        Ok(NatsClient { store: self.servers.get(number, connect).await?, number, own_revision: None })
    }

    fn fill_rows_max(&self, _value_bytes: usize) -> u64 {
        FILL_ROWS
    }
}

/// A benchmark client, which shares its connection with other clients.
pub struct NatsClient {
    store: Store,
    number: u64,
    /// Revision of the last update of this client's own key, if that is known.
    own_revision: Option<u64>,
}

fn spell(key: Key) -> String {
    String::from_utf8_lossy(&key.spell()).into_owned()
}

fn next(values: &mut Values) -> bytes::Bytes {
    bytes::Bytes::copy_from_slice(values.next_value())
}

impl Client for NatsClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        let unacknowledged = |_| Failure::Named("not acknowledged");
        match op {
            Op::Put { key } => {
                self.store.put(spell(Key::Spread(key)), next(values)).await.map_err(unacknowledged)?;
            }
            Op::Fill { first, count } => {
                let puts: Vec<_> =
                    (first..first + count).map(|key| (spell(Key::Spread(key)), next(values))).collect();
                let puts = puts.into_iter().map(|(key, value)| self.store.put(key, value));
                try_join_all(puts).await.map_err(unacknowledged)?;
            }
            Op::Get { key } => {
                let found = self.store.get(spell(Key::Spread(key))).await;
                let value =
                    found.map_err(|_| Failure::Named("not read"))?.ok_or(Failure::Named("no such key"))?;
                if value.len() != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                return Ok(Done { rows: 0, bytes: value.len() as u64 });
            }
            Op::Conditional => {
                let key = spell(Key::Own(self.number));
                // Clear the revision: if the outcome is unknown, the next update must be
                // unconditional.
                let revision = match self.own_revision.take() {
                    Some(revision) => {
                        self.store.update(key, next(values), revision).await.map_err(|error| {
                            Failure::Named(match error.kind() {
                                UpdateErrorKind::WrongLastRevision => "condition failed",
                                _ => "not acknowledged",
                            })
                        })?
                    }
                    None => self.store.put(key, next(values)).await.map_err(unacknowledged)?,
                };
                self.own_revision = Some(revision);
            }
            Op::Pair { .. } | Op::Range { .. } | Op::Scan => return Err(Failure::Named("not asked of NATS")),
        }
        Ok(Done::default())
    }
}
