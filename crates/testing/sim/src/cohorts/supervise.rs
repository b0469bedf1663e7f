//! Opens the replicas that a peer needs, removes those that it no longer needs, and reconciles the
//! membership of the cohorts that it leads.

use super::requests::{Link, room};
use super::{CHECKPOINT_BYTES, Inner, locked};
use skein_cohort::{Cohort, CohortOptions};
use skein_model::RaftGroupId;
use skein_raft::{Peers, ReplicaAddr};
use skein_raft::{Reconcile, Timing, may_remove};
use skein_storage::drives::Drives;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Supervises the peer's replicas for as long as it runs.
pub async fn run(inner: Arc<Inner>) {
    let kept = match inner.place.machine.drives.groups() {
        Ok(groups) => groups,
        Err(error) => return fail(&inner, error.to_string()),
    };
    for group in kept {
        if let Err(why) = open(&inner, group).await {
            return fail(&inner, why);
        }
    }
    loop {
        {
            // Re-register, as a real peer does, in case this host has been forgotten. Registration
            // fails if the host is now registered with a different data directory.
            let machine = &inner.place.machine;
            let _ = locked(&inner.board).join(machine.host, machine.store);
        }
        let atlas = locked(&inner.board).atlas();
        for index in 0..atlas.cohorts.len() {
            if let Err(why) = look_after(&inner, index).await {
                return fail(&inner, why);
            }
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
}

fn fail(inner: &Inner, why: String) {
    locked(&inner.failure).get_or_insert(why);
}

fn me(inner: &Inner) -> ReplicaAddr {
    ReplicaAddr { store: inner.place.machine.store, host: inner.place.machine.host }
}

async fn open(inner: &Arc<Inner>, group: RaftGroupId) -> Result<Cohort, String> {
    let machine = &inner.place.machine;
    let nth = inner.opened.fetch_add(1, Ordering::Relaxed);
    let clock = machine.clock.clone();
    let options = CohortOptions {
        versions: Default::default(),
        group,
        me: me(inner),
        founder: locked(&inner.board).is_founder(group.0 as usize - 1, me(inner)),
        is_importer: false,
        log: inner.log.group(group.0),
        drives: Arc::new(machine.drives.clone()),
        peers: Arc::new(Link::new(inner)),
        timing: Timing::default(),
        throttle: None,
        heartbeats_from: tokio::time::Instant::now(),
        suspend_clock: None,
        confirm_reads: false,
        run: inner.place.seed.wrapping_add(nth << 32) ^ group.0,
        wall: Arc::new(move || clock.read()),
        room: room(),
        entries_in_flight_max: 2,
        overlap_from: 0,
        waiting_max: 1000,
        queue_max: Duration::from_millis(2_500),
        scans_at_once: Arc::new(tokio::sync::Semaphore::new(2)),
        look_ups: skein_cohort::LookUpPool::new(skein_model::memory::MemoryBudget::new(0)),
        change_logs_bytes_max: 1 << 20,
        scans_kept_for: skein_cohort::KEPT_FOR,
        checkpoint_log_bytes: CHECKPOINT_BYTES,
    };
    let cohort = Box::pin(Cohort::open(options)).await.map_err(|error| format!("open {group}: {error}"))?;
    locked(&inner.cohorts).insert(group, cohort.clone());
    Ok(cohort)
}

async fn look_after(inner: &Arc<Inner>, index: usize) -> Result<(), String> {
    let group = RaftGroupId(index as u64 + 1);
    let me = me(inner);
    let open_already = locked(&inner.cohorts).get(&group).cloned();
    let involved = locked(&inner.board).atlas().cohorts[index].hosts().any(|host| host == me.host);
    let cohort = match open_already {
        Some(cohort) => cohort,
        None if involved => open(inner, group).await?,
        None => return Ok(()),
    };
    let founders = locked(&inner.board).founders(index).filter(|founders| founders.contains(&me));
    if let Some(founders) = founders
        && let Err(error) = cohort.initialise(&founders).await
    {
        inner.place.network.trace.say(|| format!("{}: cannot begin {group}: {error}", me.host));
    }
    if cohort.leader().borrow().leading {
        locked(&inner.board).opened(index);
        locked(&inner.board).seen(index);
        let wanted = locked(&inner.board).wanted(index);
        if let Some(wanted) = wanted {
            match cohort.reconcile(&wanted).await {
                Ok(Reconcile::Done) => locked(&inner.board).has_members(index, wanted),
                other => {
                    inner.place.network.trace.say(|| format!("{}: {group} on its way: {other:?}", me.host))
                }
            }
        }
        if inner.draining.load(Ordering::Relaxed) {
            let other = cohort.status().committed_voters.into_iter().find(|replica| *replica != me);
            if let Some(other) = other {
                let handed = cohort.transfer(other.store).await;
                inner
                    .place
                    .network
                    .trace
                    .say(|| format!("{}: {group} handed to {}: {handed:?}", me.host, other.host));
            }
        }
    }
    let spare = locked(&inner.board).is_spare(index, me);
    cohort.retire(spare);
    let others = locked(&inner.board).wanted(index).filter(|_| spare).unwrap_or_default();
    let peers: Arc<dyn Peers> = Arc::new(Link::new(inner));
    if spare
        && may_remove(&peers, group, cohort.replica_id(), &others, Duration::from_secs(2)).await.is_some()
    {
        inner.place.network.trace.say(|| format!("{}: {group} is given up", me.host));
        locked(&inner.cohorts).remove(&group);
        cohort.remove().await.map_err(|error| format!("remove {group}: {error}"))?;
    }
    Ok(())
}
