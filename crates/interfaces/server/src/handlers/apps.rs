//! `/APP@HANDLER`, `/admin/apps` and `/admin/work`.

mod admin;
mod calls;
mod work;

use crate::http::headers::RequestHeaders;
use crate::http::problem::Answer;
use crate::http::request_body::RequestBody;
use crate::http::route::{AppRoute, Found, Verb, app_and_handler};
use crate::state::view::View;

pub(crate) async fn answer(
    view: &View<'_>,
    (route, verb): (AppRoute, Verb),
    found: Found<'_>,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    let (app, handler) = app_and_handler(found.table).unwrap_or((found.key, ""));
    match route {
        AppRoute::Call => calls::call(view, verb, (app, handler, found.key), query, headers, body).await,
        AppRoute::Run => calls::run(view, verb, app, query, headers).await,
        AppRoute::Work => work::work(view, app, query, headers, body).await,
        _ => Box::pin(admin::answer(view, (route, verb), app, query, headers, body)).await,
    }
}
