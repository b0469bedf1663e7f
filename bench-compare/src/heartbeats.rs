//! The heartbeat load of a large Kubernetes cluster: every key gets a conditional update every ten
//! seconds, under one watch with `prev_kv`. Latencies count from the scheduled time.

use etcd_client::{Client, Compare, CompareOp, KvClient, Txn, TxnOp, WatchOptions};
use futures_util::future::{try_join, try_join_all};
use std::error::Error;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

const PERIOD: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 500;
const CONNECTIONS: usize = 4;
const CLIENTS: usize = 1000;

type Latencies = Result<Vec<Duration>, Box<dyn Error>>;

#[derive(clap::Args)]
pub struct HeartbeatArgs {
    /// The etcd URL of a server that has no keys under /heartbeats/.
    #[arg(long)]
    url: String,
    /// The number of keys.
    #[arg(long, default_value_t = 130_000)]
    keys: u32,
    /// The number of updates per key, after an unmeasured round that creates the keys.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

pub async fn run(args: HeartbeatArgs) -> Result<(), Box<dyn Error>> {
    let mut connections = try_join_all((0..=CONNECTIONS).map(|_| Client::connect([&args.url], None))).await?;
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut events = connections[CONNECTIONS].watch("/heartbeats/", Some(options)).await?;
    let (start, total) = (Instant::now() + Duration::from_secs(1), args.keys as usize * args.rounds as usize);
    let watch = async {
        let mut latencies = Vec::with_capacity(total);
        while latencies.len() < total {
            let response = timeout(6 * PERIOD, events.message()).await??.ok_or("the watch has ended")?;
            for kv in response.events().iter().filter_map(|it| it.prev_kv().and(it.kv())) {
                let due = Duration::from_micros(u64::from_le_bytes(kv.value()[..8].try_into()?));
                latencies.push((start + due).elapsed());
            }
        }
        Latencies::Ok(latencies)
    };
    let clients =
        (0..CLIENTS).map(|it| update(connections[it % CONNECTIONS].kv_client(), it as u32, &args, start));
    let (responses, events) = try_join(try_join_all(clients), watch).await?;
    println!("{:.0} updates/s", total as f64 / (start + PERIOD).elapsed().as_secs_f64());
    for (name, mut latencies) in [("responses", responses.concat()), ("events", events)] {
        latencies.sort_unstable();
        let [p50, p99, max] = [50, 99, 100].map(|percent| latencies[(total - 1) * percent / 100]);
        println!("{name}: p50 {p50:.1?}, p99 {p99:.1?}, maximum {max:.1?}");
    }
    Ok(())
}

async fn update(mut kv: KvClient, client: u32, args: &HeartbeatArgs, start: Instant) -> Latencies {
    let mut keys: Vec<(u32, i64)> = (client..args.keys).step_by(CLIENTS).map(|it| (it, 0)).collect();
    let (mut latencies, random) = (Vec::new(), RandomState::new());
    for round in 0..=args.rounds {
        for (number, revision) in &mut keys {
            let due = PERIOD * round + PERIOD * *number / args.keys;
            sleep_until(start + due).await;
            // Successive updates are not adjacent in key order, and the values are incompressible.
            let key = format!("/heartbeats/node-{:08x}", number.wrapping_mul(0x9E37_79B1));
            let words = std::iter::successors(Some(due.as_micros() as u64), |it| Some(random.hash_one(it)));
            let value: Vec<u8> = words.flat_map(u64::to_le_bytes).take(VALUE_BYTES).collect();
            let txn = Txn::new()
                .when([Compare::mod_revision(&*key, CompareOp::Equal, *revision)])
                .and_then([TxnOp::put(&*key, value, None)])
                .or_else([TxnOp::get(key, None)]);
            let response = kv.txn(txn).await?;
            *revision =
                response.header().filter(|_| response.succeeded()).ok_or("a condition failed")?.revision();
            latencies.extend((round != 0).then(|| (start + due).elapsed()));
        }
    }
    Ok(latencies)
}
