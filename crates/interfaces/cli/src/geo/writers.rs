//! `skein group switchover` and `skein group failover`: switchover and failover of a group's
//! writer.

use super::status::range_name;
use super::{CellAdmin, call, moment};
use crate::args::TakeOverArgs;
use crate::client::path_segment;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::confirmed;
use crate::progress;
use http::Method;
use skein_api::geo::status::{GeoStatus, NewWriter};

fn only(table: Option<&str>) -> String {
    table.map(|table| format!("&table={}", path_segment(table))).unwrap_or_default()
}

pub(super) async fn hand_over(
    mut cell: CellAdmin,
    name: &str,
    to: &str,
    table: Option<&str>,
) -> Result<Exit, CliError> {
    let _spinner = progress::spinner("waiting for the new writer to catch up");
    let call = call(Method::POST, name, &format!("/hand-over?to={}{}", path_segment(to), only(table)));
    for new in cell.ask::<Vec<NewWriter>>("cannot switch over", call).await? {
        output::out(format_args!("{} now accepts writes to {}. No write was lost.", new.writer, new.range));
    }
    Ok(Exit::Done)
}

pub(super) async fn take_over(mut cell: CellAdmin, args: &TakeOverArgs) -> Result<Exit, CliError> {
    let (what, TakeOverArgs { name, at, lost, table, yes }) = ("cannot fail over", args);
    if !yes {
        let status: GeoStatus = cell.ask(what, call(Method::GET, name, "/status")).await?;
        // There is no warning if the request is meant for another cell. Send the request anyway, so
        // that this cell rejects it with an explanation.
        if let Some(warning) = warning(&status, args) {
            output::out(warning);
            if !confirmed()? {
                output::out("nothing changed");
                return Ok(Exit::Done);
            }
        }
    }
    let _spinner = progress::spinner("waiting for the failover to complete");
    let query =
        format!("at={}&lost={}{}", path_segment(at), path_segment(&lost.join(",")), only(table.as_deref()));
    for new in
        cell.ask::<Vec<NewWriter>>(what, call(Method::POST, name, &format!("/take-over?{query}"))).await?
    {
        let marks = new.has_until.iter().filter(|(cell, _)| lost.contains(cell));
        let marks = marks.map(|(cell, time)| match time {
            0 => format!(" It has received no writes from {cell}."),
            time => format!(" It has every write that {cell} acknowledged up to {}.", moment(*time)),
        });
        output::out(format_args!(
            "{} now accepts writes to {}.{}",
            new.writer,
            new.range,
            marks.collect::<String>()
        ));
    }
    Ok(Exit::Done)
}

/// The warning to show before a failover. `None` if the request is meant for another cell.
fn warning(status: &GeoStatus, args: &TakeOverArgs) -> Option<String> {
    let ranges = status.ranges.iter().filter(|range| {
        args.lost.contains(&range.writer) && args.table.as_ref().is_none_or(|table| *table == range.table)
    });
    let ranges: Vec<String> = ranges.map(range_name).collect();
    let ranges =
        if ranges.is_empty() { "the key ranges of the lost cells".to_owned() } else { ranges.join(", ") };
    let mut lines = vec![format!("This makes {} the writer of {ranges}.", args.at)];
    for link in status.links.iter().filter(|link| args.lost.contains(&link.from)) {
        let after = link.complete_until.map(|time| format!(" after {}", moment(time))).unwrap_or_default();
        lines.push(format!("Writes that {} acknowledged{after} may become divergent writes.", link.from));
        if link.waits.is_none() {
            lines.push(format!(
                "{} is still responding; use `skein group switchover` to avoid losing writes.",
                link.from
            ));
        }
    }
    (status.cell == args.at).then(|| lines.join("\n"))
}
