//! Administrative operations on peers: drain a peer, let it lead again, forget a lost directory,
//! and force a recovery.

use crate::relay::{self, PeerRequest};
use skein_catalog::Command;
use skein_cell::RecoveryError;
use skein_model::HostId;
use skein_server::View;
use skein_server::http::params::{flag, parameter, parameters};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::reply::{JSON, whole};

/// Makes a peer hand over all its leader roles, or allows it to lead again. Returns immediately;
/// `/admin/status` shows the progress.
pub(crate) async fn drain(view: &View<'_>, query: Option<&str>, on: bool) -> HttpResult {
    // The dispatcher has already rejected unknown parameters, so a typo such as `hots=0xB` cannot
    // drain this peer instead of the intended peer.
    let host = relay::host_or_own(view, parameter(query, "host"))?;
    relay::ask::<()>(view, host, PeerRequest::Drain(on)).await?;
    Ok(whole(JSON, format!("{{\"host\":\"{host}\",\"draining\":{on}}}\n")))
}

/// Makes the cell forget a host's data directory, so that the host can rejoin with an empty
/// directory.
pub(crate) async fn forget(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let host = host(query)?.ok_or_else(|| {
        Problem::bad_request(
            "The host parameter is required, as in /admin/forget?host=0xF47F4AA7602F3857. Nothing changed.",
        )
    })?;
    let (revokes, cell) = (flag("revoke", parameter(query, "revoke"))?, view.cell()?);
    if revokes && host == view.host() {
        return Err(Problem::bad_request(
            "A peer cannot revoke itself. Send the request to another peer. Nothing changed.",
        ));
    }
    // `forget` also checks that the cohorts can tolerate losing the host.
    let mut forgotten = cell.admin().forget(host, view.deadline()).await?;
    if revokes {
        forgotten |= cell.change_catalog(Command::Revoke(host), view.deadline()).await?.changed;
    }
    let revoked = revokes || cell.state().peer_keys.is_revoked(host);
    Ok(whole(JSON, format!("{{\"host\":\"{host}\",\"forgotten\":{forgotten},\"revoked\":{revoked}}}\n")))
}

/// Starts to finalise a rolling upgrade.
pub(crate) async fn finalize_upgrade(view: &View<'_>) -> HttpResult {
    json_response(&view.cell()?.admin().finalize_upgrade(view.deadline()).await?)
}

/// Returns the plan for a forced recovery. If `confirms` is set, executes the plan specified in the
/// request.
pub(crate) async fn recovery(view: &View<'_>, query: Option<&str>, confirms: bool) -> HttpResult {
    let [keep, confirmed] = match confirms {
        true => parameters(query, ["keep", "plan"]),
        false => [parameter(query, "keep"), None],
    };
    if confirms && confirmed.is_none() {
        return Err(Problem::bad_request(
            "The plan parameter is required. GET /admin/recovery returns the plan and its ID. Nothing \
             changed.",
        ));
    }
    let keep = keep.iter().flat_map(|hosts| hosts.split(',')).map(relay::parse_host);
    let keep: Vec<_> = keep.collect::<Result<_, _>>()?;
    let admin = view.cell()?.admin();
    let plan = match confirmed {
        Some(confirmed) => admin.recover(&keep, confirmed).await,
        None => admin.plan_recovery(&keep).await,
    };
    let plan = plan.map_err(|error| {
        let (kind, next) = match error {
            RecoveryError::Unsurveyed { .. } => {
                (Kind::NotReady, "Nothing changed. Retry, or stop that host.")
            }
            RecoveryError::Rejected(_) => {
                (Kind::NotInCell, "Nothing changed. Send the request to a peer in the running cell.")
            }
            RecoveryError::CannotKeep(_) => {
                (Kind::BadRequest, "Nothing changed. Start that host, or specify another host.")
            }
            RecoveryError::PlanChanged => (Kind::Stale, "Nothing changed. Review the new plan."),
            RecoveryError::Obstacle(_) => (Kind::LastCopies, "Nothing changed."),
            RecoveryError::Incomplete(_) => {
                (Kind::OutcomeUnknown, "Request a new plan to see the remaining steps.")
            }
        };
        Problem::new(kind, format!("{error}. {next}"))
    })?;
    let body = serde_json::to_vec(&plan).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, body))
}

/// Parses the optional `host` parameter.
fn host(query: Option<&str>) -> HttpResult<Option<HostId>> {
    parameter(query, "host").map(relay::parse_host).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_named_by_its_id_in_any_spelling() {
        for query in ["host=0xF", "&host=15", "host=%23f"] {
            assert_eq!(host(Some(query)).unwrap(), Some(HostId(15)), "{query}");
        }
        for query in [None, Some("")] {
            assert_eq!(host(query).unwrap(), None, "{query:?}");
        }
        for query in ["host", "host=", "host=me", "host=%zz"] {
            assert!(host(Some(query)).is_err(), "{query}");
        }
    }
}
