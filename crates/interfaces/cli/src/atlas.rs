//! `skein atlas`: shows the atlas (shard map), and moves rows between peers.

mod balance;

use crate::admin::{connection, unreachable};
use crate::args::{AdminArgs, AtlasArgs, AtlasVerb, Wanted};
use crate::client::{Call, Connection};
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::confirmed;
use crate::progress;
use crate::signals::Stops;
use crate::status::{fetch, named, progress_text, without_catalog};
use http::Method;
use indicatif::{MultiProgress, ProgressBar};
use serde_json::json;
use skein_api::alerts::AlertKind;
use skein_api::format::list;
use skein_api::operating::{
    self, Cancellation, PlanError, Proposal, SpreadRequest, atlas_json, cancel, needs_consent, plan,
};
use skein_api::status::{CellStatus, CohortState};
use skein_model::{CellVersion, HostId};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::time::Duration;

/// The status polling interval while watching a move.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// How long to keep watching a move if the server does not respond.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Runs `skein atlas`.
pub async fn run(args: AtlasArgs) -> Result<Exit, CliError> {
    let what = "cannot read or change the atlas";
    let mut admin = connection(&args.admin, what)?;
    match args.verb {
        AtlasVerb::Show { json } => {
            let status = fetch(&mut admin, &args.admin, what).await?;
            match json {
                true => output::out(format_args!(
                    r#"{{"version":{},"cohorts":{}}}"#,
                    status.atlas_version,
                    serde_json::to_string(&status.cohorts).unwrap_or_default()
                )),
                false => output::out(show(&status).trim_end()),
            }
            Ok(Exit::Done)
        }
        AtlasVerb::Plan { wanted, json } => {
            let given = read_wanted(&wanted)?;
            let status = fetch(&mut admin, &args.admin, what).await?;
            let proposal = given.map_or_else(|| propose(&status, &wanted), Ok)?;
            match json {
                true => output::out(proposal.to_json()),
                false => output::out(plan(&status, &proposal.targets).trim_end()),
            }
            // Advice goes to standard error: standard output is JSON that may be redirected to a
            // file.
            proposal.advice.iter().for_each(output::err);
            Ok(Exit::Done)
        }
        AtlasVerb::Apply { wanted, yes, detach } => {
            let given = read_wanted(&wanted)?;
            let status = fetch(&mut admin, &args.admin, what).await?;
            let proposal = given.map_or_else(|| propose(&status, &wanted), Ok)?;
            apply(&mut admin, &args.admin, &status, proposal, yes, detach).await
        }
        AtlasVerb::Balance(wanted) => balance::run(&mut admin, &args.admin, wanted).await,
        AtlasVerb::Watch => watch(&mut admin, &args.admin).await,
        AtlasVerb::Cancel => {
            let status = fetch(&mut admin, &args.admin, what).await?;
            let Cancellation { targets, message, is_settling } =
                cancel(&status).map_err(|e| trouble(Exit::Failed, "cannot cancel the change", e))?;
            if let Some(targets) = targets {
                put(&mut admin, &args.admin, &atlas_json(&targets), status.atlas_version).await?;
            }
            let next =
                if is_settling { "; `skein atlas watch` shows when all cohorts are settled" } else { "" };
            output::out(format_args!("{message}{next}"));
            Ok(Exit::Done)
        }
    }
}

/// Shows the plan, asks for confirmation unless `yes` is set, and watches the move unless `detach`
/// is set.
async fn apply(
    admin: &mut Connection,
    args: &AdminArgs,
    status: &CellStatus,
    proposal: Proposal,
    yes: bool,
    detach: bool,
) -> Result<Exit, CliError> {
    let Proposal { targets, advice, sites } = &proposal;
    output::out(plan(status, targets).trim_end());
    advice.iter().for_each(output::err);
    let stores_sites = status.cohorts.is_empty() || Some(CellVersion::V0_10) <= status.catalog.cell_version;
    if !sites.is_empty() && !stores_sites {
        output::err("the cell cannot store zones and capacities until `skein upgrade finalize`");
    }
    if !yes && needs_consent(status, targets) && !confirmed()? {
        output::out("nothing changed");
        return Ok(Exit::Done);
    }
    put(admin, args, &proposal.to_json(), status.atlas_version).await?;
    if detach {
        output::out("the cell accepted the atlas; `skein atlas watch` shows the progress");
        return Ok(Exit::Done);
    }
    watch(admin, args).await
}

/// Reads the atlas from a file, standard input or `--hosts`. Returns `None` for `--spread`, which
/// computes the atlas instead.
fn read_wanted(wanted: &Wanted) -> Result<Option<Proposal>, CliError> {
    if !wanted.spread.is_empty() {
        return Ok(None);
    }
    let wrong = || CliError::new(Exit::Config, "cannot read the new atlas");
    let text = match (&wanted.hosts[..], &wanted.file) {
        ([], Some(file)) => skein_files::read_text(file)
            .map_err(|e| wrong().because(format!("cannot read {}", file.display())).because_of(&e))?,
        (hosts, _) => {
            json!([{ "hosts": hosts.iter().map(HostId::to_string).collect::<Vec<_>>() }]).to_string()
        }
    };
    let example = match wanted.hosts.is_empty() {
        true => r#"use JSON such as [{"hosts":["0x1","0x2","0x3"]}]"#,
        false => "use a list such as --hosts 0x1,0x2,0x3",
    };
    Proposal::parse(&text).map(Some).map_err(|e| wrong().because(e).next(example))
}

