//! `/tx-status`: the outcome of a transaction.

use crate::handlers::row::aborted;
use crate::http::headers::{RequestHeaders, TRANSACTION_ID, VALUE_TX_CLOCK};
use crate::http::params::{flag, parameter, time};
use crate::http::problem::{HttpResult, Kind, Problem};
use crate::http::reply::{empty, number_value, text_value};
use crate::http::rows::add_headers;
use crate::state::view::View;
use http::StatusCode;
use skein_cell::{RequestError, TxStatus};

/// Returns the outcome of a transaction. Without the `look` parameter, an undecided transaction is
/// aborted first.
pub(crate) async fn tx_status(
    view: &View<'_>,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
) -> HttpResult {
    let id = headers.transaction_id()?.ok_or_else(|| {
        Problem::bad_request("The Transaction-ID header is missing. Send the ID of the transaction.")
    })?;
    let said = text_value(&id.to_string());
    let sent = parameter(query, "sent").map(|raw| time("sent", raw)).transpose()?;
    let complete_since = view.cell()?.client_outcomes_since();
    let may_have_expired = id.drawn_at().is_none() && sent.unwrap_or_default() < complete_since;
    let status = match flag("look", parameter(query, "look"))? {
        true => view.transaction_status(&id).await?,
        false => view.settle_transaction(&id).await?.map(Some),
    };
    // These errors imply nothing about the transaction, so its outcome remains unknown.
    let status = status.map_err(|error| match error {
        RequestError::Unreachable { .. }
        | RequestError::NotLeader { .. }
        | RequestError::Moved { .. }
        | RequestError::TimedOut { .. } => RequestError::Unknown { id, why: error.to_string() },
        error if error.is_locked() => RequestError::Unknown { id, why: error.to_string() },
        other => other,
    });
    match status? {
        None | Some(TxStatus::Aborted) if may_have_expired => Err(Problem::new(
            Kind::HistoryGone,
            format!(
                "No commit with this ID has been recorded since {}, and earlier outcomes are no longer \
                 kept. If the write was first sent after that time, add ?sent=TIME to get its outcome.",
                skein_api::format::moment(complete_since)
            ),
        )
        .member("oldest", complete_since.0)),
        None => Err(Problem::new(
            Kind::TransactionUndecided,
            "No outcome has been recorded: the transaction may be in progress, may still arrive, or may \
             never have been sent. To get a final outcome, send this request without ?look; doing so aborts \
             an undecided transaction.",
        )),
        Some(TxStatus::Committed(time)) => {
            let mut response = empty(StatusCode::OK);
            let headers = response.headers_mut();
            headers.insert(&VALUE_TX_CLOCK, number_value(time.0));
            headers.insert(TRANSACTION_ID, said);
            add_headers(&mut response, view.describe_write(time));
            Ok(response)
        }
        Some(TxStatus::Aborted) => {
            let mut problem = aborted().header(TRANSACTION_ID, said);
            if view.user().number().is_some() {
                problem.detail += &format!(" This applies only to writes by user {}.", view.user().name());
            }
            Err(problem)
        }
    }
}
