//! The etcd benchmark target, accessed over gRPC with the usual Rust client.

use etcd_client::{Client as EtcdConnection, Compare, CompareOp, Error, GetOptions, KvClient, Txn, TxnOp};
use skein_bench::request::Key;
use skein_bench::shared::Shared;
use skein_bench::tally::Done;
use skein_bench::{BenchError, Client, Failure, Op, Outcome, Target, Values, Workload};

/// Maximum puts per transaction. By default, etcd rejects more than 128.
const TXN_PUTS_MAX: u64 = 100;
/// Maximum value bytes per transaction. etcd rejects requests above 1.5 MiB.
const TXN_BYTES_MAX: u64 = 1 << 20;
/// Rows per scan page.
const PAGE_ROWS: i64 = 1000;
/// The lower and upper bounds of the benchmark's key range.
const SPREAD: [&str; 2] = ["k", "l"];

/// The nodes of an etcd cluster.
#[derive(Clone)]
pub struct EtcdTarget {
    nodes: Shared<KvClient>,
}

impl EtcdTarget {
    /// This target supports all workloads.
    pub const ASKED: &[Workload] = &[
        Workload::Put,
        Workload::Get,
        Workload::Mixed,
        Workload::Batch2,
        Workload::Hot,
        Workload::Cond,
        Workload::Range,
        Workload::Scan,
        Workload::YcsbA,
        Workload::YcsbB,
        Workload::YcsbC,
        Workload::YcsbD,
        Workload::YcsbE,
        Workload::YcsbF,
    ];

    /// Targets the etcd nodes at `urls`, with at most `connections` connections per node and
    /// thread.
    pub fn new(urls: &[String], connections: u64) -> Self {
        EtcdTarget { nodes: Shared::new(urls, connections) }
    }
}

impl Target for EtcdTarget {
    type Client = EtcdClient;

    async fn connect(&self, number: u64) -> Result<EtcdClient, BenchError> {
        let open =
            async |url: String| Ok::<_, Error>(EtcdConnection::connect([url], None).await?.kv_client());
        let kv = self.nodes.get(number, open).await?;
        Ok(EtcdClient { kv, own_key: Key::Own(number).spell(), own_revision: None })
    }

    fn fill_rows_max(&self, value_bytes: usize) -> u64 {
        (TXN_BYTES_MAX / (value_bytes as u64).max(1)).clamp(1, TXN_PUTS_MAX)
    }
}

/// A benchmark client, which shares its connection with other clients.
pub struct EtcdClient {
    kv: KvClient,
    own_key: Vec<u8>,
    /// Revision of the last update of this client's own key, if that is known.
    own_revision: Option<i64>,
}

fn failure(error: Error) -> Failure {
    match error {
        Error::GRpcStatus(status) => {
            // Failures are counted by their code, which does not name the cause.
            static FIRST: std::sync::Once = std::sync::Once::new();
            FIRST.call_once(|| eprintln!("the first error from the server: {}", status.message()));
            Failure::Named(status.code().description())
        }
        _ => Failure::Named("connection lost"),
    }
}

impl EtcdClient {
    async fn put_all(&mut self, rows: impl Iterator<Item = u64>, values: &mut Values) -> Outcome {
        let puts: Vec<_> =
            rows.map(|row| TxnOp::put(Key::Spread(row).spell(), values.next_value(), None)).collect();
        self.kv.txn(Txn::new().and_then(puts)).await.map_err(failure)?;
        Ok(Done::default())
    }

    /// Reads up to `limit` rows in `from..end`. Returns the last key if more rows remain.
    async fn page(
        &mut self,
        from: Vec<u8>,
        end: Vec<u8>,
        (limit, revision): (i64, &mut i64),
        done: &mut Done,
    ) -> Result<Option<Vec<u8>>, Failure> {
        let options = GetOptions::new().with_range(end).with_limit(limit).with_revision(*revision);
        let response = self.kv.get(from, Some(options)).await.map_err(failure)?;
        // Remember the first page's revision, so that later pages read the same snapshot.
        if let (0, Some(header)) = (*revision, response.header()) {
            *revision = header.revision();
        }
        for row in response.kvs() {
            done.rows += 1;
            done.bytes += (row.key().len() + row.value().len()) as u64;
        }
        Ok(response.kvs().last().filter(|_| response.more()).map(|row| row.key().to_vec()))
    }
}

impl Client for EtcdClient {
    async fn perform(&mut self, op: Op, values: &mut Values) -> Outcome {
        match op {
            Op::Put { key } => {
                self.kv.put(Key::Spread(key).spell(), values.next_value(), None).await.map_err(failure)?;
                Ok(Done::default())
            }
            // Reads are linearizable by default, as in Skein.
            Op::Get { key } => {
                let response = self.kv.get(Key::Spread(key).spell(), None).await.map_err(failure)?;
                let Some(found) = response.kvs().first() else { return Err(Failure::Named("no such key")) };
                let bytes = found.value().len();
                if bytes != values.bytes() {
                    return Err(Failure::Named("wrong value length"));
                }
                Ok(Done { rows: 0, bytes: bytes as u64 })
            }
            Op::Pair { keys } => self.put_all(keys.into_iter(), values).await,
            Op::Fill { first, count } => self.put_all(first..first + count, values).await,
            Op::Conditional => {
                let mut txn = Txn::new();
                // Clear the revision: if the outcome is unknown, the next update must be
                // unconditional.
                if let Some(revision) = self.own_revision.take() {
                    let unchanged = Compare::mod_revision(self.own_key.clone(), CompareOp::Equal, revision);
                    txn = txn.when([unchanged]);
                }
                let put = TxnOp::put(self.own_key.clone(), values.next_value(), None);
                let response = self.kv.txn(txn.and_then([put])).await.map_err(failure)?;
                if !response.succeeded() {
                    return Err(Failure::Named("condition failed"));
                }
                self.own_revision = response.header().map(|header| header.revision());
                Ok(Done::default())
            }
            Op::Range { first, count } => {
                let [from, end] = [first, first + count].map(|row| Key::Spread(row).spell());
                let mut done = Done::default();
                self.page(from, end, (count as i64, &mut 0), &mut done).await?;
                done.counting(count)
            }
            Op::Scan => {
                let (mut done, mut revision) = (Done::default(), 0);
                let [from, end] = SPREAD.map(|key| key.as_bytes().to_vec());
                let mut next = Some(from);
                while let Some(from) = next {
                    next = self.page(from, end.clone(), (PAGE_ROWS, &mut revision), &mut done).await?;
                    // Continue from the immediate successor of the last key.
                    next.iter_mut().for_each(|key| key.push(0));
                }
                Ok(done)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fills_stay_within_what_etcd_accepts_by_default() {
        let target = EtcdTarget::new(&["http://127.0.0.1:1".to_owned()], 4);
        assert_eq!(target.fill_rows_max(100), TXN_PUTS_MAX);
        assert_eq!(target.fill_rows_max(1 << 19), 2);
        assert_eq!(target.fill_rows_max(1 << 24), 1);
    }
}