/// Proposes an atlas for `--spread`.
fn propose(status: &CellStatus, wanted: &Wanted) -> Result<Proposal, CliError> {
    let request =
        SpreadRequest { spread: wanted.spread.clone(), replicas: wanted.replicas, cohorts: wanted.cohorts };
    operating::propose(status, &request).map_err(|e| trouble(Exit::Config, "cannot propose an atlas", e))
}

fn trouble(exit: Exit, what: &str, error: PlanError) -> CliError {
    CliError::new(exit, what).because(error.because).next(error.next)
}

async fn put(
    admin: &mut Connection,
    args: &AdminArgs,
    atlas: &serde_json::Value,
    version: u64,
) -> Result<(), CliError> {
    let what = "cannot change the atlas";
    let call = Call::new(Method::PUT, "/admin/atlas")
        .header("if-match", format!("\"{version}\""))
        .header("content-type", "application/json")
        .body(atlas.to_string());
    let response = admin.call(call).await.map_err(|e| {
        unreachable(args, what, &e).next(
            "the change may have been accepted; \
                   check with `skein atlas show` before you run this command again",
        )
    })?;
    if response.status.is_success() {
        return Ok(());
    }
    let trouble = CliError::new(Exit::Failed, what).because(response.explanation());
    Err(if response.status == http::StatusCode::PRECONDITION_FAILED {
        trouble.next(
            "the atlas was changed in the meantime; \
                   check it with `skein atlas show`, then run this command again",
        )
    } else {
        trouble
    })
}

/// Formats the atlas as a table.
fn show(status: &CellStatus) -> String {
    let mut text = format!("atlas version {}\n", status.atlas_version);
    if let Some(change) = &status.resharding {
        let _ = writeln!(text, "{}", operating::progress(change));
    }
    if status.cohorts.is_empty() {
        text.push_str(
            "no cohorts, so no rows are served; create one with `skein atlas apply --hosts HOST,…`\n",
        );
    }
    for cohort in &status.cohorts {
        let (index, state, target) = (cohort.index, cohort.state.name(), list(&cohort.target));
        let _ = match cohort.state {
            CohortState::Settled | CohortState::Returning => {
                writeln!(text, "{index:>4}  {state}  {target}")
            }
            CohortState::Empty | CohortState::Issuing | CohortState::Moving => {
                writeln!(text, "{index:>4}  {state}  {} -> {target}", list(&cohort.origin))
            }
        };
    }
    text
}

/// Displays the progress of moves until all cohorts are settled. SIGINT stops the display but does
/// not cancel the moves.
async fn watch(admin: &mut Connection, args: &AdminArgs) -> Result<Exit, CliError> {
    let mut stops = Stops::listen();
    let mut display = ProgressDisplay::new(io::stderr().is_terminal());
    let (mut answered, mut placed) = (tokio::time::Instant::now(), None);
    loop {
        let looked = tokio::select! {
            biased;
            exit = stops.next() => {
                display.clear();
                output::out("the move continues in the background; follow it with `skein atlas watch`, or \
                    cancel it with `skein atlas cancel`");
                return Ok(exit);
            }
            looked = fetch(admin, args, "cannot watch the move") => looked,
        };
        match looked {
            Ok(status) => {
                answered = tokio::time::Instant::now();
                display.show(&status);
                if status.cohorts.is_empty() {
                    display.clear();
                    output::out("there is no atlas yet; create one with `skein atlas apply --hosts HOST,…`");
                    return Ok(Exit::Done);
                }
                if status.cohorts.iter().all(|cohort| cohort.state == CohortState::Settled)
                    && without_catalog(&status).is_empty()
                {
                    if let Some(why) = not_serving(admin, &status).await {
                        if SILENCE_MAX < placed.get_or_insert(answered).elapsed() {
                            display.clear();
                            return Err(CliError::new(
                                Exit::Failed,
                                "the atlas is in place, but the cell is not serving all rows",
                            )
                            .because(why)
                            .next("`skein status` shows the reason"));
                        }
                        tokio::time::sleep(WATCH_EVERY).await;
                        continue;
                    }
                    display.clear();
                    output::out(format_args!("settled: {}", output::count(status.cohorts.len(), "cohort")));
                    return Ok(Exit::Done);
                }
            }
            // Give up only after `SILENCE_MAX`: the peer may be restarting, and the move continues
            // without it.
            Err(trouble) if SILENCE_MAX < answered.elapsed() => return Err(trouble),
            Err(_) => {}
        }
        tokio::select! {
            biased;
            exit = stops.next() => {
                display.clear();
                output::out("the move continues in the background; follow it with `skein atlas watch`, or \
                    cancel it with `skein atlas cancel`");
                return Ok(exit);
            }
            () = tokio::time::sleep(WATCH_EVERY) => {}
        }
    }
}

