//! `skein drain`, `skein rejoin` and `skein forget`: commands for managing a peer before and after
//! machine maintenance.

use crate::admin::{connection, unreachable};
use crate::args::{DrainArgs, ForgetArgs, RejoinArgs};
use crate::client::{Call, Connection, HttpResponse};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::confirmed;
use crate::progress;
use crate::signals::Stops;
use crate::status::fetch;
use http::{Method, StatusCode};
use skein_api::alerts::AlertKind;
use skein_api::operating::{is_leader_changing, voter_sets, working_peers};
use skein_api::peer_names::PeerLabels;
use skein_api::status::{CellStatus, CohortStatus, Health, UNRESPONSIVE_AFTER};
use skein_model::HostId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The status polling interval while a peer drains.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Runs `skein drain`.
pub async fn drain(args: DrainArgs) -> Result<Exit, CliError> {
    let what = "cannot drain the peer";
    let mut admin = connection(&args.admin, what)?;
    let answer = admin.call(Call::new(Method::POST, "/admin/drain")).await;
    done(answer.map_err(|e| unreachable(&args.admin, what, &e))?, what)?;
    if !args.wait {
        output::out(
            "draining: the peer is transferring leadership to other peers; follow the progress with `skein \
             status`, or cancel with `skein rejoin`",
        );
        return Ok(Exit::Done);
    }
    let mut stops = Stops::listen();
    let began = Instant::now();
    let spinner = progress::spinner("");
    loop {
        let is_fresh = UNRESPONSIVE_AFTER <= began.elapsed();
        let status = fetch(&mut admin, &args.admin, what).await?;
        if !status.peers.iter().any(|it| it.is_me && it.draining) {
            return Err(CliError::new(Exit::Failed, "the peer is no longer draining")
                .because("`skein rejoin` has ended the drain, or another peer has responded at this URL")
                .next("run this command again, with a URL that does not pass through a load balancer"));
        }
        let (held, risk) = (Held::of(&status), QuorumRisk::of(&status));
        let looks_safe =
            held.is_nothing() && risk.down.is_empty() && risk.relayed.is_empty() && !risk.changing;
        if looks_safe && is_fresh {
            if risk.too_few_voters {
                output::err(
                    "warning: a cohort or the catalog has fewer than three voting replicas, and will be \
                     unavailable while this peer is stopped",
                );
                output::out("drained: the peer leads no cohort");
            } else {
                output::out(
                    "drained: the peer leads no cohort, so you can stop it without delaying requests",
                );
            }
            return Ok(Exit::Done);
        }
        if held.only_here() {
            return Err(CliError::new(
                Exit::Failed,
                "the peer cannot transfer leadership of some of its Raft groups",
            )
            .because(held.describe())
            .next(
                "move these cohorts to other peers with `skein atlas apply`, \
                       or end the drain with `skein rejoin`",
            ));
        }
        let labels = PeerLabels::new(&status.peers);
        let (down, relayed) = (labels.list(&risk.down), labels.list(&risk.relayed));
        if !looks_safe && args.within.0 <= began.elapsed() {
            if !risk.relayed.is_empty() {
                return Err(CliError::new(Exit::Failed, "stopping this peer could cause a loss of quorum")
                    .because(format!("these peers depend on a relay, which may be this peer: {relayed}"))
                    .next(
                        "repair the links that `skein status` reports as `peer-relayed`; then run this \
                         command again, or end the drain with `skein rejoin`",
                    ));
            }
            if !risk.down.is_empty() {
                return Err(CliError::new(Exit::Failed, "stopping this peer would cause a loss of quorum")
                    .because(format!(
                        "other voters are unreachable, drained, faulty or catching up after {}: {down}",
                        args.within
                    ))
                    .next(
                        "check this peer's network, or restart, rejoin or replace those peers; then run this \
                         command again, or end the drain with `skein rejoin`",
                    ));
            }
            if risk.changing {
                return Err(CliError::new(Exit::Failed, "stopping this peer could cause a loss of quorum")
                    .because(format!("voters or leaders are still changing after {}", args.within))
                    .next("run this command again to continue waiting"));
            }
            return Err(CliError::new(
                Exit::Failed,
                format!("the peer still leads some Raft groups after {}", args.within),
            )
            .because(held.describe())
            .next(
                "check `skein status` for replicas that are behind or missing; \
                       run this command again to continue waiting",
            ));
        }
        let text = if looks_safe {
            "checking that the other voters respond".to_owned()
        } else if !risk.relayed.is_empty() {
            format!("waiting for direct connections to {relayed}")
        } else if !risk.down.is_empty() {
            format!("waiting for {down} to return, because this peer is needed for a quorum")
        } else if risk.changing {
            "waiting for a change of voters or leaders".to_owned()
        } else {
            held.describe()
        };
        if progress::update(&spinner, &text) {
            output::out(&text);
        }
        tokio::select! {
            biased;
            exit = stops.next() => {
                output::out("the peer continues to transfer leadership in the background; to cancel the \
                    drain, run `skein rejoin`");
                return Ok(exit);
            }
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}

/// Runs `skein rejoin`.
pub async fn rejoin(args: RejoinArgs) -> Result<Exit, CliError> {
    let what = "cannot end the drain";
    let mut admin = connection(&args.admin, what)?;
    let answer = admin.call(Call::new(Method::POST, "/admin/rejoin")).await;
    done(answer.map_err(|e| unreachable(&args.admin, what, &e))?, what)?;
    output::out("rejoined: leadership will move back to the peer within a few seconds");
    Ok(Exit::Done)
}

/// Runs `skein forget`.
pub async fn forget(args: ForgetArgs) -> Result<Exit, CliError> {
    let what = format!("cannot forget {}", args.host);
    let mut admin = connection(&args.admin, &what)?;
    let status = fetch(&mut admin, &args.admin, &what).await?;
    let peer = status.peers.iter().find(|peer| peer.host == args.host);
    match peer {
        None if args.revoke => output::err(format_args!(
            "warning: {} is not a member of this cell. Check the ID, unless it belongs to an unused \
             ticket.\nThis will permanently revoke the ID.",
            args.host
        )),
        _ if args.revoke => output::out(format_args!(
            "This will disconnect {}, mark its data directory as lost, and permanently revoke its ID.",
            args.host
        )),
        Some(peer) if peer.connected => {
            return Err(CliError::new(Exit::Failed, what)
                .because(format!("{} is running and connected, so its directory is not lost", peer.host))
                .next(
                    "to mark the directory as lost anyway, stop the host first; if the host was stolen, \
                     add --revoke",
                ));
        }
        _ if peer.is_none_or(|peer| peer.store.is_none()) => output::out(format_args!(
            "The cell has no record of a data directory for {}. If the host has never joined, this will \
             revoke its ticket or certificate.",
            args.host
        )),
        _ => output::out(format_args!(
            "This will permanently mark the data directory of {} as lost. If the directory still exists, \
             never start a server on it again.",
            args.host
        )),
    }
    if args.revoke && status.peers.iter().any(|it| it.draining && it.host != args.host) {
        output::err(
            "warning: another peer is drained, and may now be needed for a quorum; run `skein drain --wait` \
             again before you stop that peer",
        );
    }
    if status.resharding.is_some() {
        output::out(
            "Resharding is in progress. If this host is needed for a majority of a new cohort, the writes \
             that this cohort has acknowledged may be lost.",
        );
    }
    if !args.yes && !confirmed()? {
        output::out("nothing changed");
        return Ok(Exit::Done);
    }
    let Forgotten { forgotten, revoked } = ask_to_forget(&mut admin, &args, &what).await?;
    if revoked {
        output::out(format_args!(
            "revoked: the connected peers no longer accept {}; a replacement needs a new ID (`skein tickets \
             --new-id`)\nif its key was stolen, also rotate the CA, because clients and isolated peers \
             still trust the key",
            args.host
        ));
        // The revocation has succeeded, so a failure to refresh the status is not an error.
        let latest = fetch(&mut admin, &args.admin, &what).await;
        let latest = latest.as_ref().unwrap_or(&status);
        let missed = unreachable_members(latest, args.host);
        if !missed.is_empty() {
            output::err(format_args!(
                "warning: these peers are disconnected or unhealthy, and may have missed the revocation: \
                 {}\nIf such a peer is running but partitioned from the cell, stop it and replace it.",
                PeerLabels::new(&latest.peers).list(&missed)
            ));
        }
    } else if !forgotten && peer.is_none() {
        return Err(CliError::new(Exit::Failed, what)
            .because("the cell does not know this host")
            .next("check the host ID with `skein status`"));
    } else if forgotten {
        output::out(format_args!(
            "forgotten: start {} with an empty directory, and with a new ticket or certificate if it had \
             one; the other peers will then replicate the data to it",
            args.host
        ));
    } else {
        output::out(format_args!(
            "the cell has no record of a data directory for {}; nothing changed. To revoke the host's \
             ticket, add --revoke",
            args.host
        ));
    }
    Ok(Exit::Done)
}

#[derive(serde::Deserialize)]
struct Forgotten {
    forgotten: bool,
    revoked: bool,
}

async fn ask_to_forget(admin: &mut Connection, args: &ForgetArgs, what: &str) -> Result<Forgotten, CliError> {
    let revoke = if args.revoke { "&revoke" } else { "" };
    let call = Call::new(Method::POST, format!("/admin/forget?host={}{revoke}", args.host));
    let answer = admin.call(call).await.map_err(|e| {
        unreachable(&args.admin, what, &e).next("the command may have succeeded; it is safe to run it again")
    })?;
    let answer = done(answer, what)?;
    serde_json::from_slice::<Forgotten>(&answer.body).map_err(|e| {
        CliError::new(Exit::Failed, what).because(format!("cannot parse the server's response: {e}"))
    })
}

fn done(answer: HttpResponse, what: &str) -> Result<HttpResponse, CliError> {
    match answer.status {
        StatusCode::OK => Ok(answer),
        _ => Err(CliError::new(Exit::Failed, what).because(answer.explanation())),
    }
}

/// The other members that may not yet know about this revocation.
fn unreachable_members(status: &CellStatus, revoked: HostId) -> Vec<HostId> {
    let others = status.peers.iter().filter(|peer| !peer.is_me && peer.host != revoked);
    others.filter(|peer| !peer.connected || peer.health != Health::Healthy).map(|peer| peer.host).collect()
}

/// The reasons that a Raft group would lose its quorum if the reporting peer stopped.
#[derive(Default)]
struct QuorumRisk {
    /// The unhealthy voters in groups that could tolerate losing this peer if those voters were
    /// healthy.
    down: BTreeSet<HostId>,
    /// The peers with relayed connections. Any peer can be a relay, even one without replicas.
    relayed: BTreeSet<HostId>,
    /// Whether the peer votes in a group that is too small to tolerate losing any voter.
    too_few_voters: bool,
    /// Whether any group is changing its voters or its leader. The status may omit the old voters,
    /// so this peer may be needed even by a group that does not list it. Without a leader, it is
    /// unknown whether the other voters can reach each other.
    changing: bool,
}

impl QuorumRisk {
    fn of(status: &CellStatus) -> QuorumRisk {
        let (mut up, groups) = (working_peers(status), voter_sets(status));
        // A drained peer may be stopped at any time.
        for peer in status.peers.iter().filter(|it| it.draining) {
            up.remove(&peer.host);
        }
        let changing = groups.iter().any(|it| it.changing) || is_leader_changing(status);
        let mut risk = QuorumRisk { changing, ..QuorumRisk::default() };
        for voters in groups.iter().filter(|voters| voters.hosts.contains(&status.host)) {
            let others = voters.hosts.iter().copied().filter(|host| *host != status.host);
            let (remaining, down): (Vec<HostId>, Vec<HostId>) =
                others.partition(|host| up.contains(host) && !voters.catching_up.contains(host));
            if voters.hosts.len() < 3 {
                risk.too_few_voters = true;
            } else if remaining.len() <= voters.hosts.len() / 2 {
                risk.down.extend(down);
            }
        }
        let relayed = status.alerts.iter().filter(|it| it.alert.kind == AlertKind::PeerRelayed);
        risk.relayed = relayed.filter_map(|it| it.alert.subject.parse().ok()).collect();
        risk
    }
}

/// The Raft groups that a peer still leads.
struct Held {
    /// Cohorts that another replica can lead.
    shared: Vec<usize>,
    /// Cohorts that have this peer as their only replica.
    alone: Vec<usize>,
    /// Whether the peer leads the catalog and other peers also have catalog replicas.
    catalog: bool,
}

impl Held {
    fn of(status: &CellStatus) -> Held {
        let me = status.host;
        let led = status.cohorts.iter().filter(|cohort| cohort.leader == Some(me));
        let (alone, shared): (Vec<_>, Vec<_>) = led.partition(|cohort| {
            // A cohort that is moving off this peer does not count as `alone`, because it will soon
            // have other replicas.
            cohort.origin.len() == 1 && cohort.target.iter().all(|host| *host == me)
        });
        let catalog = &status.catalog;
        let indices = |cohorts: Vec<&CohortStatus>| cohorts.iter().map(|c| c.index).collect();
        Held {
            shared: indices(shared),
            alone: indices(alone),
            catalog: catalog.leader == Some(me) && 1 < catalog.members.len(),
        }
    }

    fn is_nothing(&self) -> bool {
        self.shared.is_empty() && self.alone.is_empty() && !self.catalog
    }

    fn only_here(&self) -> bool {
        self.shared.is_empty() && !self.catalog && !self.alone.is_empty()
    }

    fn describe(&self) -> String {
        let mut parts = Vec::new();
        if !self.shared.is_empty() {
            parts.push(format!("the peer still leads {}", cohorts(&self.shared)));
        }
        if self.catalog {
            parts.push("the peer still leads the catalog".to_owned());
        }
        if !self.alone.is_empty() {
            parts.push(format!("no other peer has the rows of {}", cohorts(&self.alone)));
        }
        parts.join("; ")
    }
}

/// Lists up to eight cohorts by index. For more than eight, gives only the count.
fn cohorts(indices: &[usize]) -> String {
    match indices {
        [one] => format!("cohort {one}"),
        few if few.len() <= 8 => {
            let words: Vec<String> = few.iter().map(usize::to_string).collect();
            format!("cohorts {}", words.join(", "))
        }
        many => format!("{} cohorts", many.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn held(cohorts: serde_json::Value, catalog_leader: &str, members: &[&str]) -> Held {
        Held::of(&status(cohorts, catalog_leader, members))
    }

    fn status(cohorts: serde_json::Value, catalog_leader: &str, members: &[&str]) -> CellStatus {
        let peer = |host: u64| {
            json!({"host": HostId(host), "isMe": host == 1, "health": "healthy", "connected": true,
                "draining": false, "cohorts": 0, "leads": 0})
        };
        let peers: Vec<_> = (1..=5).map(peer).collect();
        let members: Vec<_> =
            members.iter().map(|host| json!({"host": host, "peerAddr": null, "httpAddr": null})).collect();
        serde_json::from_value(json!({
            "cell": "0xC", "host": "0x1", "atlasVersion": 4, "alerts": [], "peers": peers, "cohorts": cohorts,
            "catalog": {"version": 9, "schemaVersion": 1, "term": 1, "commitIndex": null,
                        "leader": catalog_leader, "members": members}
        }))
        .unwrap()
    }

    fn cohort(index: usize, leader: &str, hosts: &[&str]) -> serde_json::Value {
        let replicas: Vec<_> =
            hosts.iter().map(|host| json!({"host": host, "store": "1", "votes": true})).collect();
        json!({"index": index, "group": index + 1, "state": "settled", "origin": hosts, "target": hosts,
            "leader": leader, "preferred": null, "term": 1, "committed": 1, "replicas": replicas, "bytes": 1,
            "moving": null, "failure": null})
    }

    #[test]
    fn a_peer_that_leads_nothing_is_drained_whatever_it_holds() {
        let held = held(json!([cohort(0, "0x2", &["0x1", "0x2", "0x3"])]), "0x2", &["0x1", "0x2", "0x3"]);
        assert!(held.is_nothing() && !held.only_here());
    }

    #[test]
    fn what_is_left_is_told_and_what_nobody_else_has_ends_the_wait() {
        let three = ["0x1", "0x2", "0x3"];
        let both = held(json!([cohort(0, "0x1", &three), cohort(1, "0x1", &["0x1"])]), "0x1", &three);
        assert!(!both.is_nothing() && !both.only_here());
        assert_eq!(
            both.describe(),
            "the peer still leads cohort 0; the peer still leads the catalog; no other peer has the rows \
             of cohort 1"
        );
        let alone = held(json!([cohort(1, "0x1", &["0x1"])]), "0x1", &["0x1"]);
        assert!(alone.only_here());
    }

    #[test]
    fn a_drain_waits_only_for_voters_that_a_quorum_needs() {
        let risk = |hosts: &[&str], catalog: &[&str]| {
            let mut status = status(json!([cohort(0, "0x2", hosts)]), "0x2", catalog);
            status.peers[2].health = Health::Down;
            let risk = QuorumRisk::of(&status);
            (Vec::from_iter(risk.down), risk.too_few_voters)
        };
        let five = ["0x1", "0x2", "0x3", "0x4", "0x5"];
        assert_eq!(risk(&five[..3], &five), (vec![HostId(3)], false));
        assert_eq!(risk(&five, &five[..3]), (vec![HostId(3)], false));
        assert_eq!(risk(&five, &five), (vec![], false));
        assert_eq!(risk(&five[1..4], &five), (vec![], false));
        assert_eq!(risk(&five[..2], &five), (vec![], true));
    }

    #[test]
    fn a_drain_waits_for_an_election() {
        let mut status = status(json!([]), "0x2", &["0x1", "0x2", "0x3"]);
        assert!(!QuorumRisk::of(&status).changing);
        status.catalog.leader = None;
        assert!(QuorumRisk::of(&status).changing);
    }

    #[test]
    fn disconnected_and_unhealthy_members_may_miss_a_revocation() {
        let mut status = status(json!([]), "0x1", &["0x1"]);
        status.peers[..3].iter_mut().for_each(|peer| peer.connected = false);
        status.peers[3].health = Health::Suspected;
        assert_eq!(unreachable_members(&status, HostId(2)), [HostId(3), HostId(4)]);
    }

    #[test]
    fn many_cohorts_are_counted_rather_than_listed() {
        assert_eq!(cohorts(&[7]), "cohort 7");
        assert_eq!(cohorts(&[1, 2]), "cohorts 1, 2");
        assert_eq!(cohorts(&[0; 9]), "9 cohorts");
    }

    #[test]
    fn a_drain_does_not_rely_on_a_voter_whose_log_has_failed() {
        use skein_api::alerts::{Alert, AlertKind};
        let three = ["0x1", "0x2", "0x3"];
        let mut status = status(json!([cohort(0, "0x2", &three)]), "0x2", &three);
        let alert = Alert { kind: AlertKind::LogFailed, subject: String::new(), detail: String::new() };
        status.alerts.push(skein_api::status::ReportedAlert { alert, reported_by: HostId(3) });
        assert_eq!(QuorumRisk::of(&status).down, BTreeSet::from([HostId(3)]));
    }

    #[test]
    fn a_drain_does_not_rely_on_a_voter_that_is_drained_or_has_just_failed() {
        let three = ["0x1", "0x2", "0x3"];
        for state in [(true, false, true), (true, true, false), (false, false, false)] {
            let mut status = status(json!([cohort(0, "0x2", &three)]), "0x2", &three);
            let peer = &mut status.peers[2];
            (peer.connected, peer.unresponsive, peer.draining) = state;
            assert_eq!(QuorumRisk::of(&status).down, BTreeSet::from([HostId(3)]), "{state:?}");
        }
    }

    #[test]
    fn a_drain_waits_until_a_promotion_has_committed() {
        let three = ["0x1", "0x2", "0x3"];
        let mut status = status(json!([cohort(0, "0x2", &three)]), "0x2", &three);
        status.catalog.members[2].votes = Some(false);
        assert_eq!(QuorumRisk::of(&status).down, BTreeSet::from([HostId(3)]));
        status.catalog.members[2].votes = Some(true);
        for changing in [true, false] {
            status.catalog.voters_changing = changing;
            let risk = QuorumRisk::of(&status);
            assert_eq!((risk.changing, risk.down.len()), (changing, 0));
        }
    }
}
