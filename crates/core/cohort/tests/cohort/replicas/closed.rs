//! Tests follower reads at closed timestamps. Results must be final, and must include every write
//! acknowledged before the instant that the replica reports.

use crate::replicas::clients::{Histories, TABLE, client, value, write_of};
use crate::replicas::stories::trouble;
use crate::replicas::world::{World, on_runtime, pause, seeds, soon};
use skein_model::{TxClock, TxOutcome, WriteOp};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

const KEYS: [&str; 4] = ["a", "b", "c", "mine"];

/// The result of reading from a replica at a closed timestamp.
struct Seen {
    replica: u64,
    key: &'static str,
    at: TxClock,
    time: TxClock,
    /// The replica's claim that everything acknowledged before this moment is included.
    shows: Option<Instant>,
}

/// Closes timestamps on every replica that considers itself the leader, even if deposed. The other
/// replicas receive the timestamps late and out of order.
async fn closer(world: World, end: Instant) {
    while Instant::now() < end {
        pause(20 + world.below(200)).await;
        let number = 1 + world.below(world.machines());
        let Some(cohort) = world.cohort(number) else { continue };
        let asked = Instant::now();
        let Ok(closed) = cohort.close_time(asked + Duration::from_secs(1)).await else { continue };
        for other in (1..=world.machines()).filter(|other| *other != number) {
            let (world, delay) = (world.clone(), world.below(400));
            tokio::spawn(async move {
                pause(delay).await;
                if let Some(cohort) = world.cohort(other) {
                    cohort.learn_closed(closed, asked);
                }
            });
        }
    }
}

/// Reads replicas at their latest closed timestamp and slightly before.
async fn reader(world: World, seen: Arc<Mutex<Vec<Seen>>>, end: Instant) {
    while Instant::now() < end {
        pause(world.below(20)).await;
        let replica = 1 + world.below(world.machines());
        let Some(cohort) = world.cohort(replica) else { continue };
        let closed = cohort.closed();
        if cohort.failure().is_some() {
            continue;
        }
        let at = TxClock(closed.0.saturating_sub(world.below(3) * world.below(100_000)));
        let key = KEYS[world.below(4) as usize];
        let shows = cohort.closed_shows(at);
        assert!(cohort.read_closed(TABLE, key.as_bytes(), TxClock::MAX).unwrap().is_none());
        if let Ok(Some(read)) = cohort.read_closed(TABLE, key.as_bytes(), at) {
            assert_eq!(read.read_time, at);
            seen.lock().unwrap().push(Seen { replica, key, at, time: read.time, shows });
        }
        pause(world.below(100)).await;
        let later = cohort.closed();
        assert!(closed <= later, "replica {replica}: what was closed fell from {closed} to {later}");
    }
}

fn run_seed(seed: u64, machines: u64, members: u64) {
    on_runtime(async {
        let what = format!("seed {seed}");
        let world = World::new(seed, machines, members).await;
        world.wait_for_leader().await;
        let histories = Histories::default();
        let end = Instant::now() + Duration::from_secs(15);
        let mut tasks: Vec<_> =
            (0..2).map(|n| tokio::spawn(client(world.clone(), histories.clone(), seed, n, end))).collect();
        tasks.push(tokio::spawn(closer(world.clone(), end)));
        let seen: Arc<Mutex<Vec<Seen>>> = Arc::default();
        tasks.push(tokio::spawn(reader(world.clone(), seen.clone(), end)));
        // The timestamp and acknowledgement time of each write to one row.
        let acked: Arc<Mutex<Vec<(TxClock, Instant)>>> = Arc::default();
        let (writing, noted) = (world.clone(), acked.clone());
        tasks.push(tokio::spawn(async move {
            let mut number = 1 << 50;
            while Instant::now() < end {
                pause(writing.below(60)).await;
                number += 1;
                let Some(cohort) = writing.leader().and_then(|leader| writing.cohort(leader)) else {
                    continue;
                };
                let tx = write_of(number, true, "mine", WriteOp::Update(value(number)));
                let deadline = Instant::now() + Duration::from_secs(1);
                if let Ok(TxOutcome::Committed(time)) = cohort.write(tx, false, deadline).await {
                    noted.lock().unwrap().push((time, Instant::now()));
                }
            }
        }));
        trouble(&world, end, machines != members).await;
        for task in tasks {
            task.await.unwrap();
        }
        world.settle(&what).await;
        let leader = world.cohort(world.wait_for_leader().await).unwrap();
        let (seen, acked) = (std::mem::take(&mut *seen.lock().unwrap()), acked.lock().unwrap().clone());
        let mut fresh = 0;
        for Seen { replica, key, at, time, shows } in &seen {
            let truth = leader.read(TABLE, key.as_bytes(), Some(*at), soon()).await.unwrap();
            assert_eq!(truth.time, *time, "{what}: row {key} at {at} as replica {replica} had it");
            if let (Some(shows), "mine") = (shows, *key) {
                fresh += 1;
                let before = acked.iter().filter(|(_, when)| when < shows).map(|(time, _)| *time).max();
                assert!(before.unwrap_or_default() <= *time, "{what}: replica {replica} was not that fresh");
            }
        }
        println!(
            "{what}: {} reads at closed times, {fresh} of them fresh, {} writes",
            seen.len(),
            acked.len()
        );
        assert!(100 < seen.len() && 10 < fresh, "{what}: too little was read");
    });
}

#[test]
fn reads_at_closed_times_show_what_is_there_for_good_through_crashes_cuts_and_moves() {
    for seed in seeds(3) {
        run_seed(seed, 3, 3);
        run_seed(1_000 + seed, 5, 3);
    }
}

#[test]
fn a_quiet_cohort_closes_the_present_while_somebody_asks_and_a_deposed_leader_claims_no_freshness() {
    on_runtime(async {
        let world = World::new(5, 3, 3).await;
        let old = world.wait_for_leader().await;
        let other = 1 + old % 3;
        let (leader, follower) = (world.cohort(old).unwrap(), world.cohort(other).unwrap());
        leader.write(write_of(1, true, "a", WriteOp::Update(value(1))), false, soon()).await.unwrap();
        let mut last = TxClock::ZERO;
        for _ in 0..20 {
            pause(1_000).await;
            let asked = Instant::now();
            let closed = leader.close_time(soon()).await.unwrap();
            assert!(closed.fresh);
            follower.learn_closed(closed, asked);
            // The closed timestamp must have advanced by about a second, in step with the elapsed
            // time.
            assert!(
                last.0 + 900_000 <= closed.time.0 || last == TxClock::ZERO,
                "{last} then {}",
                closed.time
            );
            last = closed.time;
        }
        pause(2_000).await;
        assert_eq!(follower.closed(), last);
        let read = follower.read_closed(TABLE, b"a", last).unwrap().unwrap();
        assert!(read.value.is_some());
        world.isolate(old, false);
        pause(10_000).await;
        if let Ok(closed) = leader.close_time(Instant::now() + Duration::from_secs(1)).await {
            assert!(!closed.fresh, "{closed:?}");
        }
        let next = world.cohort(world.leader().unwrap()).unwrap();
        let write =
            next.write(write_of(2, true, "a", WriteOp::Update(value(2))), false, soon()).await.unwrap();
        let TxOutcome::Committed(time) = write else { panic!("{write:?}") };
        // A timestamp that the old leader closed is closed for all replicas.
        assert!(leader.closed() < time);
        world.settle("after all").await;
    });
}
