//! `skein group`: replication between cells.

mod apply;
mod check;
mod inside;
mod lists;
mod status;
mod writers;

pub use status::summary;

use crate::admin::{connection, parse, unreachable};
use crate::args::{AdminArgs, GeoArgs, GeoVerb};
use crate::client::{Call, Connection, path_segment};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::confirmed;
use http::Method;
use serde::de::DeserializeOwned;
use skein_api::geo::status::GeoLine;
use std::time::{Duration, UNIX_EPOCH};

/// Runs `skein group`.
pub async fn run(args: GeoArgs) -> Result<Exit, CliError> {
    match &args.verb {
        GeoVerb::Plan { file, json } => apply::plan(CellAdmin::all(&args)?, file, *json).await,
        GeoVerb::Apply(file) => apply::apply(CellAdmin::all(&args)?, file).await,
        GeoVerb::Status { name, json } => {
            status::status(CellAdmin::all(&args)?, name.as_deref(), *json).await
        }
        GeoVerb::Routes { name, json } => status::routes(CellAdmin::one(&args)?, name, *json).await,
        GeoVerb::HandOver { name, to, table } => {
            writers::hand_over(CellAdmin::one(&args)?, name, to, table.as_deref()).await
        }
        GeoVerb::TakeOver(take_over) => writers::take_over(CellAdmin::one(&args)?, take_over).await,
        GeoVerb::Check { compare, inside: true } => inside::check(&args, &compare.name).await,
        GeoVerb::Check { compare, .. } => check::check(CellAdmin::all(&args)?, compare).await,
        GeoVerb::Repair { compare, yes_delete } => {
            check::repair(CellAdmin::all(&args)?, compare, *yes_delete).await
        }
        GeoVerb::Conflicts { name, json } => lists::conflicts(CellAdmin::one(&args)?, name, *json).await,
        GeoVerb::DivergentWrites(divergent_writes) => {
            lists::divergent_writes(CellAdmin::one(&args)?, divergent_writes).await
        }
        GeoVerb::Remove { name, yes } => remove(CellAdmin::all(&args)?, name, *yes).await,
    }
}

/// A connection to one cell's admin port.
struct CellAdmin {
    args: AdminArgs,
    connection: Connection,
}

impl CellAdmin {
    fn new(args: AdminArgs) -> Result<CellAdmin, CliError> {
        Ok(CellAdmin { connection: connection(&args, "cannot use --url")?, args })
    }

    /// Creates the connection for a command that addresses one cell.
    fn one(args: &GeoArgs) -> Result<CellAdmin, CliError> {
        CellAdmin::all(args)?;
        CellAdmin::new(args.admin()?)
    }

    /// Creates a connection for each `--url`. Each cell has its own users, so `SKEIN_TOKEN`
    /// may be a list.
    fn all(args: &GeoArgs) -> Result<Vec<CellAdmin>, CliError> {
        let cells = args.admin_url.iter().map(|url| CellAdmin::new(AdminArgs { admin_url: url.clone() }));
        let mut cells = cells.collect::<Result<Vec<_>, _>>()?;
        let tokens = std::env::var("SKEIN_TOKEN").unwrap_or_default();
        let tokens: Vec<&str> = tokens.split(',').collect();
        if tokens != [""] {
            if tokens.len() != cells.len() {
                return Err(CliError::new(
                    Exit::Config,
                    format!("SKEIN_TOKEN has {} tokens for {} cells", tokens.len(), cells.len()),
                )
                .next("specify one token for each --url, in the same order"));
            }
            for (cell, token) in cells.iter_mut().zip(tokens) {
                cell.connection.use_token(Some(token).filter(|it| !it.is_empty()).map(Into::into));
            }
        }
        Ok(cells)
    }

    /// Sends a request and parses the response. Error messages begin with `what` and include the
    /// URL.
    async fn ask<T: DeserializeOwned>(&mut self, what: &str, call: Call) -> Result<T, CliError> {
        let what = format!("{what} at {}", self.args.admin_url);
        let response = self.connection.call(call).await.map_err(|it| unreachable(&self.args, &what, &it))?;
        if response.status.is_success() {
            return parse(&response, &what);
        }
        let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let detail = problem["detail"].as_str().unwrap_or_default().trim_end_matches(" Nothing changed.");
        let trouble = CliError::new(Exit::Failed, what);
        Err(match problem["type"].as_str().and_then(|it| it.rsplit(':').next()) {
            Some("group-not-found") => {
                trouble.because("the cell does not belong to a group with this name").next(
                    "list the cell's groups with `skein group status`, \
                     or join a group with `skein group apply`",
                )
            }
            Some("invalid-group") => trouble.because(detail.trim_end_matches('.')),
            _ => trouble.because(response.explanation()),
        })
    }
}

/// Builds a request for a group. `rest` is appended to the path after the group name.
fn call(method: Method, name: &str, rest: &str) -> Call {
    Call::new(method, format!("/admin/groups/{}{rest}", path_segment(name)))
}

/// Formats a number with thousands separators.
fn thousands(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        more => format!("{},{:03}", thousands(more), number % 1000),
    }
}

/// Formats a timestamp (microseconds since the Unix epoch) with millisecond precision.
fn moment(micros: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_micros(micros)).to_string()
}

async fn remove(mut cells: Vec<CellAdmin>, name: &str, yes: bool) -> Result<Exit, CliError> {
    let what = format!("cannot remove group {name}");
    if !yes {
        let urls: Vec<&str> = cells.iter().map(|cell| &cell.args.admin_url[..]).collect();
        output::out(format_args!(
            "This stops all replication of group {name} at {}. The rows are kept, and all of them become \
             writable.",
            urls.join(" and ")
        ));
        if !confirmed()? {
            output::out("nothing changed");
            return Ok(Exit::Done);
        }
    }
    let (mut exit, mut left) = (Exit::Done, Vec::<GeoLine>::new());
    for cell in &mut cells {
        match cell.ask::<GeoLine>(&what, call(Method::DELETE, name, "")).await {
            Ok(group) => {
                output::out(format_args!("{} has left group {name}, and keeps its rows", group.cell));
                left.push(group);
            }
            Err(trouble) => exit = go_on(&trouble),
        }
    }
    let others = left.first().into_iter().flat_map(|group| &group.others);
    for other in others.filter(|other| left.iter().all(|group| group.cell != **other)) {
        output::out(format_args!(
            "{other} may still be in the group; remove the group there too, or apply a new group document"
        ));
    }
    Ok(exit)
}

/// Prints an error for one cell, so that the command can continue with the remaining cells.
fn go_on(trouble: &CliError) -> Exit {
    output::err(trouble.render().trim_end());
    trouble.exit()
}
