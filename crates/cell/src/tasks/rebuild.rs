//! Rebuilds replicas on this peer that lack entries which they acknowledged. The end of the log may
//! be missing, the directory may be an older copy, or stored data may be damaged.
//!
//! Such a replica has stopped and does not vote, also after a restart (`peer/marks.rs`). It is
//! deleted when the group's leader confirms that a majority without it has everything. The leader
//! then fills the new replica like that of an added host.
//!
//! If all other replicas can be reached and still none leads, a majority has lost entries. That
//! happens when all peers are restored from copies that were made one after the other. There is no
//! better data then, so the replica with the longest log continues with what it has.
//!
//! A replica that does not receive the rows that it lacks is also reported, for example one on a
//! new host.

use crate::peer::rebuilds::RebuildCase;
use crate::peer::state::PeerState;
use crate::rules::alerts::AlertKind;
use skein_cohort::{Cohort, RequestError};
use skein_model::probe::{self, Probe};
use skein_model::{GroupId, HostId, ReplicaId};
use skein_raft::{
    FailedCopies, Failure, GroupStatus, LastEntry, Peers, RebuildAdvice, ReplicaAddr, ask_to_rebuild,
};
use skein_storage::blocking;
use skein_storage::drives::ReplicaRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for the answers of other replicas.
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// By then the newest catalog is known, and with it the other replicas of the group.
const KNOWN_AFTER: Duration = Duration::from_secs(5);
/// A group without a majority for this long has lost it.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(20);
/// If data is damaged again within this time, the drive is to blame, and the operator has to act.
const DAMAGED_AGAIN: Duration = Duration::from_secs(600);
/// How long a replica may wait for a leader, or fail to receive its copy, before that is reported.
const MISSED_AFTER: Duration = Duration::from_secs(30);
/// A single copy may fail, for example because the leader changes.
const FAILED_MIN: u32 = 2;

/// Why a replica does not receive what it lacks, if that has lasted. `unled` is the time since
/// which it has known no leader.
fn missed(unled: Option<Instant>, failed: Option<&FailedCopies>, now: Instant) -> Option<String> {
    let lasts = |since: Instant| since + MISSED_AFTER <= now;
    if let Some(failed) = failed.filter(|it| FAILED_MIN <= it.count && lasts(it.since)) {
        return Some(format!(
            "{} attempts to copy the rows have failed; the last error: {}",
            failed.count, failed.why
        ));
    }
    let since = unled.filter(|since| lasts(*since))?;
    Some(format!("no leader has sent it anything for {} s", (now - since).as_secs()))
}

fn is_voter(status: &GroupStatus) -> bool {
    status.members.iter().any(|member| member.replica_id == status.replica_id && member.voter)
}

/// The result of one step.
enum RebuildStep {
    /// The replica was deleted, and a new one takes its place.
    Renewed,
    /// The replica continues with what it has, or is deleted like any other that is not needed.
    Trusted,
    /// This has to happen first.
    Waits(String),
}

impl PeerState {
    /// Whether the replica of a group is being rebuilt. Its failure then needs no operator.
    pub(crate) fn is_rebuilding(&self, group: GroupId) -> bool {
        self.rebuilds.state().cases.contains_key(&group)
    }

    /// Takes the next step for each replica that has to be rebuilt, and updates the alerts.
    pub(crate) async fn rebuild_replicas(&self) {
        let given_up = self.close_stranded().await;
        let unreadable = self.find_lost().await;
        let mut lost = self.marks.lost();
        lost.extend(unreadable);
        lost.extend(given_up);
        let steps = lost.iter().map(|(group, why)| async move {
            let since = {
                let mut state = self.rebuilds.state();
                let new = || RebuildCase { why: why.clone(), since: Instant::now(), waits_for: None };
                state.cases.entry(*group).or_insert_with(new).since
            };
            (*group, self.rebuild(*group, since).await)
        });
        for (group, step) in futures_util::future::join_all(steps).await {
            let mut waits_for = match step {
                Ok(RebuildStep::Waits(what)) => Some(what),
                Ok(RebuildStep::Renewed) => {
                    probe::reached(Probe::ReplicaRebuilt);
                    metrics::counter!("skein_replicas_rebuilt_total").increment(1);
                    tracing::info!(%group, why = lost[&group], "the replica starts again from scratch");
                    self.rebuilds.state().renewed.insert(group, Instant::now());
                    None
                }
                Ok(RebuildStep::Trusted) => None,
                Err(error) => Some(error),
            };
            if waits_for.is_none()
                && let Err(error) = self.marks.trust(group).await
            {
                waits_for = Some(error.to_string());
            }
            if let Some(case) = self.rebuilds.state().cases.get_mut(&group) {
                case.waits_for = waits_for;
            }
        }
        self.report_rebuilds();
    }

