//! `skein status`: shows peers, cohorts, moves and the catalog, as one peer sees them.

mod partitions;

use crate::admin::{connection, parse, request};
use crate::args::{AdminArgs, StatusArgs};
use crate::client::{Call, Connection};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use http::Method;
use skein_api::format::size;
use skein_api::operating::{self, VoterSet, diagnose, voter_sets};
use skein_api::peer_names::PeerLabels;
use skein_api::status::{CellStatus, CohortState, CohortStatus, Health, MoveStatus, PeerStatus};
use skein_model::HostId;
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Runs `skein status`.
pub async fn run(args: StatusArgs) -> Result<Exit, CliError> {
    let what = "cannot show the status";
    let mut admin = connection(&args.admin, what)?;
    let (status, json) = fetch_with_text(&mut admin, &args.admin, what).await?;
    // Scripts poll with `--check`, and should not keep the cell counting rows.
    let partitions = if args.check { None } else { partitions::fetch(&mut admin).await };
    if args.json {
        output::out(partitions::add_to_status(json, partitions))
    } else {
        output::verdict(diagnose(&status).well, render(&status).trim_end());
        if serde_json::from_str::<serde_json::Value>(&json).is_ok_and(|body| body["open"] == true) {
            output::out(
                "no users: any client that can reach the server has full access; see `skein user add`",
            );
        }
        partitions.into_iter().flat_map(partitions::render).for_each(output::out);
        crate::geo::summary(&mut admin).await.into_iter().for_each(output::out);
    }
    let working = operating::working_peers(&status);
    let is_intact = |voters: &VoterSet| voters.is_stable() && voters.hosts.is_subset(&working);
    if args.check && diagnose(&status).well && !voter_sets(&status).iter().all(is_intact) {
        output::err("voters are changing, catching up or not responding; wait before you stop a peer");
        return Ok(Exit::Failed);
    }
    Ok(if args.check && !diagnose(&status).well { Exit::Failed } else { Exit::Done })
}

/// Requests the current status.
pub async fn fetch(admin: &mut Connection, args: &AdminArgs, what: &str) -> Result<CellStatus, CliError> {
    fetch_with_text(admin, args, what).await.map(|(status, _)| status)
}

/// Like [`fetch`], and also returns the JSON text of the response.
async fn fetch_with_text(
    admin: &mut Connection,
    args: &AdminArgs,
    what: &str,
) -> Result<(CellStatus, String), CliError> {
    let response = request(admin, args, what, Call::new(Method::GET, "/admin/status")).await?;
    Ok((parse(&response, what)?, String::from_utf8_lossy(&response.body).into_owned()))
}

/// Formats the status as human-readable text.
fn render(status: &CellStatus) -> String {
    let mut text = String::new();
    let settled = status.cohorts.iter().filter(|cohort| cohort.state == CohortState::Settled).count();
    let diagnosis = diagnose(status);
    let labels = PeerLabels::new(&status.peers);
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, "{}{}", if diagnosis.well { "" } else { "DEGRADED: " }, diagnosis.summary);
    for reported in diagnosis.problems.iter().map(|problem| &problem.reported) {
        let (alert, reporter) = (&reported.alert, labels.label(reported.reported_by));
        let (subject, detail) = (labels.substitute(&alert.subject), labels.substitute(&alert.detail));
        let _ = writeln!(text, "  {} {subject}: {detail} (reported by {reporter})", alert.kind.name());
    }
    let _ = writeln!(
        text,
        "cell {}, atlas version {}: {}, {settled} settled",
        status.cell,
        status.atlas_version,
        output::count(status.cohorts.len(), if status.resharding.is_some() { "slice" } else { "cohort" })
    );
    let _ = writeln!(text, "as seen by {}\n", labels.label(status.host));
    let has_zones = status.peers.iter().any(|peer| !peer.domains.is_empty());
    let zone = if has_zones { "ZONE" } else { "" };
    let mut rows =
        vec![row(["PEER", "HEALTH", "COHORTS", "LEADS", "FREE", "HTTP", "PEER ADDRESS", "BUILD", zone])];
    rows.extend(status.peers.iter().map(peer));
    text.push_str(&columns(&rows));
    for peer in status.peers.iter().filter(|peer| !peer.facts.is_empty()) {
        let facts = peer.facts.iter().map(|(name, value)| format!("{name} = {}", serde_json::json!(value)));
        let _ = writeln!(
            text,
            "attributes of {}: {}",
            labels.label(peer.host),
            facts.collect::<Vec<_>>().join(", ")
        );
    }
    if !status.cohorts.is_empty() {
        text.push('\n');
        let mut rows = vec![row([
            if status.resharding.is_some() { "SLICE" } else { "COHORT" },
            "STATE",
            "LEADER",
            "TERM",
            "COMMITTED",
            "SIZE",
            "ROWS",
            "REPLICAS",
        ])];
        rows.extend(status.cohorts.iter().map(|it| cohort(it, &status.peers, &labels)));
        text.push_str(&columns(&rows));
    }
    if let Some(change) = &status.resharding {
        let _ = writeln!(text, "{}", operating::progress(change));
    }
    if let Some(next) = status.cohorts_next {
        let _ = writeln!(text, "next: an atlas with {}", output::count(next as usize, "cohort"));
    }
    for cohort in &status.cohorts {
        if let Some(progress) = &cohort.moving {
            let _ = writeln!(
                text,
                "{} is moving: {}",
                named(status, cohort.index),
                labels.substitute(&progress_text(progress))
            );
        }
        if let Some(failure) = &cohort.failure {
            let _ = writeln!(
                text,
                "cohort {} has failed on {}: {failure}",
                cohort.index,
                labels.label(status.host)
            );
        }
    }
    let catalog = &status.catalog;
    let members = labels.list(catalog.members.iter().map(|member| &member.host));
    let _ = match (catalog.version, catalog.leader) {
        (0, _) => writeln!(
            text,
            "\nno catalog yet: apply an atlas to create it, or start the first server \
             with --solo"
        ),
        (version, Some(leader)) => {
            writeln!(text, "\ncatalog version {version} on {members}, led by {}", labels.label(leader))
        }
        (version, None) => {
            writeln!(text, "\ncatalog version {version} on {members}, leader unknown")
        }
    };
    let waiting = without_catalog(status);
    if !waiting.is_empty() {
        let _ = writeln!(text, "the catalog has no voting replica on {}", labels.list(&waiting));
    }
    if let Some(version) = catalog.cell_version {
        let _ = writeln!(text, "cell version {version}");
    }
    if let Some(progress) = operating::upgrade_progress(status) {
        let _ = writeln!(text, "{progress}");
    }
    text
}

