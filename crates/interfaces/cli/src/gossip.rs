//! `skein gossip query`: queries the node attributes of all peers.

use crate::admin::{connection, parse, request};
use crate::args::AdminArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use clap::{Args, Subcommand};
use http::Method;
use serde::Deserialize;
use serde_json::Value;

/// The examples and notes in `skein gossip --help`.
pub const HELP: &str = "\
Examples:
  skein gossip query 'top 3 disk.free'
  skein gossip query 'list where disk.free < 10 GB or exists drain'
  curl -XPUT -d 41.5 localhost:9990/admin/facts/temperature
  skein gossip query 'range temperature where zone = north'

A query has one of these forms, optionally followed by `where CONDITION`: `count`, `list`, `sum
ATTR`, `range ATTR`, `histogram ATTR by 10, 20`, `top N ATTR`, `bottom N ATTR` or `trends N ATTR`.
Every peer has the attributes disk.free, build and http. The last line of the output shows which
peers responded. The exit code is 1 if any peer is missing from the result.";

/// Arguments of `skein gossip`.
#[derive(Debug, Args)]
pub struct GossipArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    verb: GossipVerb,
}

#[derive(Debug, Subcommand)]
enum GossipVerb {
    /// Query the node attributes of all peers, and show the result as a table
    #[command(after_help = HELP)]
    Query {
        /// The query, such as 'top 3 disk.free'
        #[arg(required = true)]
        query: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Deserialize)]
struct QueryResult {
    columns: Vec<String>,
    rows: Vec<Vec<Value>>,
    matched: usize,
    valued: Option<usize>,
    coverage: QueryCoverage,
}

#[derive(Deserialize)]
struct QueryCoverage {
    complete: bool,
    text: String,
}

/// Runs `skein gossip`.
pub async fn run(args: GossipArgs) -> Result<Exit, CliError> {
    let GossipVerb::Query { query, json } = args.verb;
    let what = "cannot query the peers";
    let mut admin = connection(&args.admin, what)?;
    let call =
        Call::new(Method::POST, "/admin/query").header("content-type", "text/plain").body(query.join(" "));
    let reply = request(&mut admin, &args.admin, what, call).await?;
    let result: QueryResult = parse(&reply, what)?;
    match json {
        true => output::out(String::from_utf8_lossy(&reply.body).trim_end()),
        false => output::out(render(&result)),
    }
    Ok(if result.coverage.complete { Exit::Done } else { Exit::Failed })
}

fn render(result: &QueryResult) -> String {
    let cell = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        number => number.to_string(),
    };
    let mut rows: Vec<Vec<String>> = vec![result.columns.iter().map(|name| name.to_uppercase()).collect()];
    rows.extend(result.rows.iter().map(|row| row.iter().map(cell).collect()));
    let matched = output::count(result.matched, "peer");
    let note = match result.valued {
        Some(valued) if valued < result.matched => {
            format!(
                "{matched} matched, {} of them without a usable value for the attribute\n",
                result.matched - valued
            )
        }
        None if result.columns == ["host"] && result.rows.len() < result.matched => {
            format!("{matched} matched\n")
        }
        _ => String::new(),
    };
    format!("{}{note}{}", columns(&rows), result.coverage.text)
}
