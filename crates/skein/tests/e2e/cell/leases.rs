//! Tests of leases under leader kills and back-to-back reshardings, while a client reads at future
//! timestamps.

use crate::support::peers::{Ground, Peer, replicate};
use crate::support::wire::{Connection, Reply, head};
use crate::support::{Stop, within};
use serde_json::Value;
use skein_testkit::assert_latency;
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const LEASES: u64 = 1000;
const CLIENTS: u64 = 4;
const SECOND: u64 = 1_000_000;

fn wall() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64
}

/// The TTL of a lease in seconds: 2 to 20.
fn ttl(lease: u64) -> u64 {
    2 + lease % 19
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn no_lease_has_two_holders_and_none_ends_late() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    replicate(&peers, 2);
    let addresses = Mutex::new(Vec::from_iter(peers.iter().map(|peer| peer.server.http.clone())));
    let (turn, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    // Tries the peers in turn until the request has a definite outcome.
    let send = |method: &str, target: &str, headers: &[(&str, &str)]| -> Reply {
        within(|| {
            let address = addresses.lock().unwrap()[turn.fetch_add(1, Ordering::Relaxed) % 3].clone();
            let mut connection = Connection::try_open(&address, Duration::from_secs(30)).ok()?;
            let body: &[u8] = if method == "POST" { b"1" } else { b"" };
            connection.send(&[&head(method, target, headers, body)[..], body].concat()).ok()?;
            connection.reply_to(method).filter(|reply| reply.whole && !matches!(reply.status, 503 | 504))
        })
    };
    let take = |lease: u64, attempt: u64| {
        let (ttl, id, sent) = (ttl(lease).to_string(), format!("{lease}-{attempt}"), wall());
        let reply = send(
            "POST",
            &format!("/table/0x1?key={lease}"),
            &[("Expires-In", &ttl), ("Idempotency-Key", &id)],
        );
        assert_matches!(reply.status, 200 | 409, "{reply:?}");
        let token = Some(&reply).filter(|reply| reply.status == 200)?.number("value-txclock");
        assert!(token <= wall() + SECOND / 2, "{token} is in the future");
        Some((sent, token))
    };
    // An outage lasts from a kill until every cohort has a leader again.
    let mut outages = Vec::new();
    let has_killed = &AtomicBool::new(false);
    scope(|scope| {
        let _stop = Stop(&is_over);
        scope.spawn(|| {
            for ahead in [SECOND / 2, 3 * SECOND, 290 * SECOND]
                .iter()
                .cycle()
                .take_while(|_| !is_over.load(Ordering::Relaxed))
            {
                send("GET", &format!("/table/0x2?count&at={}", wall() + ahead), &[]);
            }
        });
        let clients = Vec::from_iter((0..CLIENTS).map(|client| {
            let take = &take;
            scope.spawn(move || {
                let leases = (client..LEASES).step_by(CLIENTS as usize);
                let mut held: BTreeMap<_, _> =
                    leases.map(|lease| (lease, within(|| take(lease, wall())))).collect();
                // A competing client tries to acquire each lease, starting two seconds before it
                // expires.
                let began = wall();
                while !held.is_empty() {
                    assert!(wall() < began + 180 * SECOND, "these leases do not end: {held:?}");
                    held.retain(|lease, (sent, token)| {
                        let end = *sent + ttl(*lease) * SECOND;
                        let Some((sent_next, next)) =
                            (end < wall() + 2 * SECOND).then(|| take(*lease, wall())).flatten()
                        else {
                            return true;
                        };
                        assert!(
                            end <= wall() && *token < next,
                            "lease {lease} ends at {end}, and was taken at {}",
                            wall()
                        );
                        // On a slow machine, the leases must stay contested until the first kill.
                        (*sent, *token) = (sent_next, next);
                        !has_killed.load(Ordering::Relaxed)
                    });
                    sleep(Duration::from_millis(200));
                }
            })
        }));
        for round in (0..).take_while(|_| clients.iter().any(|client| !client.is_finished())) {
            if round % 3 < 2 {
                replicate(&peers, [4, 2][round % 3]);
                continue;
            }
            // With two cohorts on three peers, most kills hit a leader.
            let (victim, killed) = (round / 3 % 3, wall());
            let Peer { host, server } = peers.remove(victim);
            server.kill();
            has_killed.store(true, Ordering::Relaxed);
            send("GET", "/table/0x1?count", &[]);
            outages.push(killed..wall());
            peers.insert(victim, ground.start(host, peers.first()));
            addresses.lock().unwrap()[victim] = peers[victim].server.http.clone();
        }
    });
    // Check the recorded deletions, which are what watchers receive. Each deletion must follow the
    // lease's expiry within a second, unless the cohort had no leader or a competing client
    // acquired the lease first.
    let versions: Vec<Value> =
        serde_json::from_value(send("GET", "/table/0x1?pick=between", &[]).json()).unwrap();
    let delay = |pair: &[Value]| {
        let (next, end) = (
            pair[0]["time"].as_u64()?,
            pair[1]["expires"].as_u64().filter(|_| pair[0]["key"] == pair[1]["key"])?,
        );
        assert!(end <= next, "{pair:?}");
        let is_delayed = |outage: &std::ops::Range<u64>| outage.start < next && end < outage.end;
        (!outages.iter().any(is_delayed)).then_some(next - end)
    };
    let delays: Vec<u64> = versions.windows(2).filter_map(delay).collect();
    println!("{} kills; {} delays of at most {:?} µs", outages.len(), delays.len(), delays.iter().max());
    assert!(!outages.is_empty() && !delays.is_empty());
    assert_latency(Duration::from_micros(delays.into_iter().max().unwrap()), Duration::from_secs(1));
}
