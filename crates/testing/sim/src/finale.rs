//! The final checks, without any faults: the cell must settle and return all of its data.

use super::contention::check_contests;
use super::derived::check_counters;
use super::shared::{Phase, Shared};
use super::system::{Digest, Peer, Trouble};
use super::tables::check_tables;
use super::workload::TABLE;
use skein_check::{Asked, Row, Truth, When};
use skein_model::{RaftGroupId, Slice, StoreId};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The client number under which the final checks are recorded in the history.
const ASKER: u64 = u64::MAX;

/// Waits until all peers have the intended atlas, queries all undecided transactions, and reads all
/// data.
pub async fn conclude<P: Peer>(shared: Rc<Shared>, peer: Rc<P>) {
    let waiting = |what: String| {
        let mut ending = shared.ending.borrow_mut();
        if ending.waiting_for != what {
            shared.trace.say(|| format!("finale: waiting for {what}"));
            ending.waiting_for = what;
        }
    };
    // An atlas submitted during the chaos phase may take effect only now, and could end up as the
    // final atlas.
    while 0 < shared.under_way.get() {
        waiting("the commands in progress".into());
        sleep(Duration::from_millis(100)).await;
    }
    let mut put_again = Instant::now();
    loop {
        let goal = shared.goal();
        let settled = shared.atlases.borrow().iter().position(|atlas| {
            atlas
                .as_ref()
                .is_none_or(|atlas| !atlas.is_settled() || atlas.cohorts.iter().map(|c| c.origin()).ne(&goal))
        });
        match settled {
            Some(index) => {
                let atlas = shared.atlases.borrow()[index].clone();
                waiting(format!("the atlas of peer-{index} to be settled as {goal:?}; it is {atlas:?}"));
            }
            None => break,
        }
        // Resubmit the intended atlas if necessary, because atlases submitted during the chaos
        // phase may have been applied out of order.
        let newest = shared.atlas.borrow().clone();
        if Instant::now() >= put_again && newest.cohorts.iter().map(|c| c.target()).ne(&goal) {
            put_again = Instant::now() + Duration::from_secs(3);
            if let Err(trouble) = peer.put_atlas(&goal).await {
                refused(&shared, trouble).await;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    let open = shared.history.borrow().unsettled();
    let mut left = open.len();
    for id in open {
        loop {
            waiting(format!("the outcome of transaction {id}, one of {left}"));
            let call = shared.begin(ASKER, Asked::Status { id: id.clone() });
            match peer.status(id.clone(), soon()).await {
                Ok(response) => {
                    shared.end(ASKER, call, response);
                    break;
                }
                Err(trouble) => refused(&shared, trouble).await,
            }
        }
        left -= 1;
    }
    if let Err(error) = Box::pin(super::backups::check_backups(&shared)).await {
        shared.break_with(format!("at the end: {error}"));
    }
    loop {
        waiting("the sums of the counters, and the table with events".into());
        match check_counters(&shared, &*peer, soon).await.and(check_tables(&shared, &*peer, soon).await) {
            Ok(()) => break,
            Err(trouble) => refused(&shared, trouble).await,
        }
    }
    while let Err(trouble) = Box::pin(check_contests(&shared, &*peer, soon)).await {
        waiting("the outcomes of the contended transactions".into());
        refused(&shared, trouble).await;
    }
    let truth = loop {
        waiting("a scan of all versions".into());
        match everything(&*peer).await {
            Ok(truth) => break truth,
            Err(trouble) => refused(&shared, trouble).await,
        }
    };
    // Request the digests only now, so that there are no writes while the peers compute them.
    shared.phase.set(Phase::Over);
    loop {
        match compare(&shared) {
            None => break,
            Some(what) => waiting(what),
        }
        sleep(Duration::from_millis(50)).await;
    }
    let mut ending = shared.ending.borrow_mut();
    ending.truth = truth;
    ending.complete = true;
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

async fn refused(shared: &Shared, trouble: Trouble) {
    match trouble {
        Trouble::Broken(why) => shared.break_with(format!("at the end: {why}")),
        Trouble::Nothing(why) | Trouble::Gone(why) | Trouble::Unknown(why) => {
            shared.trace.say(|| format!("finale: {why}"));
        }
    }
    sleep(Duration::from_millis(200)).await;
}

/// Reads all versions of all rows.
async fn everything<P: Peer>(peer: &P) -> Result<Truth, Trouble> {
    let mut scan = peer.scan(TABLE, Slice::ALL, When::Present, true, soon()).await?;
    let mut truth = Truth::default();
    loop {
        let rows = scan.next().await?;
        if rows.is_empty() {
            return Ok(truth);
        }
        for (key, time, value) in rows {
            let row = Row { table: TABLE, key };
            truth.add(row, time, value).map_err(|why| Trouble::Broken(why.to_string()))?;
        }
    }
}

/// Compares the replicas in each group, and describes any remaining difference.
fn compare(shared: &Shared) -> Option<String> {
    let all = shared.digests.borrow();
    let mut groups: BTreeMap<RaftGroupId, BTreeMap<StoreId, &Digest>> = BTreeMap::new();
    for (index, digests) in all.iter().enumerate() {
        let Some(digests) = digests else { return Some(format!("peer-{index} to tell what it holds")) };
        for digest in digests {
            groups.entry(digest.group).or_default().insert(digest.store, digest);
        }
    }
    for (group, replicas) in &groups {
        let mut held = replicas.values().map(|replica| (replica.applied, replica.digest));
        let first = held.next();
        if held.any(|other| Some(other) != first) {
            return Some(format!("the replicas of group {group} to be identical: {replicas:?}"));
        }
    }
    // The replica count must match the target atlas. Report both missing replicas and surplus
    // replicas that have not been deleted yet.
    let replicas: usize =
        groups.iter().filter(|(group, _)| **group != RaftGroupId::CATALOG).map(|(_, r)| r.len()).sum();
    let wanted: usize = shared.goal().iter().map(|hosts| hosts.len()).sum();
    (replicas != wanted).then(|| format!("{wanted} replicas; there are {replicas}: {groups:?}"))
}
