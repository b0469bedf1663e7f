//! `skein flock query`: queries the node attributes (facts) of all peers.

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

/// The end of `skein flock --help`.
pub const HELP: &str = "\
Examples:
  skein flock query 'top 3 disk.free'
  skein flock query 'list where disk.free < 10 GB or exists drain'
  curl -XPUT -d 41.5 localhost:9990/admin/facts/temperature
  skein flock query 'range temperature where zone = north'

A query is count, list, sum FACT, range FACT, histogram FACT by 10, 20, top N FACT, bottom N FACT or
trends N FACT, with an optional condition after where. Every peer has the facts disk.free, build and
http. The last line says which peers the answer covers. The exit code is 1 if some are missing.";

/// Arguments of `skein flock`.
#[derive(Debug, Args)]
pub struct GossipArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(subcommand)]
    verb: GossipVerb,
}

#[derive(Debug, Subcommand)]
enum GossipVerb {
    /// Ask a question, and show the answer as a table
    #[command(after_help = HELP)]
    Query {
        /// The question, such as 'top 3 disk.free'
        #[arg(required = true)]
        query: Vec<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Deserialize)]
struct QueryAnswer {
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

/// Runs `skein flock`.
pub async fn run(args: GossipArgs) -> Result<Exit, CliError> {
    let GossipVerb::Query { query, json } = args.verb;
    let what = "cannot query the peers";
    let mut admin = connection(&args.admin, what)?;
    let call =
        Call::new(Method::POST, "/admin/query").header("content-type", "text/plain").body(query.join(" "));
    let reply = request(&mut admin, &args.admin, what, call).await?;
    let answer: QueryAnswer = parse(&reply, what)?;
    match json {
        true => output::out(String::from_utf8_lossy(&reply.body).trim_end()),
        false => output::out(render(&answer)),
    }
    Ok(if answer.coverage.complete { Exit::Done } else { Exit::Failed })
}

fn render(answer: &QueryAnswer) -> String {
    let cell = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        number => number.to_string(),
    };
    let mut rows: Vec<Vec<String>> = vec![answer.columns.iter().map(|name| name.to_uppercase()).collect()];
    rows.extend(answer.rows.iter().map(|row| row.iter().map(cell).collect()));
    let matched = output::count(answer.matched, "peer");
    let note = match answer.valued {
        Some(valued) if valued < answer.matched => {
            format!("{matched} matched, {} of them without such a value\n", answer.matched - valued)
        }
        None if answer.columns == ["host"] && answer.rows.len() < answer.matched => {
            format!("{matched} matched\n")
        }
        _ => String::new(),
    };
    format!("{}{note}{}", columns(&rows), answer.coverage.text)
}
