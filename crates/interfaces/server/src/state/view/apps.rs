//! Apps, as one request may use them.

use super::View;
use crate::http::problem::Answer;
use skein_apps::{AppDocument, Apps, CallMode, CallRequest, Called, RunId, Upload};
use skein_model::Value;
use skein_model::access::Action;
use skein_model::apps::App;
use std::sync::Arc;
use tokio::time::Instant;

impl<'a> View<'a> {
    /// The runtime, for a user with this right.
    pub(crate) fn apps(&self, right: &Action<'_>) -> Answer<&'a Apps> {
        self.check(right).map(|()| &self.state.apps)
    }

    /// The runtime, for a worker of an app: the app's own user, or an administrator.
    pub(crate) fn apps_for_worker(&self, app: &str) -> Answer<&'a Apps> {
        let user = self.state.present(self.user)?;
        if user.number().is_some() && user.name() == app {
            Ok(&self.state.apps)
        } else {
            self.apps(&Action::Access)
        }
    }

    pub(crate) fn all_apps(&self) -> Answer<Vec<Arc<App>>> {
        self.check(&Action::Observe)?;
        Ok(self.state.cell.state().apps.apps.values().cloned().collect())
    }

    pub(crate) async fn call_app(&self, request: CallRequest, deadline: Instant) -> Answer<Called> {
        let apps = self.apps(&Action::Call(&request.app))?;
        if let CallMode::Read(at) = request.mode {
            self.check_not_undone([at])?;
        }
        Ok(apps.call(request, deadline).await?)
    }

    /// The user whose runs this one may see; `None` for all.
    pub(crate) fn owner_of_runs(&self) -> Option<&'a str> {
        self.check(&Action::Access).is_err().then(|| self.user.name())
    }

    /// The replies of a run; `None` if it is not over by `until`, or when the server stops.
    pub(crate) async fn replies(&self, app: &str, run: RunId, until: Instant) -> Answer<Option<Vec<Value>>> {
        let replies = tokio::select! {
            biased;
            replies = self.apps(&Action::Call(app))?.replies(app, run, self.owner_of_runs(), until) => replies,
            () = self.stopped() => Ok(None),
        };
        // The user may have lost the right while it waited.
        self.check(&Action::Call(app))?;
        Ok(replies?)
    }

    /// Uploads an app. Its workers may send the manifest that is in force, which changes nothing.
    pub(crate) async fn put_app(
        &self,
        name: &str,
        upload: Upload,
        if_version: Option<u64>,
    ) -> Answer<Arc<App>> {
        if let Err(forbidden) = self.check(&Action::Access) {
            let app = self.apps_for_worker(name)?.app(name, self.deadline()).await.ok();
            let is_same = |app: &Arc<App>| match &upload {
                Upload::Manifest(json) => {
                    app.version.code.is_none()
                        && AppDocument::parse(json).is_ok_and(|it| it == app.version.manifest)
                }
                Upload::Code(_) => false,
            };
            return app.filter(is_same).ok_or(forbidden);
        }
        Ok(self.state.apps.put(&self.cell_for_user(), name, upload, if_version).await?)
    }

    pub(crate) async fn roll_app_back(&self, name: &str, to: Option<u64>) -> Answer<Arc<App>> {
        Ok(self.apps(&Action::Access)?.roll_back(&self.cell_for_user(), name, to).await?)
    }

    pub(crate) async fn remove_app(&self, name: &str) -> Answer<()> {
        Ok(self.apps(&Action::Access)?.remove(&self.cell_for_user(), name).await?)
    }
}
