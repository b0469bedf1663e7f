//! `skein job list`: the background jobs of the peers.

use crate::admin::{connection, parse, request};
use crate::args::AdminArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::columns;
use crate::units::date_and_time;
use clap::{Args, Subcommand};
use http::Method;
use skein_api::jobs::{JobList, JobStatus};
use skein_model::HostId;

/// Arguments of `skein job`.
#[derive(Debug, Args)]
pub struct JobArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: JobVerb,
}

/// The subcommands of `skein job`.
#[derive(Debug, Subcommand)]
pub enum JobVerb {
    /// List each job with its peer, state, progress and last error
    List {
        /// Show only this peer's jobs
        #[arg(long, value_name = "ID")]
        host: Option<HostId>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs `skein job`.
pub async fn run(JobArgs { admin, verb: JobVerb::List { host, json } }: JobArgs) -> Result<Exit, CliError> {
    let what = "cannot list the jobs";
    let path = host.map_or_else(|| "/admin/jobs".to_owned(), |host| format!("/admin/jobs?host={host}"));
    let response =
        request(&mut connection(&admin, what)?, &admin, what, Call::new(Method::GET, path)).await?;
    let list: JobList = parse(&response, what)?;
    match json {
        true => output::out(String::from_utf8_lossy(&response.body).trim_end()),
        false => output::out(render(&list.jobs).trim_end()),
    }
    for host in list.missing {
        output::err(format_args!("peer {host} did not respond, so its jobs are missing; see `skein status`"));
    }
    Ok(Exit::Done)
}

fn render(jobs: &[JobStatus]) -> String {
    let row = |job: &JobStatus| {
        let error = job.last_error.as_ref().map(|it| format!("{}: {}", date_and_time(it.time), it.error));
        let [progress, error] = [job.progress.clone(), error].map(|text| text.unwrap_or_else(|| "-".into()));
        [
            job.name.clone(),
            job.host.to_string(),
            job.state.name().into(),
            job.steps.to_string(),
            progress,
            error,
        ]
    };
    let head = ["job", "peer", "state", "steps", "progress", "last error"].map(String::from);
    columns(&[head].into_iter().chain(jobs.iter().map(row)).collect::<Vec<_>>())
}
