//! The heartbeat load of a large Kubernetes cluster: every key gets a conditional update every ten
//! seconds, under one watch with `prev_kv`. Latencies count from the scheduled time.
//!
//! Each round prints a line. An overloaded server falls behind the schedule, and updates that have
//! not been sent by the planned end are reported as unsent. The run fails if an update that was
//! sent gets no response or no event.

use etcd_client::{Client, Compare, CompareOp, KvClient, Txn, TxnOp, WatchOptions};
use futures_util::future::try_join_all;
use std::cell::RefCell;
use std::error::Error;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const PERIOD: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 500;
const CONNECTIONS: usize = 4;
const CLIENTS: usize = 1000;

type Latencies = RefCell<Vec<Duration>>;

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
    let (responses, deliveries) = (Latencies::default(), Latencies::default());
    let watch = async {
        loop {
            let response =
                events.message().await?.filter(|it| !it.canceled()).ok_or("the watch has ended")?;
            for kv in response.events().iter().filter_map(|it| it.prev_kv().and(it.kv())) {
                let due = Duration::from_micros(u64::from_le_bytes(kv.value()[..8].try_into()?));
                deliveries.borrow_mut().push((start + due).elapsed());
            }
        }
    };
    let clients = (0..CLIENTS)
        .map(|it| update(connections[it % CONNECTIONS].kv_client(), it as u32, &args, start, &responses));
    let finish = async {
        try_join_all(clients).await?;
        while deliveries.borrow().len() != responses.borrow().len() {
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    };
    let report = |since: (usize, usize), period: Duration| {
        let (responses, events) = (&mut *responses.borrow_mut(), &mut *deliveries.borrow_mut());
        let (first, second) =
            (summary(&mut responses[since.0..], period), summary(&mut events[since.1..], period));
        println!("responses {first}; events {second}");
        (responses.len(), events.len())
    };
    let progress = async {
        let mut reported = (0, 0);
        // One more round than planned lets late requests finish.
        for round in 1..=args.rounds + 1 {
            sleep_until(start + PERIOD * (round + 1)).await;
            print!("round {round}: ");
            reported = report(reported, PERIOD);
        }
    };
    let outcome = tokio::select! {
        done = finish => done,
        error = watch => error,
        () = progress => Err("responses or events are still missing at the deadline".into()),
    };
    print!("total: ");
    report((0, 0), (start + PERIOD).elapsed());
    outcome.inspect(|()| println!("unsent: {} of {total} updates", total - responses.borrow().len()))
}

fn summary(latencies: &mut [Duration], period: Duration) -> String {
    let Some(last) = latencies.len().checked_sub(1) else { return "0/s".to_owned() };
    let [p50, p99, max] = [50, 99, 100].map(|percent| *latencies.select_nth_unstable(last * percent / 100).1);
    let rate = latencies.len() as f64 / period.as_secs_f64();
    format!("{rate:.0}/s, p50 {p50:.1?}, p99 {p99:.1?}, maximum {max:.1?}")
}

async fn update(
    mut kv: KvClient,
    client: u32,
    args: &HeartbeatArgs,
    start: Instant,
    latencies: &Latencies,
) -> Result<(), Box<dyn Error>> {
    let mut keys: Vec<(u32, i64)> = (client..args.keys).step_by(CLIENTS).map(|it| (it, 0)).collect();
    let random = RandomState::new();
    for round in 0..=args.rounds {
        for (number, revision) in &mut keys {
            let due = PERIOD * round + PERIOD * *number / args.keys;
            if PERIOD * (args.rounds + 1) < start.elapsed() {
                return Ok(());
            }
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
            latencies.borrow_mut().extend((round != 0).then(|| (start + due).elapsed()));
        }
    }
    Ok(())
}