    fn report_rebuilds(&self) {
        let mut missed = self.find_missed();
        let state = self.catalog_state();
        let subject = |group: GroupId| format!("{} on {}", state.group_name(group), self.me().host);
        let mut alerts = BTreeMap::new();
        self.rebuilds.state().cases.retain(|group, case| {
            let missed = missed.remove(group);
            let detail = match &case.waits_for {
                Some(what) => format!("it will be rebuilt from the other replicas; waiting for {what}"),
                None if self.votes(*group) => {
                    let took = case.since.elapsed();
                    tracing::info!(%group, ?took, "the replica is rebuilt");
                    return false;
                }
                None => missed.map_or_else(
                    || "it is being rebuilt from the other replicas".to_owned(),
                    |why| format!("it is being rebuilt, but {why}"),
                ),
            };
            alerts.insert(subject(*group), format!("{}; {detail}", case.why));
            true
        });
        let missed = missed.into_iter();
        alerts.extend(missed.map(|(group, why)| (subject(group), format!("it lacks rows, and {why}"))));
        self.alerts.set(AlertKind::ReplicaRebuilding, alerts);
    }

    /// The replicas that do not receive what they lack, and why.
    fn find_missed(&self) -> BTreeMap<GroupId, String> {
        let (me, now) = (self.me().host, Instant::now());
        let (mut unled, mut found) = (BTreeMap::new(), BTreeMap::new());
        let mut known = self.rebuilds.state();
        for (group, _) in
            self.catalog_state().begun_groups().into_iter().filter(|(_, hosts)| hosts.contains(&me))
        {
            // Stopped replicas are reported elsewhere.
            let Some(status) = self.group_status(group).filter(|status| status.failure.is_none()) else {
                continue;
            };
            let waits = !status.led && !is_voter(&status);
            let since = waits.then(|| known.unled.get(&group).copied().unwrap_or(now));
            unled.extend(since.map(|since| (group, since)));
            found.extend(missed(since, status.failed_copies.as_ref(), now).map(|why| (group, why)));
        }
        known.unled = unled;
        found
    }

    fn group_status(&self, group: GroupId) -> Option<GroupStatus> {
        match group {
            GroupId::CATALOG => Some(self.catalog.group().status()),
            _ => self.groups.get(group).map(|cohort| cohort.status()),
        }
    }

    /// Whether the replica here votes, or is not supposed to.
    pub(crate) fn votes(&self, group: GroupId) -> bool {
        self.group_status(group).is_some_and(|status| is_voter(&status))
            || !self.hosts(group).contains(&self.me().host)
    }

    /// The hosts that keep a group, according to the catalog.
    fn hosts(&self, group: GroupId) -> BTreeSet<HostId> {
        let state = self.catalog_state();
        match state.known_groups().find(|known| known.group == group) {
            _ if group == GroupId::CATALOG => state.catalog_hosts(),
            Some(known) => known.hosts,
            None => BTreeSet::new(),
        }
    }

    pub(crate) fn others(&self, group: GroupId) -> BTreeSet<ReplicaAddr> {
        let mut others = self.catalog_state().replicas(&self.hosts(group));
        others.remove(&self.me());
        others
    }

    /// Finds the replicas that must not vote any more, and records them. Returns the others that
    /// have to be rebuilt: their log is complete, but their rows are damaged.
    async fn find_lost(&self) -> BTreeMap<GroupId, String> {
        let (mut lost, mut damaged, mut unreadable) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut sort = |group: GroupId, failure: Option<Failure>| match failure {
            Some(Failure::Forgot(why)) => _ = lost.insert(group, why),
            Some(Failure::Damaged(why)) => _ = damaged.insert(group, why),
            _ => {}
        };
        sort(GroupId::CATALOG, self.catalog.group().failure());
        for (group, cohort) in self.groups.all() {
            let Some(RequestError::Damaged { detail }) = cohort.failure() else { continue };
            match cohort.status().failure {
                None => _ = unreadable.insert(group, (detail, cohort)),
                failure => sort(group, failure),
            }
        }
        damaged.extend(self.groups.damaged());
        let is_repeated = |group: &GroupId| {
            let renewed = self.rebuilds.state().renewed.get(group).copied();
            renewed.is_some_and(|at| at.elapsed() < DAMAGED_AGAIN)
        };
        damaged.retain(|group, _| !is_repeated(group));
        unreadable.retain(|group, _| !is_repeated(group) && !self.others(*group).is_empty());
        lost.extend(damaged);
        let noted = self.marks.lost();
        lost.retain(|group, _| !noted.contains_key(group) && !self.others(*group).is_empty());
        for (group, why) in &lost {
            tracing::error!(%group, why, "a replica has lost acknowledged writes, and will be rebuilt from the others");
        }
        if !lost.is_empty()
            && let Err(error) = self.marks.lose(lost).await
        {
            tracing::warn!(%error, "cannot record that a replica must not vote; retrying");
        }
        let mut found = BTreeMap::new();
        for (group, (why, cohort)) in unreadable {
            self.hand_over_now(&cohort).await;
            found.insert(group, why);
        }
        found
    }

