//! `/admin/audit`: the audit log of the latest changes that users have made to the cell.

use crate::tables::erasure;
use skein_api::audit::ChangeBody;
use skein_server::View;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, whole};
use std::time::Duration;
use tokio::time::timeout;

/// The time limit for reading the erasures.
const ERASURES_WITHIN: Duration = Duration::from_secs(5);

/// Returns the changes, oldest first.
pub(crate) async fn get(view: &View<'_>) -> HttpResult {
    let records = view.cell()?.catalog().audit(view.deadline()).await?.into_iter();
    let mut changes: Vec<ChangeBody> =
        records.map(|it| ChangeBody { time: it.time.0, user: it.user, change: it.change }).collect();
    // The catalog's records stay available while the cohort that has the erasures is down.
    let erasures = timeout(ERASURES_WITHIN, erasure::changes(view)).await.ok().and_then(Result::ok);
    let missing = || {
        let change =
            "erasures are missing from this list, because their records cannot be read now".to_owned();
        vec![ChangeBody { time: view.now().0, user: String::new(), change }]
    };
    for change in erasures.unwrap_or_else(missing) {
        changes.insert(changes.partition_point(|it| it.time <= change.time), change);
    }
    // Serialising strings and numbers to JSON cannot fail.
    let bytes = serde_json::to_vec(&changes).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, bytes))
}
