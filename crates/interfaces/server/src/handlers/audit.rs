//! `/admin/audit`: the latest changes of the cell by its users.

use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{JSON, whole};
use crate::state::view::View;
use skein_api::audit::ChangeBody;

/// GET of the changes, the oldest first.
pub(crate) async fn get(view: &View<'_>) -> Answer {
    let records = view.audit().await?.into_iter();
    let changes: Vec<ChangeBody> =
        records.map(|it| ChangeBody { time: it.time.0, user: it.user, change: it.change }).collect();
    // Strings and numbers always have a JSON form.
    let bytes = serde_json::to_vec(&changes).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, bytes))
}
