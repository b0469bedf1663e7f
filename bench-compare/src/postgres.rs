//! The PostgreSQL benchmark target. It uses a key-value table, and runs each operation as a
//! prepared statement in its own transaction.

use futures_util::TryStreamExt;
use skein_bench::request::Key;
use skein_bench::shared::{Shared, unreachable};
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};
use std::pin::pin;
use std::sync::Arc;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, NoTls, Statement};

/// Keys are compared bytewise, as in the other targets. `version` is an update counter for
/// conditional writes.
const TABLE: &str = "CREATE TABLE IF NOT EXISTS skein_bench \
    (key text COLLATE \"C\" PRIMARY KEY, value bytea NOT NULL, version bigint NOT NULL DEFAULT 0)";
const UPDATE: &str =
    "ON CONFLICT (key) DO UPDATE SET value = excluded.value, version = skein_bench.version + 1";
/// Maximum rows and bytes per statement during the initial load.
const FILL_ROWS_MAX: u64 = 1000;
const FILL_BYTES_MAX: u64 = 4 << 20;

/// One PostgreSQL server.
#[derive(Clone)]
pub struct PostgresTarget {
    url: Arc<str>,
    server: Shared<Arc<tokio_postgres::Client>>,
}

impl PostgresTarget {
    /// This target supports all workloads.
    pub const ASKED: &[Workload] = crate::etcd::EtcdTarget::ASKED;

    /// Creates the table on the server at the first of `urls`
    /// (`postgres://USER@HOST:PORT/DATABASE`). Each thread opens at most `connections`
    /// connections, and pipelines statements on them. A connection commits one statement at a time,
    /// so sharing it limits group commit.
    pub async fn open(urls: &[String], connections: u64) -> Result<Self, BenchError> {
        let url = urls.first().map_or("", String::as_str);
        let made = async { connect(url).await?.batch_execute(TABLE).await };
        made.await.map_err(|error| unreachable(url, error))?;
        Ok(PostgresTarget { url: url.into(), server: Shared::new(&[url.to_owned()], connections) })
    }
}

async fn connect(url: &str) -> Result<tokio_postgres::Client, Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    // The task ends when the client is dropped. Errors surface in the client's requests.
    tokio::spawn(async move { connection.await.ok() });
    Ok(client)
}

impl Target for PostgresTarget {
    type Client = PostgresClient;

    async fn connect(&self, number: u64) -> Result<PostgresClient, BenchError> {
        let open = |url: String| async move { connect(&url).await.map(Arc::new) };
        let client = self.server.get(number, open).await?;
        PostgresClient::prepare(client, number).await.map_err(|error| unreachable(&self.url, error))
    }

    fn fill_rows_max(&self, value_bytes: usize) -> u64 {
        (FILL_BYTES_MAX / (value_bytes as u64).max(1)).clamp(1, FILL_ROWS_MAX)
    }
}

/// A benchmark client with its prepared statements.
pub struct PostgresClient {
    client: Arc<tokio_postgres::Client>,
    number: u64,
    /// The version of this client's own row, if the row is known to exist.
    own_version: Option<i64>,
    get: Statement,
    put: Statement,
    put_all: Statement,
    put_if: Statement,
    range: Statement,
    scan: Statement,
}

impl PostgresClient {
    async fn prepare(client: Arc<tokio_postgres::Client>, number: u64) -> Result<Self, Error> {
        let put = format!("INSERT INTO skein_bench VALUES ($1, $2) {UPDATE} RETURNING version");
        // Write in key order, so that transactions on the same rows cannot deadlock.
        let put_all = format!(
            "INSERT INTO skein_bench SELECT * FROM unnest($1::text[], $2::bytea[]) AS rows (key, value) \
             ORDER BY key COLLATE \"C\" {UPDATE}"
        );
        let put_if =
            "UPDATE skein_bench SET value = $2, version = version + 1 WHERE key = $1 AND version = $3";
        let range = "SELECT key, value FROM skein_bench WHERE key >= $1 ORDER BY key LIMIT $2";
        let scan = "SELECT key, value FROM skein_bench WHERE key >= 'k' AND key < 'l' ORDER BY key";
        Ok(PostgresClient {
            number,
            own_version: None,
            get: client.prepare("SELECT value FROM skein_bench WHERE key = $1").await?,
            put: client.prepare(&put).await?,
            put_all: client.prepare(&put_all).await?,
            put_if: client.prepare(put_if).await?,
            range: client.prepare(range).await?,
            scan: client.prepare(scan).await?,
            client,
        })
    }

    /// Executes `statement` and returns the number of rows written.
    async fn write(&self, statement: &Statement, parameters: &[&(dyn ToSql + Sync)]) -> Result<u64, Failure> {
        self.client.execute(statement, parameters).await.map_err(failure)
    }

    async fn put_all(&self, rows: impl Iterator<Item = u64>, values: &mut Values) -> Outcome {
        let (keys, values): (Vec<_>, Vec<_>) =
            rows.map(|row| (spell(Key::Spread(row)), values.next_value().to_vec())).unzip();
        self.write(&self.put_all, &[&keys, &values]).await?;
        Ok(Done::default())
    }

    /// Streams the result of `statement`, counting its rows and bytes.
    async fn read(&self, statement: &Statement, parameters: &[&(dyn ToSql + Sync)]) -> Outcome {
        let rows = self.client.query_raw(statement, parameters.iter().copied()).await.map_err(failure)?;
        let mut rows = pin!(rows);
        let mut done = Done::default();
        while let Some(row) = rows.try_next().await.map_err(failure)? {
            done.rows += 1;
            done.bytes += (row.get::<_, &str>(0).len() + row.get::<_, &[u8]>(1).len()) as u64;
        }
        Ok(done)
    }
}

fn spell(key: Key) -> String {
    String::from_utf8_lossy(&key.spell()).into_owned()
}

fn failure(error: Error) -> Failure {
    Failure::Named(if error.as_db_error().is_some() { "refused" } else { "connection lost" })
}

impl Client for PostgresClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Put { key } => {
                self.write(&self.put, &[&spell(Key::Spread(key)), &values.next_value()]).await?;
                Ok(Done::default())
            }
            Op::Get { key } => {
                let found = self.client.query_opt(&self.get, &[&spell(Key::Spread(key))]).await;
                let row = found.map_err(failure)?.ok_or(Failure::Named("no such key"))?;
                let bytes = row.get::<_, &[u8]>(0).len();
                if bytes != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                Ok(Done { rows: 0, bytes: bytes as u64 })
            }
            Op::Pair { keys } => self.put_all(keys.into_iter(), values).await,
            Op::Fill { first, count } => self.put_all(first..first + count, values).await,
            Op::Conditional => {
                let (key, value) = (spell(Key::Own(self.number)), values.next_value());
                // Clear the version: if the outcome is unknown, the next update must be
                // unconditional.
                self.own_version = match self.own_version.take() {
                    Some(version) => {
                        if self.write(&self.put_if, &[&key, &value, &version]).await? == 0 {
                            return Err(Failure::Named("condition failed"));
                        }
                        Some(version + 1)
                    }
                    None => {
                        let put = self.client.query_one(&self.put, &[&key, &value]).await;
                        Some(put.map_err(failure)?.get(0))
                    }
                };
                Ok(Done::default())
            }
            Op::Range { first, count } => {
                let parameters: [&(dyn ToSql + Sync); 2] = [&spell(Key::Spread(first)), &(count as i64)];
                self.read(&self.range, &parameters).await?.counting(count)
            }
            Op::Scan => self.read(&self.scan, &[]).await,
        }
    }
}
