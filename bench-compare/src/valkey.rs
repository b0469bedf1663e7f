//! The Valkey benchmark target, accessed with the Rust Redis client. Valkey runs no consensus
//! protocol, so its results serve as an upper bound on performance.

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisError};
use skein_bench::request::Key;
use skein_bench::shared::Shared;
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};

/// Maximum rows and bytes per MSET during the initial load. An MSET blocks all other clients.
const FILL_ROWS_MAX: u64 = 1000;
const FILL_BYTES_MAX: u64 = 1 << 20;

/// One Valkey server.
#[derive(Clone)]
pub struct ValkeyTarget {
    server: Shared<MultiplexedConnection>,
}

impl ValkeyTarget {
    /// The supported workloads. Scans are excluded, because Valkey's keys are unordered.
    pub const ASKED: &[Workload] = &[
        Workload::Put,
        Workload::Get,
        Workload::Mixed,
        Workload::Batch2,
        Workload::Hot,
        Workload::Cond,
        Workload::YcsbA,
        Workload::YcsbB,
        Workload::YcsbC,
        Workload::YcsbD,
        Workload::YcsbF,
    ];

    /// Targets the server at the first of `urls` (`redis://HOST:PORT`), with at most `connections`
    /// connections per thread.
    pub fn new(urls: &[String], connections: u64) -> Self {
        ValkeyTarget { server: Shared::new(urls.get(..1).unwrap_or_default(), connections) }
    }
}

async fn connect(url: String) -> Result<MultiplexedConnection, RedisError> {
    // Disable the client's timeout, because the load generator applies its own.
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    redis::Client::open(url)?.get_multiplexed_async_connection_with_config(&config).await
}

impl Target for ValkeyTarget {
    type Client = ValkeyClient;

    async fn connect(&self, number: u64) -> Result<ValkeyClient, BenchError> {
        let connection = self.server.get(number, connect).await?;
        Ok(ValkeyClient { connection, own_key: Key::Own(number).spell(), own_value: None })
    }

    fn fill_rows_max(&self, value_bytes: usize) -> u64 {
        (FILL_BYTES_MAX / (value_bytes as u64).max(1)).clamp(1, FILL_ROWS_MAX)
    }
}

/// A benchmark client, which shares its connection with other clients.
pub struct ValkeyClient {
    connection: MultiplexedConnection,
    own_key: Vec<u8>,
    /// The last value that this client wrote to its own key, if known.
    own_value: Option<Vec<u8>>,
}

impl ValkeyClient {
    async fn ask<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        command.query_async(&mut self.connection).await.map_err(|_| Failure::Named("refused or lost"))
    }

    /// Writes several keys atomically.
    async fn put_all(&mut self, rows: impl Iterator<Item = u64>, values: &mut Values) -> Outcome {
        let mut command = redis::cmd("MSET");
        for row in rows {
            command.arg(Key::Spread(row).spell()).arg(values.next_value());
        }
        self.ask::<()>(&command).await?;
        Ok(Done::default())
    }
}

impl Client for ValkeyClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Put { key } => {
                let put = redis::cmd("SET").arg(Key::Spread(key).spell()).arg(values.next_value()).take();
                self.ask::<()>(&put).await?;
                Ok(Done::default())
            }
            Op::Get { key } => {
                let get = redis::cmd("GET").arg(Key::Spread(key).spell()).take();
                let value = self.ask::<Option<Vec<u8>>>(&get).await?.ok_or(Failure::Named("no such key"))?;
                if value.len() != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                Ok(Done { rows: 0, bytes: value.len() as u64 })
            }
            Op::Pair { keys } => self.put_all(keys.into_iter(), values).await,
            Op::Fill { first, count } => self.put_all(first..first + count, values).await,
            Op::Conditional => {
                let value = values.next_value().to_vec();
                let mut put = redis::cmd("SET");
                put.arg(&self.own_key).arg(&value);
                // Clear the value: if the outcome is unknown, the next update must be
                // unconditional.
                if let Some(last) = self.own_value.take() {
                    put.arg("IFEQ").arg(last);
                }
                if self.ask::<Option<String>>(&put).await?.is_none() {
                    return Err(Failure::Named("condition failed"));
                }
                self.own_value = Some(value);
                Ok(Done::default())
            }
            Op::Range { .. } | Op::Scan => Err(Failure::Named("not asked of Valkey")),
        }
    }
}