/// The hosts that should have a catalog replica but are not yet voters in its Raft group. If the
/// current voters lose quorum, the cell cannot change its atlas or schema.
pub fn without_catalog(status: &CellStatus) -> BTreeSet<HostId> {
    let members = status.catalog.members.iter();
    members.filter(|member| member.votes == Some(false)).map(|member| member.host).collect()
}

/// The name of a cohort, or of the slice that is shown in its place during resharding.
pub fn named(status: &CellStatus, index: usize) -> String {
    format!("{} {index}", if status.resharding.is_some() { "slice" } else { "cohort" })
}

fn row<const N: usize>(cells: [&str; N]) -> [String; N] {
    cells.map(str::to_owned)
}

fn peer(peer: &PeerStatus) -> [String; 9] {
    let mut health = peer.health.name().to_owned();
    if peer.draining {
        health.push_str(", draining");
    }
    // Always show the host ID here, because commands such as `skein forget` need it.
    let label = match &peer.name {
        Some(name) => format!("{name} ({})", peer.host),
        None => peer.host.to_string(),
    };
    let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".to_owned());
    [
        format!("{label}{}", if peer.is_me { " *" } else { "" }),
        health,
        peer.cohorts.to_string(),
        peer.leads.to_string(),
        peer.disk_free_bytes.map_or_else(|| "-".to_owned(), size),
        or_dash(&peer.http_addr),
        or_dash(&peer.peer_addr),
        or_dash(&peer.build),
        peer.domains.join("/"),
    ]
}

fn cohort(cohort: &CohortStatus, peers: &[PeerStatus], labels: &PeerLabels) -> [String; 8] {
    let mut replicas = String::new();
    for replica in &cohort.replicas {
        let comma = if replicas.is_empty() { "" } else { ", " };
        let _ = write!(replicas, "{comma}{}", labels.label(replica.host));
        let health = peers.iter().find(|peer| peer.host == replica.host).map(|peer| peer.health);
        match (replica.votes, replica.lag) {
            _ if matches!(health, Some(Health::Down | Health::Missing)) => replicas.push_str(" (down)"),
            (true, None) => replicas.push_str(" (not responding)"),
            (true, Some(0)) => {}
            (true, Some(lag)) => drop(write!(replicas, " ({lag} behind)")),
            (false, _) if let Some(copy) = &replica.copy => {
                let _ =
                    write!(replicas, " (copying, {} of {} rows)", copy.rows, copy.rows_total.max(copy.rows));
            }
            (false, Some(lag)) => drop(write!(replicas, " (catching up, {lag} behind)")),
            (false, None) => replicas.push_str(" (catching up)"),
        }
    }
    if replicas.is_empty() {
        // The leader is unreachable, so show the hosts listed in the atlas.
        replicas = labels.list(&cohort.target);
    }
    [
        cohort.index.to_string(),
        cohort.state.name().to_owned(),
        cohort.leader.map_or_else(|| "none".to_owned(), |leader| labels.label(leader)),
        cohort.term.to_string(),
        cohort.committed.to_string(),
        cohort.bytes.map_or_else(|| "-".to_owned(), size),
        cohort.rows.map_or_else(|| "-".to_owned(), |rows| rows.to_string()),
        replicas,
    ]
}

