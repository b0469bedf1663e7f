//! `/admin/apps`: deploys and administers apps. `skein app` parses the responses with the same
//! types.

use super::permissions;
use crate::{AppDocument, AppError, Apps, Upload, describe};
use skein_api::apps::{AppInfo, Cleared, ReplayPage, VersionInfo};
use skein_model::access::Action;
use skein_model::apps::{App, AppChange, Secret};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_server::View;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{encode, parameters, text, time};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::reply::{put_version_tag, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::version_wanted;
use skein_server::route::{Request, Verb};

fn app_info(app: &App) -> AppInfo<AppDocument> {
    AppInfo {
        name: app.name.clone(),
        version: app.version.number,
        handlers: describe(&app.version),
        built_in: app.version.code.is_some(),
        manifest: AppDocument::of(&app.version.manifest),
        versions: app.versions().map(|it| VersionInfo { version: it.number, time: it.time.0 }).collect(),
        paused: app.is_paused,
        secrets: app.secrets.iter().map(|(name, value)| (name.to_owned(), value.is_some())).collect(),
        warnings: Vec::new(),
    }
}

async fn deployed(view: &View<'_>, app: &App) -> HttpResult {
    let mut warnings = view.shared::<Apps>()?.orphaned_events(app).await;
    let has_user = view.catalog().access.of_app(&app.name).is_some();
    warnings.extend((!has_user).then(|| AppError::no_user(&app.name).to_string()));
    warnings.extend(app.is_paused.then(|| AppError::Paused(app.name.clone()).to_string()));
    let mut response = json_response(&AppInfo { warnings, ..app_info(app) })?;
    put_version_tag(&mut response, app.version.number);
    Ok(response)
}

fn shown(app: &App) -> HttpResult {
    let mut response = json_response(&app_info(app))?;
    put_version_tag(&mut response, app.version.number);
    Ok(response)
}

/// The resource that a request targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    List,
    Document,
    Code,
    Status,
    Log,
    Rollback,
    Dead,
    Replay,
    Pause(bool),
    Secret,
}

pub(super) async fn respond(route: Operation, request: Request<'_>) -> HttpResult {
    let Request { view, verb, name, query, headers, body, .. } = request;
    let apps = match (route, verb) {
        (Operation::List, _) => {
            return json_response(
                &permissions::all_apps(view)?.iter().map(|it| app_info(it)).collect::<Vec<_>>(),
            );
        }
        (Operation::Document, Verb::Put) => return put(view, name, headers, body).await,
        (Operation::Document | Operation::Status, Verb::Get | Verb::Head) => {
            permissions::apps(view, &Action::Observe)?
        }
        _ => permissions::apps(view, &Action::Access)?,
    };
    let app = apps.app(name, view.deadline()).await?;
    match (route, verb) {
        (Operation::Document, Verb::Delete) => permissions::remove_app(view, name).await.and(shown(&app)),
        (Operation::Status, _) => json_response(&apps.status(name).await?),
        (Operation::Code, _) => match apps.code(&app).await? {
            Some(code) => Ok(whole("application/octet-stream", code)),
            None => Err(Problem::new(
                Kind::NotFound,
                format!("App {name} uses external workers, so its code is not stored in the cell."),
            )),
        },
        (Operation::Log, _) => {
            let [after] = parameters(query, ["after"]);
            json_response(
                &apps.log(name, after.map(|it| time("after", it)).transpose()?.unwrap_or_default().0).await?,
            )
        }
        (Operation::Rollback, _) => {
            let number = |to: &str| {
                to.parse()
                    .map_err(|_| Problem::bad_request(format!("{:?} is not a valid version.", clip(to))))
            };
            let [to] = parameters(query, ["to"]);
            deployed(view, &*permissions::roll_app_back(view, name, to.map(number).transpose()?).await?).await
        }
        (Operation::Dead, Verb::Post | Verb::Delete) => {
            let [id] = parameters(query, ["id"]);
            json_response(&Cleared { events: apps.clear_dead(&app, id, verb == Verb::Post).await? })
        }
        (Operation::Dead, _) => json_response(&apps.dead(&app).await?),
        (Operation::Replay, _) => {
            let [handler, table, since, from] = parameters(query, ["handler", "table", "since", "from"]);
            let (handler, table) = (
                text("handler", handler.unwrap_or_default())?,
                table.map(|it| text("table", it)).transpose()?,
            );
            let since = since.map(|it| time("since", it)).transpose()?.unwrap_or_default();
            let from = super::inspection::page_start(from)?;
            let page = apps.replay(&app, (&handler, table.as_deref()), since, from).await?;
            json_response(&ReplayPage {
                rows: page.rows,
                next: page.next.map(|key| encode(&key).to_string()),
            })
        }
        (Operation::Pause(is_paused), _) => {
            shown(&*apps.change(&view.cell()?, name, AppChange::Pause(name.to_owned(), is_paused)).await?)
        }
        (Operation::Secret, _) => {
            let [secret] = parameters(query, ["name"]);
            let secret = text("name", secret.unwrap_or_default())?.into_owned();
            let value = if verb == Verb::Put { Some(secret_value(view, headers, body).await?) } else { None };
            shown(&*apps.set_secret(&view.cell()?, (name, secret), value).await?)
        }
        _ => shown(&app),
    }
}

async fn secret_value(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<Secret> {
    let (min, max) = (Secret::BYTES_MIN, Secret::BYTES_MAX);
    let limit = BodyLimit { what: "A secret", bytes_max: max };
    let bytes = read_body(view.config(), body, limit, headers.expects_continue).await?;
    // The permission may have been revoked while the body was being received.
    view.check(&Action::Access)?;
    Secret::new(&bytes).ok_or_else(|| {
        Problem::bad_request(format!("A secret must be {min} to {max} bytes of UTF-8 text. Nothing changed."))
    })
}

async fn put(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let known = permissions::apps_for_worker(view, name)?.app(name, view.deadline()).await;
    let if_version = version_wanted(headers, "the app", known.map_or(0, |app| app.version.number))?;
    let limit = BodyLimit { what: "An app's code", bytes_max: VALUE_BYTES_MAX };
    let bytes = read_body(view.config(), body, limit, headers.expects_continue).await?;
    // Detect JSON by its opening brace, because curl sends no useful content type. Code modules
    // never start with a brace.
    let upload = if bytes.trim_ascii_start().starts_with(b"{") {
        Upload::Manifest(bytes)
    } else {
        Upload::Code(bytes)
    };
    deployed(view, &*permissions::put_app(view, name, upload, if_version).await?).await
}