/// The reason, if any, that this peer cannot reliably serve all rows yet even though all cohorts
/// have settled.
async fn not_serving(admin: &mut Connection, status: &CellStatus) -> Option<String> {
    if let Some(cohort) = status.cohorts.iter().find(|cohort| cohort.leader.is_none()) {
        return Some(format!("cohort {} has no leader", cohort.index));
    }
    if operating::are_voters_changing(status) {
        return Some("a change of voters has not committed".to_owned());
    }
    if let Some(found) = status.alerts.iter().find(|it| it.alert.kind == AlertKind::NotServing) {
        return Some(format!("{}: {}", found.alert.subject, found.alert.detail));
    }
    match admin.call(Call::new(Method::GET, "/health/ready")).await {
        Ok(response) => (!response.status.is_success()).then(|| response.explanation()),
        Err(error) => Some(error.to_string()),
    }
}

/// Progress display: a bar for each cohort that moves or, during resharding, for each slice.
/// Without a terminal, it prints a line for each change.
struct ProgressDisplay {
    bars: Option<MultiProgress>,
    /// The last progress line printed for resharding.
    number: Option<String>,
    /// The last line printed about hosts that still lack a catalog replica.
    catalog: Option<String>,
    shown: BTreeMap<usize, ProgressBar>,
    said: BTreeMap<usize, String>,
}

impl ProgressDisplay {
    fn new(terminal: bool) -> ProgressDisplay {
        let bars = terminal.then(MultiProgress::new);
        ProgressDisplay { bars, number: None, catalog: None, shown: BTreeMap::new(), said: BTreeMap::new() }
    }

    fn show(&mut self, status: &CellStatus) {
        let number = status.resharding.as_ref().map(operating::progress);
        if self.number != number {
            number.iter().for_each(|line| self.say(line));
            self.number = number;
        }
        let mut waiting = without_catalog(status);
        waiting.retain(|host| status.peers.iter().any(|peer| peer.host == *host && peer.store.is_some()));
        let catalog = (!waiting.is_empty())
            .then(|| format!("the catalog is being copied to {}: keep all peers running", list(&waiting)));
        if self.catalog != catalog {
            catalog.iter().for_each(|line| self.say(line));
            self.catalog = catalog;
        }
        // Remove surplus progress bars. After a merge, there are fewer cohorts than there were
        // slices.
        for (_, bar) in self.shown.split_off(&status.cohorts.len()) {
            bar.finish_and_clear();
        }
        for cohort in &status.cohorts {
            let progress = cohort.moving.as_ref().map(progress_text).unwrap_or_default();
            let line = format!("{}: {} {progress}", named(status, cohort.index), cohort.state.name());
            let line = line.trim_end().to_owned();
            let changing = cohort.state != CohortState::Settled;
            let Some(bars) = &self.bars else {
                let news = self.said.get(&cohort.index) != Some(&line);
                if news && (changing || self.said.contains_key(&cohort.index)) {
                    output::out(&line);
                    self.said.insert(cohort.index, line);
                }
                continue;
            };
            if !changing {
                if let Some(bar) = self.shown.remove(&cohort.index) {
                    bar.finish_with_message(line);
                }
                continue;
            }
            let bar = self.shown.entry(cohort.index).or_insert_with(|| bars.add(progress::stacked_bar()));
            if let Some(moving) = &cohort.moving {
                bar.set_length(moving.bytes_total.unwrap_or(0));
                bar.set_position(moving.bytes.min(moving.bytes_total.unwrap_or(0)));
            }
            bar.set_message(line);
        }
    }

    fn say(&self, line: &str) {
        match &self.bars {
            // Ignore errors, which mean that the terminal has been closed.
            Some(bars) => drop(bars.println(line)),
            None => output::out(line),
        }
    }

    fn clear(&mut self) {
        if let Some(bars) = &self.bars {
            // Ignore errors, which mean that the terminal has been closed.
            let _ = bars.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn targets(of: &[&[u64]]) -> Vec<BTreeSet<HostId>> {
        of.iter().map(|hosts| hosts.iter().map(|host| HostId(*host)).collect()).collect()
    }

    #[test]
    fn hosts_may_be_given_instead_of_a_file_and_are_checked_alike() {
        let wanted = |hosts: &[u64]| Wanted {
            file: None,
            hosts: hosts.iter().map(|h| HostId(*h)).collect(),
            spread: Vec::new(),
            replicas: None,
            cohorts: None,
        };
        assert_eq!(read_wanted(&wanted(&[1, 2, 3])).unwrap().unwrap().targets, targets(&[&[1, 2, 3]]));
        assert!(read_wanted(&wanted(&[1, 2])).unwrap_err().render().contains("odd number"));
        let missing = Wanted { file: Some("/no/such/file".into()), ..wanted(&[]) };
        assert!(read_wanted(&missing).unwrap_err().render().contains("/no/such/file"));
    }
}