/// Describes the progress of a move.
pub fn progress_text(progress: &MoveStatus) -> String {
    let mut text = match (progress.bytes, progress.bytes_total) {
        (0, None | Some(0)) => "nothing copied yet".to_owned(),
        (bytes, Some(total)) if bytes <= total => format!("{} of {}", size(bytes), size(total)),
        (bytes, _) => size(bytes),
    };
    match (progress.rows, progress.rows_total) {
        (0, None | Some(0)) => {}
        (rows, Some(total)) if rows <= total => drop(write!(text, ", {rows} of {total} rows")),
        (rows, _) => drop(write!(text, ", {rows} rows")),
    }
    if let Some(pace) = progress.bytes_per_second {
        let _ = write!(text, ", {}/s", size(pace));
    }
    if let Some(seconds) = progress.seconds_left {
        let _ = write!(
            text,
            ", about {} left",
            humantime::format_duration(std::time::Duration::from_secs(seconds))
        );
    }
    if let Some(waits_for) = &progress.waits_for {
        let _ = write!(text, "; waiting for {waits_for}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skein_api::alerts::{Alert, AlertKind};
    use skein_api::status::ReportedAlert;

    fn status() -> CellStatus {
        serde_json::from_value(json!({
            "cell": "0x00000000000000CE", "host": "0x0000000000000001", "atlasVersion": 4, "alerts": [],
            "peers": [
                {"host": "0x0000000000000001", "store": null, "isMe": true, "health": "healthy", "connected": true,
                 "peerAddr": "a:6278", "httpAddr": "a:7070", "build": "0.1.0", "draining": false, "seen": 4,
                 "diskFreeBytes": 3221225472u64, "cohorts": 1, "leads": 1},
                {"host": "0x0000000000000002", "store": null, "isMe": false, "health": "missing", "connected": false,
                 "peerAddr": null, "httpAddr": null, "build": null, "draining": true, "seen": null,
                 "diskFreeBytes": null, "cohorts": 1, "leads": 0}
            ],
            "cohorts": [
                {"index": 0, "group": 1, "state": "moving", "origin": ["0x0000000000000001"],
                 "target": ["0x0000000000000002"], "leader": "0x0000000000000001", "preferred": null, "term": 2,
                 "committed": 77, "replicas": [
                    {"host": "0x0000000000000001", "store": "0x01", "votes": true, "lag": 0},
                    {"host": "0x0000000000000002", "store": "0x02", "votes": false, "lag": 70}],
                 "bytes": 1536, "rows": 31, "moving": {"bytes": 512, "bytesTotal": 1536, "rows": 10, "rowsTotal": 30, "bytesPerSecond": 11,
                 "secondsLeft": 90, "waitsFor": null}, "failure": null}
            ],
            "catalog": {"version": 9, "schemaVersion": 1, "term": 1, "commitIndex": 9, "leader": "0x0000000000000001",
                        "members": [{"host": "0x0000000000000001", "peerAddr": null, "httpAddr": null}]}
        }))
        .unwrap()
    }

    #[test]
    fn the_first_line_summarises_the_health_of_the_cell() {
        let mut status = status();
        status.peers.truncate(1);
        assert!(render(&status).starts_with("Healthy. No fault tolerance"), "{}", render(&status));
        status.cohorts[0].leader = None;
        let alert = |(kind, subject): (AlertKind, &str)| ReportedAlert {
            alert: Alert { kind, subject: subject.into(), detail: "why, and what next".into() },
            reported_by: HostId(1),
        };
        let alerts = [
            (AlertKind::PeerDown, "0x2"),
            (AlertKind::PeerDown, "0x3"),
            (AlertKind::NoMajority, "cohort 0"),
            (AlertKind::DiskFull, "0x1"),
        ];
        status.alerts = alerts.map(alert).into();
        let text = render(&status);
        let first = "DEGRADED: 2 peers down, cohort 0 unavailable, disk-full (0x1).\n";
        assert!(text.starts_with(first) && text.contains("peer-down 0x3: why, and what next"), "{text}");
    }

    #[test]
    fn a_running_replica_shows_its_lag() {
        let mut status = status();
        status.peers[1].health = Health::Healthy;
        assert!(render(&status).contains("0x0000000000000002 (catching up, 70 behind)"));
    }

    #[test]
    fn a_status_tells_who_is_missing_what_moves_and_who_leads() {
        let text = render(&status());
        for part in [
            "1 cohort, 0 settled",
            "0x0000000000000001 *  healthy",
            "missing, draining",
            "3.0GiB",
            "0x0000000000000002 (down)",
            "cohort 0 is moving: 512B of 1.5KiB, 10 of 30 rows, 11B/s, about 1m 30s left",
            "catalog version 9 on 0x0000000000000001, led by 0x0000000000000001",
        ] {
            assert!(text.contains(part), "{part:?} is not in\n{text}");
        }
    }

    #[test]
    fn sizes_are_rounded_for_people() {
        assert_eq!((size(0), size(1023), size(1024)), ("0B".into(), "1023B".into(), "1.0KiB".into()));
        assert_eq!(size(u64::MAX), "16777216.0TiB");
    }
}
