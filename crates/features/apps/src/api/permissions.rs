//! Authorisation for the app runtime. Each function checks the user's current permissions.

use crate::{AppDocument, Apps, CallMode, CallRequest, Called, RunId, Upload};
use skein_model::Value;
use skein_model::access::Action;
use skein_model::apps::App;
use skein_server::View;
use skein_server::http::problem::HttpResult;
use std::sync::Arc;
use tokio::time::Instant;

/// Returns the runtime if the user has this permission.
pub(super) fn apps<'a>(view: &View<'a>, right: &Action<'_>) -> HttpResult<&'a Apps> {
    view.check(right).and_then(|()| view.shared())
}

/// Returns the runtime if the user may act as a worker: the app's own user, or an administrator.
pub(super) fn apps_for_worker<'a>(view: &View<'a>, app: &str) -> HttpResult<&'a Apps> {
    let user = view.present_user()?;
    if user.number().is_some() && user.name() == app { view.shared() } else { apps(view, &Action::Access) }
}

pub(super) fn all_apps(view: &View<'_>) -> HttpResult<Vec<Arc<App>>> {
    view.check(&Action::Observe)?;
    Ok(view.catalog().apps.apps.values().cloned().collect())
}

pub(super) async fn call_app(view: &View<'_>, request: CallRequest, deadline: Instant) -> HttpResult<Called> {
    let apps = apps(view, &Action::Call(&request.app))?;
    if let CallMode::Read(at) = request.mode {
        view.check_not_undone([at])?;
    }
    Ok(apps.call(request, deadline).await?)
}

/// The user whose runs the caller may see, or `None` if it may see all runs.
pub(super) fn owner_of_runs<'a>(view: &View<'a>) -> Option<&'a str> {
    view.check(&Action::Access).is_err().then(|| view.user().name())
}

/// The replies of a run, or `None` if the run has not finished by `until` or the server is
/// stopping.
pub(super) async fn replies(
    view: &View<'_>,
    app: &str,
    run: RunId,
    until: Instant,
) -> HttpResult<Option<Vec<Value>>> {
    let replies = tokio::select! {
        biased;
        replies = apps(view, &Action::Call(app))?.replies(app, run, owner_of_runs(view), until) => replies,
        () = view.stopped() => Ok(None),
    };
    // The permission may have been revoked during the wait.
    view.check(&Action::Call(app))?;
    Ok(replies?)
}

/// Deploys an app. The app's workers are permitted to resubmit the active manifest, because doing
/// so changes nothing.
pub(super) async fn put_app(
    view: &View<'_>,
    name: &str,
    upload: Upload,
    if_version: Option<u64>,
) -> HttpResult<Arc<App>> {
    if let Err(forbidden) = view.check(&Action::Access) {
        let app = apps_for_worker(view, name)?.app(name, view.deadline()).await.ok();
        let is_same = |app: &Arc<App>| match &upload {
            Upload::Manifest(json) => {
                app.version.code.is_none()
                    && AppDocument::parse(json).is_ok_and(|it| it == app.version.manifest)
            }
            Upload::Code(_) => false,
        };
        return app.filter(is_same).ok_or(forbidden);
    }
    Ok(view.shared::<Apps>()?.put(&view.cell()?, name, upload, if_version).await?)
}

pub(super) async fn roll_app_back(view: &View<'_>, name: &str, to: Option<u64>) -> HttpResult<Arc<App>> {
    Ok(apps(view, &Action::Access)?.roll_back(&view.cell()?, name, to).await?)
}

pub(super) async fn remove_app(view: &View<'_>, name: &str) -> HttpResult<()> {
    Ok(apps(view, &Action::Access)?.remove(&view.cell()?, name).await?)
}