    async fn rebuild(&self, group: GroupId, since: Instant) -> Result<RebuildStep, String> {
        let (others, open) = (self.others(group), self.groups.get(group));
        if let Some(why) = self.marks.why_lost(group) {
            // The replica may just have been opened when the loss was found.
            match &open {
                _ if group == GroupId::CATALOG => self.catalog.group().distrust(&why),
                Some(cohort) => cohort.distrust(&why),
                None => {}
            }
        }
        if others.is_empty() {
            return self.keep_the_only_copy(group, since, open).await;
        }
        let (replica_id, last) = match (&open, group) {
            (_, GroupId::CATALOG) => (self.catalog.group().replica_id(), self.catalog.group().last_entry()),
            (Some(cohort), _) => (cohort.replica_id(), cohort.last_entry()),
            (None, _) => {
                let drives = self.drive_set.clone();
                let replica_id = blocking(move || drives.replica_record(group))
                    .await
                    .map_err(|error| error.to_string())?;
                match replica_id.map_err(|error| error.to_string())? {
                    Some(ReplicaRecord::Exists(replica_id)) => (replica_id, None),
                    None => (ReplicaId::of_store(self.me().store), None),
                    // The others have confirmed it, and the deletion was interrupted.
                    Some(ReplicaRecord::Removed) => return self.begin_anew(group, None).await,
                }
            }
        };
        let peers: Arc<dyn Peers> = Arc::new(self.client.clone());
        let advice = ask_to_rebuild(&peers, group, replica_id, &others, ASK_WITHIN).await;
        match advice.may {
            true => self.begin_anew(group, open).await,
            false => self.wait_for_others(group, &advice, last, since, open).await,
        }
    }

    async fn begin_anew(&self, group: GroupId, open: Option<Cohort>) -> Result<RebuildStep, String> {
        let renewed = match (group, open) {
            (GroupId::CATALOG, _) => {
                let anew = (self.drives.clone(), ReplicaId(self.random_u64()));
                self.catalog.renew(Some(anew)).await
            }
            (_, Some(cohort)) => {
                self.groups.close(group);
                self.publish_routes();
                cohort.halt().await;
                self.delete_replica(group).await
            }
            (_, None) => self.delete_replica(group).await,
        };
        renewed.map(|()| RebuildStep::Renewed).map_err(|error| error.to_string())
    }

    /// Opens the replica with what it has.
    async fn trust(&self, group: GroupId, open: Option<Cohort>) -> Result<RebuildStep, String> {
        if group == GroupId::CATALOG {
            self.catalog.renew(None).await.map_err(|error| error.to_string())?;
        } else if let Some(cohort) = open {
            self.groups.close(group);
            self.publish_routes();
            cohort.halt().await;
        }
        Ok(RebuildStep::Trusted)
    }

    /// No other host keeps the group, so the replica cannot be rebuilt.
    async fn keep_the_only_copy(
        &self,
        group: GroupId,
        since: Instant,
        open: Option<Cohort>,
    ) -> Result<RebuildStep, String> {
        let knows = since.elapsed() >= KNOWN_AFTER
            && (group == GroupId::CATALOG
                || self.catalog.read_linearizable(Instant::now() + ASK_WITHIN).await.is_ok());
        if !knows || !self.others(group).is_empty() {
            return Ok(RebuildStep::Waits("the newest catalog, which lists the other replicas".to_owned()));
        }
        if self.hosts(group).contains(&self.me().host) {
            tracing::warn!(%group, "there is no other copy of this replica, so it continues with its own data");
        }
        self.trust(group, open).await
    }

    async fn wait_for_others(
        &self,
        group: GroupId,
        advice: &RebuildAdvice,
        last: Option<LastEntry>,
        since: Instant,
        open: Option<Cohort>,
    ) -> Result<RebuildStep, String> {
        let majority = "a majority of the other replicas with all writes".to_owned();
        if !advice.silent.is_empty() {
            let silent: Vec<String> = advice.silent.iter().map(HostId::to_string).collect();
            let silent = silent.join(", ");
            return Ok(RebuildStep::Waits(format!(
                "{majority}; {silent} does not respond: start it, nothing is lost"
            )));
        }
        let is_first = self.marks.why_lost(group).is_some() && advice.last_of_stopped <= last;
        if !is_first
            || since.elapsed() < GIVEN_UP_AFTER
            || self.reports(Instant::now() + ASK_WITHIN).await.led.contains_key(&group)
        {
            return Ok(RebuildStep::Waits(majority));
        }
        tracing::error!(
            %group,
            "all replicas respond, but no majority has all writes. This replica has the longest log \
             of those that have stopped, and continues with it; later writes may be lost although \
             they were acknowledged"
        );
        self.trust(group, open).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_does_not_get_its_rows_is_reported_when_that_lasts() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(missed(None, None, after(99)), None);
        assert_eq!(missed(Some(start), None, after(29)), None);
        let why = missed(Some(start), None, after(31)).unwrap();
        assert!(why.contains("no leader has sent it anything for 31 s"), "{why}");
        let mut failed = FailedCopies { log_end: 0, count: 1, since: start, why: "the disk is full".into() };
        assert_eq!(missed(None, Some(&failed), after(99)), None, "the next copy may be on its way");
        failed.count = 2;
        assert_eq!(missed(None, Some(&failed), after(29)), None);
        assert!(missed(None, Some(&failed), after(31)).unwrap().contains("the disk is full"));
    }
}
