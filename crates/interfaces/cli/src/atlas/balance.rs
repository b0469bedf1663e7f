//! `skein atlas balance`: rebalances the peers now, or manages the cell's rebalancing schedule.

use super::{apply, trouble};
use crate::admin::{parse, request};
use crate::args::{AdminArgs, BalanceArgs};
use crate::client::{Call, Connection};
use crate::error::{CliError, Exit};
use crate::output;
use crate::status::fetch;
use http::Method;
use serde_json::json;
use skein_api::format::moment;
use skein_api::operating::{BalanceRun, BalanceSchedule, Balanced, Balancing, Proposal, balance};
use skein_model::TxClock;

const PATH: &str = "/admin/atlas/balance";

/// Runs `skein atlas balance`.
pub(super) async fn run(
    admin: &mut Connection,
    args: &AdminArgs,
    wanted: BalanceArgs,
) -> Result<Exit, CliError> {
    let call = match wanted.at {
        Some(at) => {
            let schedule = BalanceSchedule { at, move_max: wanted.move_max, spread: wanted.spread };
            Call::new(Method::PUT, PATH)
                .header("content-type", "application/json")
                .body(json!(schedule).to_string())
        }
        None if wanted.off => Call::new(Method::DELETE, PATH),
        None if wanted.show => Call::new(Method::GET, PATH),
        None => return once(admin, args, wanted).await,
    };
    let what = "cannot show or change the balancing schedule";
    let response = request(admin, args, what, call).await?;
    match wanted.json {
        true => output::out(String::from_utf8_lossy(&response.body).trim_end()),
        false => show(parse(&response, what)?),
    }
    Ok(Exit::Done)
}

async fn once(admin: &mut Connection, args: &AdminArgs, wanted: BalanceArgs) -> Result<Exit, CliError> {
    let what = "cannot balance the atlas";
    let status = fetch(admin, args, what).await?;
    let Balanced { targets, summary } =
        balance(&status, &wanted.spread, wanted.move_max).map_err(|e| trouble(Exit::Failed, what, e))?;
    output::out(summary);
    let Some(targets) = targets else { return Ok(Exit::Done) };
    apply(
        admin,
        args,
        &status,
        Proposal { targets, advice: None, sites: Vec::new() },
        wanted.yes,
        wanted.detach,
    )
    .await
}

fn show(Balancing { schedule, next, last }: Balancing) {
    match schedule {
        None => output::out("balancing is off; to enable it, run `skein atlas balance --daily-at 03:00`"),
        Some(BalanceSchedule { at, move_max, spread }) => {
            let peers = match spread == ["all"] {
                true => "all peers".to_owned(),
                false => spread.join(","),
            };
            output::out(format_args!(
                "balancing runs every day at {at} UTC, copying at most {move_max}, across {peers}"
            ));
        }
    }
    if let Some(next) = next {
        output::out(format_args!("next run: {}", moment(TxClock(next))));
    }
    if let Some(BalanceRun { time, host, outcome }) = last {
        output::out(format_args!("last run: {} on {host}: {outcome}", moment(TxClock(time))));
    }
}
