//! Health diagnosis: whether a cell is healthy, what to do if it is not, and how many peer failures
//! it can tolerate.

use crate::alerts::{Alert, AlertKind};
use crate::format::count;
use crate::peer_names::PeerLabels;
use crate::status::{CellStatus, Health, PeerStatus, ReplicaStatus, ReportedAlert};
use serde::Serialize;
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};

/// The health diagnosis derived from a status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Diagnosis {
    /// Whether the cell is healthy.
    pub well: bool,
    /// A human-readable, one-line summary.
    pub summary: String,
    /// The number of additional peer failures that every cohort and the catalog can tolerate
    /// without losing quorum. `None` if there is no atlas.
    pub may_fail: Option<usize>,
    /// The active alerts, and faults that have not raised an alert yet.
    pub problems: Vec<CellProblem>,
}

/// An alert with its explanation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CellProblem {
    /// The alert.
    #[serde(flatten)]
    pub reported: ReportedAlert,
    /// What alerts of this kind mean.
    pub meaning: &'static str,
    /// The recommended action.
    pub action: &'static str,
}

/// Diagnoses the health of a cell from its status.
pub fn diagnose(status: &CellStatus) -> Diagnosis {
    let alerts = with_coming_alerts(status);
    let may_fail = may_fail(status);
    let faults = faults(status, &alerts);
    let silent = Vec::from_iter(status.peers.iter().filter(|it| is_silent(status, it)).map(|it| it.host));
    let verdict = match (faults.is_empty(), silent.is_empty()) {
        (true, true) => "Healthy".to_owned(),
        (true, false) => format!("No response from {}", PeerLabels::new(&status.peers).list(&silent)),
        (false, _) => faults.join(", "),
    };
    let is_unavailable = alerts.iter().any(|it| it.alert.kind == AlertKind::NoMajority);
    let margin = match may_fail.filter(|_| !is_unavailable) {
        None => String::new(),
        Some(0) if are_voters_changing(status) => {
            " Voters are changing; cannot tolerate the loss of a peer yet.".to_owned()
        }
        Some(0) if faults.is_empty() && !silent.is_empty() && has_three_replicas(status) => {
            " Cannot tolerate the loss of another peer.".to_owned()
        }
        Some(0) if faults.is_empty() && has_three_replicas(status) => {
            " A replica is catching up; cannot tolerate the loss of a peer yet.".to_owned()
        }
        Some(0) if faults.is_empty() || status.peers.len() == 1 => {
            " No fault tolerance: at least three replicas are required.".to_owned()
        }
        Some(0) => " Cannot tolerate the loss of another peer.".to_owned(),
        Some(1) => " Can tolerate the loss of 1 peer.".to_owned(),
        Some(peers) => format!(" Can tolerate the loss of {peers} peers."),
    };
    let problem = |reported: ReportedAlert| {
        let (meaning, action) = explain(reported.alert.kind);
        CellProblem { reported, meaning, action }
    };
    let problems = alerts.into_iter().map(problem).collect();
    Diagnosis { well: faults.is_empty(), summary: format!("{verdict}.{margin}"), may_fail, problems }
}

/// Returns the reported alerts, plus an alert for each fault that is already visible in the status.
/// Peers take a few seconds to raise those alerts themselves.
fn with_coming_alerts(status: &CellStatus) -> Vec<ReportedAlert> {
    let mut alerts = status.alerts.clone();
    let mut add = |kind, subject: String, detail: &str| {
        // Compare subjects only for `PeerDown` alerts. For other kinds, the reported subject may be
        // worded differently from the one built here.
        let is_same = |it: &Alert| it.kind == kind && (kind != AlertKind::PeerDown || it.subject == subject);
        if !status.alerts.iter().any(|it| is_same(&it.alert)) {
            let alert = Alert { kind, subject, detail: detail.to_owned() };
            alerts.push(ReportedAlert { alert, reported_by: status.host });
        }
    };
    for peer in status.peers.iter().filter(|peer| peer.health == Health::Down) {
        add(AlertKind::PeerDown, peer.host.to_string(), "the peer cannot be reached");
    }
    for index in leaderless(status) {
        add(AlertKind::NoMajority, numbered(status, &[index]), "there is currently no leader");
    }
    if lacks_catalog(status) {
        add(AlertKind::NoMajority, "the catalog".to_owned(), "there is currently no leader");
    }
    if status.atlas_version == 0 {
        add(AlertKind::NotServing, status.host.to_string(), "there is no atlas; apply one");
    }
    alerts
}

