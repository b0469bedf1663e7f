//! `skein recover`: shows the plan for a forced recovery, asks for confirmation, and has the cell
//! execute the plan.

use crate::admin::{connection, parse, request};
use crate::args::RecoverArgs;
use crate::client::Call;
use crate::error::{CliError, Exit};
use crate::output;
use crate::output::{columns, confirmed};
use crate::units::date_and_time;
use http::Method;
use skein_api::recovery::{GroupRecovery, PlannedReplica, RecoveryAction, RecoveryPlan};
use skein_model::{HostId, RaftGroupId};
use std::collections::BTreeMap;

/// Runs `skein recover`.
pub async fn run(args: RecoverArgs) -> Result<Exit, CliError> {
    let what = "cannot recover the cell";
    let mut admin = connection(&args.admin, what)?;
    let keep = match args.keep.is_empty() {
        true => String::new(),
        false => format!("keep={}", listed(&args.keep).replace(' ', "")),
    };
    let call = Call::new(Method::GET, format!("/admin/recovery?{keep}")).slow();
    let plan: RecoveryPlan = parse(&request(&mut admin, &args.admin, what, call).await?, what)?;
    if args.json {
        output::out(serde_json::to_string(&plan).unwrap_or_default());
        let is_blocked = !plan.groups.is_empty() && plan.obstacle().is_some();
        return Ok(if is_blocked { Exit::Failed } else { Exit::Done });
    }
    if plan.groups.is_empty() {
        output::out("nothing to recover: the catalog and every cohort have a majority of intact replicas");
        return Ok(Exit::Done);
    }
    output::out(render(&plan));
    if let Some(obstacle) = plan.obstacle() {
        let (cause, next) = obstacle.split_once("; ").unwrap_or((obstacle, ""));
        return Err(CliError::new(Exit::Failed, what)
            .because(cause)
            .next(format!("{next}; nothing changed")));
    }
    if args.dry_run || !args.yes && !confirmed()? {
        output::out("nothing changed");
        return Ok(Exit::Done);
    }
    let call = Call::new(Method::POST, format!("/admin/recovery?plan={}&{keep}", plan.id)).slow();
    request(&mut admin, &args.admin, what, call).await?;
    output::out("recovered; the recovery is recorded in the audit log (`skein audit`). Next steps:");
    if !plan.excluded.is_empty() {
        output::out(format_args!(
            "- start {} with an empty directory (and a new ticket or certificate), or apply an atlas \
             without these hosts",
            listed(&plan.excluded)
        ));
    }
    output::out(
        "- wait until `skein status` reports that the cell can tolerate the loss of a peer\n- check users \
         and tables, and reapply any missing changes\n- take a new full backup, and run `skein group \
         check` for each replication group",
    );
    Ok(Exit::Done)
}

fn listed<'a>(hosts: impl IntoIterator<Item = &'a HostId>) -> String {
    hosts.into_iter().map(HostId::to_string).collect::<Vec<_>>().join(", ")
}

fn render(plan: &RecoveryPlan) -> String {
    let mut rows =
        vec![["COHORT", "HOST", "CONDITION", "TERM", "ENTRIES", "WRITES UP TO", "PLAN"].map(String::from)];
    for group in &plan.groups {
        let number = |number: Option<u64>| number.map_or("-".to_owned(), |it| it.to_string());
        rows.extend(group.replicas.iter().map(|it| {
            let ceiling = it.ceiling.filter(|it| 0 < it.0).map_or("-".to_owned(), |it| date_and_time(it.0));
            let (host, condition) = (it.host.to_string(), it.condition.name().to_owned());
            let fate = fate(group.action, it).to_owned();
            [group.name.clone(), host, condition, number(it.term), number(it.entries), ceiling, fate]
        }));
        rows.extend(group.unreachable.iter().map(|host| {
            let fate = if plan.excluded.contains(host) { "exclude" } else { "-" };
            [&group.name, &host.to_string(), "unreachable", "?", "?", "?", fate].map(String::from)
        }));
    }
    let mut text = columns(&rows);
    let mut losses: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for group in &plan.groups {
        loss(group).into_iter().for_each(|loss| losses.entry(loss).or_default().push(&group.name));
    }
    for (loss, names) in losses {
        text += &format!("\n{}: {loss}", names.join(", "));
    }
    if !plan.excluded.is_empty() {
        text += &format!(
            "\n\nIf you continue, the directories of {} can never rejoin the cell.\nIf any of them \
             still exists, start its peer instead. Otherwise, make sure that these hosts are stopped.",
            listed(&plan.excluded)
        );
    }
    text
}

fn fate(action: RecoveryAction, replica: &PlannedReplica) -> &'static str {
    match action {
        _ if replica.discard => "discard",
        RecoveryAction::Force { source } if source == replica.host => "use as source",
        RecoveryAction::Force { .. } => "refill",
        RecoveryAction::Discard => "keep",
        RecoveryAction::Undecided | RecoveryAction::Replaced | RecoveryAction::NoCopy => "-",
    }
}

/// Describes the data that a Raft group may lose.
fn loss(group: &GroupRecovery) -> Option<String> {
    let writes = match group.group {
        RaftGroupId::CATALOG => "changes to tables, users and the atlas",
        _ => "writes, and parts of transactions,",
    };
    let discarded: Vec<HostId> = group.discarded().collect();
    Some(match group.action {
        RecoveryAction::Force { source } => {
            format!("acknowledged {writes} that {source} lacks will be lost.")
        }
        RecoveryAction::Discard => {
            format!("acknowledged {writes} that only {} had will be lost.", listed(&discarded))
        }
        RecoveryAction::NoCopy => {
            "stays unavailable, because no reachable peer has a readable replica.".to_owned()
        }
        RecoveryAction::Undecided | RecoveryAction::Replaced => return None,
    })
}
