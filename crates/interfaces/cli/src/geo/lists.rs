//! `skein group conflicts` and `skein group divergent`: the lists of write conflicts and of
//! divergent writes.

use super::{CellAdmin, call, moment, thousands};
use crate::args::DivergentWritesArgs;
use crate::client::{Call, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_api::geo::listings::{
    DecidedDivergentWrite, DivergentWriteDecision, GeoListing, ListedConflict, ListedDivergentWrite,
};
use std::collections::BTreeMap;

/// The maximum number of characters shown per value in text output.
const SHOWN_MAX: usize = 200;

/// Visits every entry on every page. Reports a failure at the end if a cell did not respond.
async fn walk<T: DeserializeOwned>(
    cell: &mut CellAdmin,
    what: &str,
    page_at: impl Fn(Option<String>) -> Call,
    mut visit: impl FnMut(T),
) -> Result<Exit, CliError> {
    let (mut from, mut missing) = (None, BTreeMap::new());
    loop {
        let page: GeoListing<T> = cell.ask(what, page_at(from)).await?;
        page.entries.into_iter().for_each(&mut visit);
        missing.extend(page.missing);
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    for (cell, why) in &missing {
        output::err(format_args!("{cell} did not respond, so its entries are missing: {why}"));
    }
    Ok(if missing.is_empty() { Exit::Done } else { Exit::Failed })
}

/// Prints the list at this path.
async fn print<T: Serialize + DeserializeOwned>(
    mut cell: CellAdmin,
    (name, segment, list): (&str, &str, &str),
    json: bool,
    line: fn(&T) -> String,
) -> Result<Exit, CliError> {
    let page_at = |from: Option<String>| {
        let query = from.map(|from| format!("?from={}", path_segment(&from)));
        call(Method::GET, name, &format!("/{segment}{}", query.unwrap_or_default()))
    };
    let mut is_empty = true;
    let show = |entry: T| {
        is_empty = false;
        output::out(if json { serde_json::json!(entry).to_string() } else { line(&entry) });
    };
    let exit = walk(&mut cell, &format!("cannot list the {list}"), page_at, show).await?;
    if is_empty && !json && exit == Exit::Done {
        output::out(format_args!("no {list}"));
    }
    Ok(exit)
}

pub(super) async fn conflicts(cell: CellAdmin, name: &str, json: bool) -> Result<Exit, CliError> {
    let line = |ListedConflict { row, winner, loser }: &ListedConflict| {
        let (won, lost) = (moment(winner.time), moment(loser.time));
        format!(
            "{row}  {} at {won} won over {} at {lost}; read the losing version in {} with Read-TxClock: {}",
            winner.cell, loser.cell, loser.cell, loser.time
        )
    };
    print(cell, (name, "conflicts", "conflicts"), json, line).await
}

fn divergent_write_line(divergent_write: &ListedDivergentWrite) -> String {
    let value = match (&divergent_write.value, &divergent_write.content_type) {
        (Some(text), _) => {
            let shown = text.chars().take(SHOWN_MAX).map(|c| if c.is_control() { ' ' } else { c });
            shown.chain(text.chars().nth(SHOWN_MAX).map(|_| '…')).collect()
        }
        (None, Some(content_type)) => format!("({content_type})"),
        (None, None) => "(deleted)".to_owned(),
    };
    format!(
        "{}  written in {} at {}  {value}",
        divergent_write.row,
        divergent_write.written.cell,
        moment(divergent_write.written.time)
    )
}

pub(super) async fn divergent_writes(
    mut cell: CellAdmin,
    args: &DivergentWritesArgs,
) -> Result<Exit, CliError> {
    let Some(wanted) = args.take.as_ref().or(args.drop.as_ref()) else {
        return print(cell, (&args.name, "strays", "divergent writes"), args.json, divergent_write_line)
            .await;
    };
    let (take, row) = (args.take.is_some(), Some(wanted).filter(|row| *row != "all"));
    let (verb, done) = if take { ("reapply", "reapplied") } else { ("drop", "dropped") };
    let page_at = |from| {
        let decision = DivergentWriteDecision { take, row: row.cloned(), from };
        call(Method::POST, &args.name, "/strays").body(serde_json::json!(decision).to_string())
    };
    let (mut rows, mut is_refused) = (0, false);
    let count = |divergent_write: DecidedDivergentWrite| match divergent_write.refused {
        None => rows += 1,
        Some(why) => {
            is_refused = true;
            output::err(format_args!("{} was not {done}: {why}", divergent_write.row));
        }
    };
    let exit = walk(&mut cell, &format!("cannot {verb} divergent writes"), page_at, count).await?;
    match row.filter(|_| rows == 0 && !is_refused) {
        Some(row) => output::out(format_args!("{row} has no unresolved divergent write")),
        None => output::out(format_args!("rows {done}: {}", thousands(rows))),
    }
    Ok(if is_refused { Exit::Failed } else { exit })
}