fn leaderless(status: &CellStatus) -> Vec<usize> {
    status.cohorts.iter().filter(|cohort| cohort.leader.is_none()).map(|cohort| cohort.index).collect()
}

fn lacks_catalog(status: &CellStatus) -> bool {
    status.catalog.version != 0 && status.catalog.leader.is_none()
}

/// Whether the atlas gives each cohort enough hosts to tolerate a failure.
fn has_three_replicas(status: &CellStatus) -> bool {
    status.cohorts.iter().all(|cohort| 3 <= cohort.target.len())
}

/// Whether any Raft group is changing its voters. Until the change commits, the group also needs a
/// majority of its old voters, which may be a single peer.
pub fn are_voters_changing(status: &CellStatus) -> bool {
    status.catalog.voters_changing || status.cohorts.iter().any(|cohort| cohort.voters_changing)
}

/// The voters of one Raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterSet {
    /// The hosts of which a majority is needed.
    pub hosts: BTreeSet<HostId>,
    /// The hosts that do not help to form a quorum even if they are up, because they lack the data.
    pub catching_up: BTreeSet<HostId>,
    /// Whether the configuration is joint or uncommitted, so a majority of `hosts` may not suffice.
    pub changing: bool,
}

impl VoterSet {
    /// Whether any majority of the hosts is a quorum.
    pub fn is_stable(&self) -> bool {
        !self.changing && self.catching_up.is_empty()
    }
}

/// The voters of each cohort, then those of the catalog, and then the other host sets that a move
/// or resharding depends on. Target hosts may take over at any time, even if one of them is down.
pub fn voter_sets(status: &CellStatus) -> Vec<VoterSet> {
    let stores: BTreeMap<_, _> = status.peers.iter().filter_map(|it| Some((it.host, it.store?))).collect();
    // A lost replica remains a voter until its successor on the same host has been promoted.
    let lacks_data = |it: &&ReplicaStatus| {
        !it.votes || it.copy.is_some() || stores.get(&it.host).is_some_and(|store| *store != it.store)
    };
    let cohorts = status.cohorts.iter().map(|cohort| {
        let voters = cohort.replicas.iter().filter(|it| it.votes).map(|it| it.host);
        // Only a leader reports the replicas, so fall back to the atlas.
        let hosts = if cohort.replicas.is_empty() { cohort.origin.clone() } else { voters.collect() };
        let lacking = cohort.replicas.iter().filter(lacks_data).map(|it| it.host);
        let catching_up = lacking.filter(|host| hosts.contains(host)).collect();
        VoterSet { hosts, catching_up, changing: cohort.voters_changing }
    });
    // A catalog member without a vote may be replacing a lost voter, so it counts as one.
    let members = &status.catalog.members;
    let catalog = VoterSet {
        hosts: members.iter().map(|it| it.host).collect(),
        catching_up: members.iter().filter(|it| it.votes == Some(false)).map(|it| it.host).collect(),
        changing: status.catalog.voters_changing,
    };
    let mut sets: Vec<_> = cohorts.chain([catalog]).collect();
    let targets = status.cohorts.iter().filter(|it| it.target != it.origin).map(|it| &it.target);
    let sources = status.resharding.as_ref().map_or(&[][..], |it| &it.from);
    for hosts in targets.chain(sources) {
        sets.push(VoterSet { hosts: hosts.clone(), catching_up: BTreeSet::new(), changing: false });
    }
    sets
}

