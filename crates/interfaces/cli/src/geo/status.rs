//! `skein group status` and `skein group routes`: shows a group's writers and replication lag, and
//! the topology of its cells.

use super::{CellAdmin, call, go_on, thousands};
use crate::client::{Call, Connection};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use crate::units::date_and_time;
use http::Method;
use skein_api::format::list;
use skein_api::geo::document::ALL_CELLS;
use skein_api::geo::status::{GeoLine, GeoStatus, LinkStatus, RangeStatus};
use skein_api::geo::survey::CellRoutes;
use std::fmt::Write as _;

fn list_call() -> Call {
    Call::new(Method::GET, "/admin/groups")
}

/// The replication group summary for `skein status`. Returns `None` if the cell has no groups or
/// does not report them.
pub async fn summary(admin: &mut Connection) -> Option<String> {
    let groups: Vec<GeoLine> = serde_json::from_slice(&admin.call(list_call()).await.ok()?.body).ok()?;
    let groups: Vec<String> = groups
        .iter()
        .map(|it| format!("{} (as {}, with {})", it.name, it.cell, it.others.join(", ")))
        .collect();
    (!groups.is_empty()).then(|| format!("groups: {}; see `skein group status`", groups.join(", ")))
}

pub(super) async fn status(
    mut cells: Vec<CellAdmin>,
    name: Option<&str>,
    json: bool,
) -> Result<Exit, CliError> {
    let mut exit = Exit::Done;
    for cell in &mut cells {
        if let Err(trouble) = show(cell, name, json).await {
            exit = go_on(&trouble);
        }
    }
    Ok(exit)
}

async fn show(cell: &mut CellAdmin, name: Option<&str>, json: bool) -> Result<(), CliError> {
    let what = "cannot show the groups";
    let names: Vec<String> = match name {
        Some(name) => vec![name.to_owned()],
        None => cell.ask::<Vec<GeoLine>>(what, list_call()).await?.into_iter().map(|it| it.name).collect(),
    };
    if names.is_empty() && !json {
        output::out(format_args!("the cell at {} does not belong to any group", cell.args.admin_url));
    }
    for group in &names {
        let (what, call) = (&format!("cannot show group {group}"), call(Method::GET, group, "/status"));
        if json {
            output::out(cell.ask::<serde_json::Value>(what, call).await?);
            continue;
        }
        let status: GeoStatus = cell.ask(what, call).await?;
        if name.is_none() {
            output::out(format_args!("group {group}"));
        }
        output::out(render(&status).trim_end());
    }
    Ok(())
}

fn render(status: &GeoStatus) -> String {
    let lines: Vec<Vec<String>> = status.links.iter().map(|link| link_line(status, link)).collect();
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    for (line, link) in columns(&lines).lines().zip(&status.links) {
        let _ = writeln!(text, "{line}");
        if let Some(why) = &link.waits {
            let since = link.waits_since.map(|time| format!(" since {}", date_and_time(time)));
            let _ = writeln!(text, "  waits{}: {why}", since.unwrap_or_default());
        }
        for full_sync in &link.full_syncs {
            let _ = writeln!(
                text,
                "  full sync of {}: {} rows so far",
                full_sync.range,
                thousands(full_sync.rows)
            );
            if full_sync.needs_consent {
                let _ = writeln!(
                    text,
                    "  {} has deleted {} of these rows, such as {:?}; to delete them here: skein group \
                     repair {} --yes-delete",
                    link.from,
                    thousands(full_sync.deletions),
                    full_sync.first_deletions.first().map_or("", String::as_str),
                    status.name
                );
            }
        }
    }
    let ranges: Vec<String> = status.ranges.iter().map(range_text).collect();
    let _ = writeln!(text, "{}  writers: {}", status.cell, ranges.join(", "));
    if status.ranges.iter().any(|range| range.writer == ALL_CELLS) {
        let _ = writeln!(
            text,
            "{}  conflicts today: {}",
            status.cell,
            thousands(status.findings.conflicts_today)
        );
    }
    if 0 < status.findings.open_divergent_writes {
        let (divergent_writes, name) = (thousands(status.findings.open_divergent_writes), &status.name);
        let _ = writeln!(
            text,
            "{}  unresolved divergent writes: {divergent_writes}; see `skein group divergent {name}`",
            status.cell
        );
    }
    text
}

fn link_line(status: &GeoStatus, link: &LinkStatus) -> Vec<String> {
    let state = match (link.beyond_retention, link.consistent) {
        (true, _) => "beyond retention",
        (false, true) => "consistent",
        (false, false) => "not consistent",
    };
    vec![
        status.cell.clone(),
        format!("from {}", link.from),
        link.lag_seconds
            .map_or_else(|| "no complete copy yet".to_owned(), |lag| format!("{lag:.1} s behind")),
        format!("{} rows/s", thousands(link.rows_per_second.round() as u64)),
        state.to_owned(),
        match status.findings.checks.iter().find(|check| check.with == link.from) {
            Some(check) if check.differing == 0 => {
                format!("equal to {} as of {}", link.from, date_and_time(check.ended))
            }
            Some(check) => format!(
                "{} rows differ from {} as of {}",
                thousands(check.differing),
                link.from,
                date_and_time(check.ended)
            ),
            None => "never checked".to_owned(),
        },
    ]
}

/// The table's name, followed by the key range unless it covers the whole table.
pub(super) fn range_name(range: &RangeStatus) -> String {
    match (&range.key[..], &range.end) {
        ("", None) => range.table.clone(),
        (key, None) => format!("{} from {key:?}", range.table),
        (key, Some(end)) => format!("{} from {key:?} to {end:?}", range.table),
    }
}

fn range_text(range: &RangeStatus) -> String {
    let writer = if range.writer == ALL_CELLS { "all cells" } else { &range.writer };
    let notes = [
        (range.changing, " (changing)"),
        (range.filling, " (filling: reads wait for the initial sync)"),
        (range.cleaning, " (replacing divergent writes)"),
    ];
    let notes: String = notes.into_iter().filter_map(|(holds, note)| holds.then_some(note)).collect();
    format!("{} by {writer}{notes}", range_name(range))
}

pub(super) async fn routes(mut cell: CellAdmin, name: &str, json: bool) -> Result<Exit, CliError> {
    let (what, call) = ("cannot show the routes", call(Method::GET, name, "/routes"));
    if json {
        output::out(cell.ask::<serde_json::Value>(what, call).await?);
        return Ok(Exit::Done);
    }
    let cells: Vec<CellRoutes> = cell.ask(what, call).await?;
    let mut rows = vec![["CELL", "COHORT", "LEADER", "ADDRESS", "HOSTS", "BEHIND"].map(str::to_owned)];
    for cell in &cells {
        let lag = |(from, millis): (&String, &Option<u64>)| match millis {
            Some(millis) => format!("{from} {:.1} s", *millis as f64 / 1e3),
            None => format!("{from} (no complete copy)"),
        };
        let behind = cell.lag_millis.iter().map(lag).collect::<Vec<_>>().join(", ");
        rows.extend(cell.cohorts.iter().enumerate().map(|(index, cohort)| {
            [
                cell.name.clone(),
                index.to_string(),
                cohort.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
                cohort.addr.clone().unwrap_or_else(|| "-".to_owned()),
                list(&cohort.hosts),
                behind.clone(),
            ]
        }));
    }
    output::out(columns(&rows).trim_end());
    for (cell, why) in cells.iter().filter_map(|cell| Some((&cell.name, cell.trouble.as_ref()?))) {
        output::out(format_args!("{cell} did not respond: {why}"));
    }
    Ok(Exit::Done)
}
