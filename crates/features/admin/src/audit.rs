//! `/admin/audit`: the audit log of the latest changes that users have made to the cell.

use skein_api::audit::ChangeBody;
use skein_server::View;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, whole};

/// Returns the changes, oldest first.
pub(crate) async fn get(view: &View<'_>) -> HttpResult {
    let records = view.cell()?.catalog().audit(view.deadline()).await?.into_iter();
    let changes: Vec<ChangeBody> =
        records.map(|it| ChangeBody { time: it.time.0, user: it.user, change: it.change }).collect();
    // Serialising strings and numbers to JSON cannot fail.
    let bytes = serde_json::to_vec(&changes).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, bytes))
}
