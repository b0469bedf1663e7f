//! `skein clock`: compares the cell time with the wall clocks, and accepts their step.

use crate::admin::{connection, parse, request};
use crate::args::AdminArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output::{self, confirmed};
use clap::{Args, Subcommand};
use http::Method;
use skein_api::format::{clock_offset, moment};
use skein_api::status::ClockStatus;
use skein_model::TxClock;

/// Arguments of `skein clock`.
#[derive(Debug, Args)]
pub struct ClockArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: ClockVerb,
}

/// The subcommands of `skein clock`.
#[derive(Debug, Subcommand)]
pub enum ClockVerb {
    /// Compare the cell time with the peers' wall clocks
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Step the cell time to the wall clocks; a step forward cannot be undone
    Accept {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Runs `skein clock`.
pub async fn run(ClockArgs { admin, verb }: ClockArgs) -> Result<Exit, CliError> {
    let what = "cannot compare the clocks";
    let mut server = connection(&admin, what)?;
    let response = request(&mut server, &admin, what, Call::new(Method::GET, "/admin/clock")).await?;
    if let ClockVerb::Show { json: true } = verb {
        output::out(String::from_utf8_lossy(&response.body).trim_end());
        return Ok(Exit::Done);
    }
    let ClockStatus { time, step_seconds } = parse(&response, what)?;
    output::out(format_args!("cell time:  {}", moment(TxClock(time))));
    if step_seconds == 0 {
        output::out("the wall clocks agree with the cell time");
        return Ok(Exit::Done);
    }
    let step = step_seconds.saturating_mul(1_000_000);
    let wall = moment(TxClock(time.saturating_add_signed(step)));
    output::out(format_args!("wall clock: {wall}, {} the cell time", clock_offset(step)));
    let ClockVerb::Accept { yes } = verb else { return Ok(Exit::Done) };
    output::out(match 0 < step {
        true => "Rows, locks and tokens that end within the step will expire, and due events will run.",
        false => {
            "Timestamps never decrease, so TTLs will last up to twice as long until the clock catches up."
        }
    });
    if !yes && !confirmed()? {
        output::out("nothing changed");
        return Ok(Exit::Done);
    }
    let what = "cannot accept the step";
    let call = Call::new(Method::POST, format!("/admin/clock/accept?step={step_seconds}"));
    let ClockStatus { time, .. } = parse(&request(&mut server, &admin, what, call).await?, what)?;
    output::out(format_args!("the cell time is now {}", moment(TxClock(time))));
    Ok(Exit::Done)
}