/// Whether a peer shows signs of a failure, which gossip takes a few seconds to confirm. Only the
/// hosts of a cohort are always connected to each other.
fn is_silent(status: &CellStatus, peer: &PeerStatus) -> bool {
    let mut cohorts = status.cohorts.iter().filter(|it| it.origin.contains(&status.host));
    peer.unresponsive || !peer.connected && cohorts.any(|it| it.origin.contains(&peer.host))
}

/// The peers that can be relied on for a quorum: they respond, report no storage fault, and do not
/// depend on a relay, which could be the next peer to fail.
pub fn working_peers(status: &CellStatus) -> BTreeSet<HostId> {
    let is_about = |host: HostId, it: &ReportedAlert| match it.alert.kind {
        AlertKind::PeerDown | AlertKind::PeerRelayed | AlertKind::HostMissing => {
            it.alert.subject == host.to_string()
        }
        AlertKind::ReplicaFailed
        | AlertKind::ReplicaRebuilding
        | AlertKind::RecoveryNeeded
        | AlertKind::LogFailed
        | AlertKind::DiskFull
        | AlertKind::DriveFailed => it.reported_by == host,
        _ => false,
    };
    let healthy = status
        .peers
        .iter()
        .filter(|peer| peer.health == Health::Healthy && !is_silent(status, peer))
        .map(|peer| peer.host);
    healthy.filter(|host| !status.alerts.iter().any(|it| is_about(*host, it))).collect()
}

/// Whether the status was probably collected during an election or a leadership transfer: a Raft
/// group has no report from a leader, although a majority of its hosts responded.
pub fn is_leader_changing(status: &CellStatus) -> bool {
    let working = working_peers(status);
    let responded = |host: HostId| working.contains(&host);
    let unreported =
        status.cohorts.iter().map(|it| it.replicas.is_empty() && it.leader.is_none_or(responded));
    unreported.chain([lacks_catalog(status)]).zip(voter_sets(status)).any(|(is_unreported, voters)| {
        is_unreported && voters.hosts.len() / 2 < voters.hosts.iter().filter(|it| responded(**it)).count()
    })
}

/// The number of additional voter failures that the most vulnerable Raft group can tolerate without
/// losing quorum. A voter whose state is uncertain is treated as failed.
fn may_fail(status: &CellStatus) -> Option<usize> {
    if status.cohorts.is_empty() {
        return None;
    }
    if lacks_catalog(status) || !leaderless(status).is_empty() || are_voters_changing(status) {
        return Some(0);
    }
    let working = working_peers(status);
    let spare = |voters: &VoterSet| {
        let live = voters.hosts.difference(&voters.catching_up).filter(|&host| working.contains(host));
        live.count().saturating_sub(voters.hosts.len() / 2 + 1)
    };
    voter_sets(status).iter().map(spare).min()
}

/// Lists the problems, in a few words each. Empty if and only if there is no alert.
fn faults(status: &CellStatus, alerts: &[ReportedAlert]) -> Vec<String> {
    let labels = PeerLabels::new(&status.peers);
    let mut subjects: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for ReportedAlert { alert, .. } in alerts {
        subjects.entry(alert.kind.name()).or_default().push(labels.substitute(&alert.subject));
    }
    let mut faults = Vec::new();
    if let Some(down) = subjects.remove(AlertKind::PeerDown.name()) {
        faults.push(format!("{} down", count(down.len(), "peer")));
    }
    let leaderless = leaderless(status);
    let cohorts = (!leaderless.is_empty()).then(|| numbered(status, &leaderless));
    for unavailable in cohorts.into_iter().chain(lacks_catalog(status).then(|| "the catalog".to_owned())) {
        faults.push(format!("{unavailable} unavailable"));
        subjects.remove(AlertKind::NoMajority.name());
    }
    faults.extend(subjects.into_iter().map(|(name, subjects)| format!("{name} ({})", subjects.join(", "))));
    faults
}

/// Lists cohorts, or slices during resharding, by position: `cohorts 0, 2 and 3`. If there are
/// many, gives only the count.
fn numbered(status: &CellStatus, indices: &[usize]) -> String {
    let what = if status.resharding.is_some() { "slice" } else { "cohort" };
    match indices {
        [one] => format!("{what} {one}"),
        [few @ .., last] if few.len() < 8 => {
            let few: Vec<String> = few.iter().map(usize::to_string).collect();
            format!("{what}s {} and {last}", few.join(", "))
        }
        many => format!("{} of {}", many.len(), count(status.cohorts.len(), what)),
    }
}

/// Returns the meaning of an alert and the recommended action. A test compares these with the table
/// in `docs/operations/monitoring.md`.
pub fn explain(kind: AlertKind) -> (&'static str, &'static str) {
    match kind {
        AlertKind::NotServing => (
            "this peer cannot reach any leader, or there is no atlas",
            "see the alert details for the cause; check this peer's network and the other peers",
        ),
        AlertKind::NoMajority => (
            "a cohort has lost its quorum, so its rows cannot be read or written",
            "bring the peers back online to recover without data loss; if their disks are lost, see \
             RECOVERY.md",
        ),
        AlertKind::PeerDown => (
            "a peer's process, machine or network is down",
            "restart the peer; if it is permanently lost, replace it, or run `skein forget HOST` if \
             it held no rows",
        ),
        AlertKind::PeerRelayed => (
            "two running peers cannot connect to each other, so a third peer relays their traffic",
            "check the routes and firewalls between the two peers, and their advertised addresses; \
             keep the relay running until the alert clears",
        ),
        AlertKind::HostMissing => (
            "the atlas lists a host that has not joined, or was removed with `skein forget`",
            "start the host with an empty directory, or apply an atlas without it",
        ),
        AlertKind::HailUnanswered => (
            "an address from `--hail` or a ticket does not respond, `--hail-file` cannot be used, or \
             `--find` finds no peers",
            "correct or remove the address, or start that peer; if its ticket will never be used, run \
             `skein forget --revoke`",
        ),
        AlertKind::AddressUnresolved => (
            "the hostname in `--advertise-peer-addr` does not resolve yet",
            "wait if the DNS record is about to be created; otherwise, correct the hostname",
        ),
        AlertKind::ReplicaFailed => (
            "the disk has failed, corrupt data has no copy on another peer, or data was corrupted \
             again soon after a repair",
            "stop the peer, run `skein doctor DIR`, then replace its directory",
        ),
        AlertKind::ReplicaRebuilding => (
            "a replica has lost acknowledged data and is being rebuilt from other replicas, or a new \
             replica has waited 30 s for its rows because there is no leader or the transfer is \
             failing",
            "if the alert reports a cause, such as an unreachable peer or a full disk, fix it; \
             otherwise, no action is needed",
        ),
        AlertKind::RecoveryNeeded => (
            "a replica has stopped, and cannot be repaired automatically without risking acknowledged \
             writes",
            "start all surviving peers, then run `skein recover`",
        ),
        AlertKind::LogFailed => (
            "the disk failed to make a write durable",
            "restart the peer; crash recovery determines which writes reached the disk",
        ),
        AlertKind::DiskFull => (
            "the disk is full, so writes to the cohorts that this peer leads return 507",
            "free some disk space; writes resume automatically",
        ),
        AlertKind::DriveFailed => (
            "an additional drive is missing, broken or out of date, so its replicas are offline",
            "reconnect the drive and restart the peer, or replace the drive",
        ),
        AlertKind::DriveStuck => (
            "a replica cannot be moved to another drive; the alert gives the reason",
            "attach a drive with enough free space; the peer retries automatically",
        ),
        AlertKind::LinkStalled => (
            "replication from another cell in the group has been stalled for 10 s",
            "run `skein group status` to see the cause; replication resumes automatically",
        ),
        AlertKind::CellClockAhead => (
            "the clock of another cell in the group is more than a second ahead; at 10 s or more, \
             writes from that cell are delayed",
            "correct whichever clock is wrong",
        ),
        AlertKind::CellBeyondRetention => (
            "history is no longer retained for another cell, because that cell has been unreachable \
             for longer than `keep`, or disk space is low",
            "bring the cell back online, which starts a full sync, or remove it from the group",
        ),
        AlertKind::CellsDiffer => (
            "a consistency check has found rows that differ between two cells in a group",
            "list the rows with `skein group check`, then run `skein group repair` in both cells",
        ),
        AlertKind::AppStalled => (
            "an app has dead letters or events that are a minute overdue, a trigger's table no longer \
             exists, or the app is paused",
            "find the cause with `skein app top` and `skein app log`; start the app's workers, or fix \
             the app and run `skein app dead-letters APP --retry all`",
        ),
        AlertKind::CertificateExpiring => (
            "a peer's certificate or its CA has expired, or expires within 14 days or a fifth of its \
             validity period, whichever is shorter",
            "replace the certificate files; the peer reloads them within 10 s",
        ),
        AlertKind::TokenExpiring => (
            "a token that has not been replaced has expired, or expires within 14 days or a fifth of \
             its validity period, whichever is shorter",
            "run `skein user token NAME --replace`, or revoke the token",
        ),
        AlertKind::CellRolledBack => (
            "this cell has lost writes that other cells in the group may still have; the group's \
             tables return 503 until those writes have been fetched",
            "no action is needed if all cells are reachable; otherwise, start the missing cell, or \
             apply a group document without it (with two cells, run `skein group remove`)",
        ),
        AlertKind::GroupStuck => (
            "an initial copy, a change of writer or a full sync has made no progress for a minute, \
             or a restored cell has not rejoined its group",
            "run `skein group status` in each cell to see what the operation is waiting for; if it is \
             waiting for a lost cell, run `skein group failover`",
        ),
        AlertKind::DivergentWrites => (
            "a failover has left out acknowledged writes, or a new replica had rows of its own; they are \
             kept for 90 days",
            "list the writes with `skein group divergent`, then apply or discard them",
        ),
        AlertKind::JobFailing => (
            "a background job has crashed, or has been failing for five minutes",
            "run `skein job list` to see the error; a crashed job runs again when its peer restarts",
        ),
        AlertKind::IndexStuck => (
            "an index is not ready, because rows have duplicate values or cannot be indexed",
            "find the rows with `skein table list`, then change or delete them, or remove the index",
        ),
        AlertKind::DiskSlow => (
            "disk writes are hanging, or are several times slower than on the other peers; leadership \
             moves to other peers until the disk recovers",
            "check the drive, and look for other programs that are using it",
        ),
        AlertKind::ClockOff => (
            "a machine's clock differs from the other peers' clocks by more than a second",
            "correct the clock",
        ),
        AlertKind::TimesAhead => (
            "rows have timestamps in the future, because a clock was ahead",
            "correct the clock, then run `skein rewind --expired`",
        ),
        AlertKind::ClockStepped => (
            "the wall clocks have stepped, and the cell time has not followed them",
            "see the step with `skein clock show`; correct the clocks or, if they are right, run `skein \
             clock accept`",
        ),
        AlertKind::RetentionShortened => (
            "a disk is nearly full, so tables with the default retention keep less history",
            "free or add disk space; set `retain` on the tables whose history matters more than new \
             writes",
        ),
        AlertKind::ZoneAtRisk => (
            "a majority of a cohort's replicas is in one zone, although there are enough zones",
            "move replicas to other zones with `skein atlas apply --spread all`",
        ),
        AlertKind::BackupLate => (
            "backups are failing, or are more than a minute behind",
            "check the alert for the backup target's response, and see the backup guide",
        ),
        AlertKind::BackupUnverified => (
            "backups are damaged, or cannot be verified or pruned",
            "list the affected files with `skein backup verify TARGET --read`; after the next full \
             backup, run `skein backup prune TARGET --damaged` to clear the alert",
        ),
        AlertKind::NoRoomToReclaim => (
            "reclaiming disk space needs more temporary space than is available",
            "free some space on that drive, or move cohorts to other peers",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Builds the status of a cell with five healthy peers, all of which replicate the catalog.
    /// `cohorts` lists the hosts of each cohort.
    fn status(cohorts: &[&[u64]]) -> CellStatus {
        let peer = |host| {
            json!({"host": HostId(host), "isMe": false, "health": "healthy", "connected": true, "draining": false,
                "cohorts": 0, "leads": 0, "votes": true})
        };
        let cohort = |(index, hosts): (usize, &&[u64])| {
            let hosts: Vec<HostId> = hosts.iter().copied().map(HostId).collect();
            let replicas: Vec<_> =
                hosts.iter().map(|host| json!({"host": host, "store": "1", "votes": true})).collect();
            json!({"index": index, "group": 1, "state": "settled", "origin": hosts, "target": hosts,
                "leader": hosts[0], "term": 1, "committed": 1, "replicas": replicas})
        };
        let peers = [1, 2, 3, 4, 5].map(peer);
        serde_json::from_value(json!({
            "cell": "1", "host": "1", "atlasVersion": 4, "alerts": [], "peers": peers,
            "cohorts": cohorts.iter().enumerate().map(cohort).collect::<Vec<_>>(),
            "catalog": {"version": 9, "schemaVersion": 1, "term": 1, "leader": "1", "members": peers}
        }))
        .unwrap()
    }

    #[test]
    fn the_summary_names_an_unresponsive_peer_before_it_is_declared_down() {
        let mut status = status(&[&[1, 2, 3]]);
        status.peers[2].unresponsive = true;
        let expected = format!("No response from {}. Cannot tolerate the loss of another peer.", HostId(3));
        assert_eq!(diagnose(&status).summary, expected);
    }

    #[test]
    fn no_peer_may_fail_while_two_of_three_voters_depend_on_a_relay() {
        let mut status = status(&[&[1, 2, 3]]);
        let alert =
            Alert { kind: AlertKind::PeerRelayed, subject: HostId(3).to_string(), detail: String::new() };
        status.alerts.push(ReportedAlert { alert, reported_by: HostId(2) });
        assert_eq!(diagnose(&status).may_fail, Some(0));
    }

    #[test]
    fn a_new_leader_is_expected_only_if_a_majority_responds() {
        for (leader, silent, expected) in
            [(None, 0, true), (None, 1, true), (None, 2, false), (Some(3), 0, true), (Some(3), 1, false)]
        {
            let mut status = status(&[&[3, 4, 5]]);
            status.peers[2..][..silent].iter_mut().for_each(|it| it.unresponsive = true);
            assert!(!is_leader_changing(&status));
            (status.cohorts[0].leader, status.cohorts[0].replicas) = (leader.map(HostId), Vec::new());
            assert_eq!(is_leader_changing(&status), expected, "{leader:?}, {silent} unresponsive");
        }
        let mut status = status(&[&[1, 2, 3]]);
        status.catalog.leader = None;
        assert!(is_leader_changing(&status));
    }

    #[test]
    fn no_peer_may_fail_until_a_change_of_voters_is_committed() {
        let (mut cohort, mut catalog) = (status(&[&[1, 2, 3]]), status(&[&[1, 2, 3]]));
        (cohort.cohorts[0].voters_changing, catalog.catalog.voters_changing) = (true, true);
        assert_eq!([&cohort, &catalog].map(|it| diagnose(it).may_fail), [Some(0); 2]);
        assert_eq!(
            diagnose(&cohort).summary,
            "Healthy. Voters are changing; cannot tolerate the loss of a peer yet."
        );
    }

    #[test]
    fn both_sides_of_a_move_or_resharding_need_a_quorum() {
        let (mut status, others) = (status(&[&[1, 2, 3]]), BTreeSet::from([3, 4, 5].map(HostId)));
        status.peers[4].health = Health::Down;
        assert_eq!(diagnose(&status).may_fail, Some(1));

        let mut moving = status.clone();
        moving.cohorts[0].target = others.clone();
        assert_eq!(diagnose(&moving).may_fail, Some(0));

        let change = json!({"from": [others], "to": [], "slices": 1, "moved": 1, "cancelled": false});
        status.resharding = serde_json::from_value(change).unwrap();
        assert_eq!(diagnose(&status).may_fail, Some(0));
    }

    #[test]
    fn a_replica_that_is_catching_up_is_not_reported_as_missing() {
        let mut three = status(&[&[1, 2, 3]]);
        three.cohorts[0].replicas[2].votes = false;
        assert!(diagnose(&three).summary.contains("A replica is catching up"));
        assert!(diagnose(&status(&[&[1, 2]])).summary.contains("three replicas"));
    }

    #[test]
    fn the_weakest_cohort_or_the_catalog_decides_how_many_peers_may_fail() {
        let mut five = status(&[&[1, 2, 3, 4, 5]]);
        assert_eq!(diagnose(&five).summary, "Healthy. Can tolerate the loss of 2 peers.");
        assert_eq!(diagnose(&status(&[&[1, 2, 3, 4, 5], &[1, 2, 3]])).may_fail, Some(1));
        five.cohorts[0].replicas[3..].iter_mut().for_each(|replica| replica.votes = false);
        assert_eq!(diagnose(&five).may_fail, Some(1), "replicas that catch up do not count");

        let mut three = status(&[&[1, 2, 3]]);
        three.peers[4].health = Health::Down;
        assert_eq!(diagnose(&three).summary, "1 peer down. Can tolerate the loss of 1 peer.");
        let alert = Alert { kind: AlertKind::LogFailed, subject: "log".into(), detail: String::new() };
        three.alerts.push(ReportedAlert { alert, reported_by: HostId(4) });
        assert_eq!(diagnose(&three).may_fail, Some(0), "the catalog has three working voters of five");
    }

    #[test]
    fn cohorts_without_a_leader_are_problems_before_their_alerts_arrive() {
        let mut status = status(&[&[1], &[2], &[3]]);
        status.cohorts[1..].iter_mut().for_each(|cohort| cohort.leader = None);
        let diagnosis = diagnose(&status);
        assert_eq!((diagnosis.well, diagnosis.summary.as_str()), (false, "cohorts 1 and 2 unavailable."));
        assert_eq!(diagnosis.problems[1].reported.alert.subject, "cohort 2");
        assert_eq!(numbered(&status, &[0; 10]), "10 of 3 cohorts");
    }

    #[test]
    fn voters_are_unstable_throughout_the_replacement_of_a_lost_replica() {
        let judge = |it: &CellStatus| (diagnose(it).may_fail, voter_sets(it).iter().all(VoterSet::is_stable));
        let with_learner = |host| {
            let mut status = status(&[&[1, 2, 3, host]]);
            status.cohorts[0].replicas[3].votes = false;
            status
        };
        assert_eq!(judge(&with_learner(4)), (Some(1), true), "a move leaves the voters intact");
        let [mut new_directory, mut joint, mut catalog] = [(); 3].map(|()| status(&[&[1, 2, 3]]));
        new_directory.peers[2].store = Some(skein_model::StoreId(2));
        joint.cohorts[0].voters_changing = true;
        catalog.catalog.members[3..].iter_mut().for_each(|member| member.votes = Some(false));
        assert_eq!([&new_directory, &with_learner(3), &joint, &catalog].map(judge), [(Some(0), false); 4]);
    }
}
