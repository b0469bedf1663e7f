//! `/admin/apps`. `skein app` parses the answers with the same types.

use crate::handlers::tables::answer as json;
use crate::http::headers::{RequestHeaders, clip};
use crate::http::params::{Place, encode, key_bytes, parameters, text, time};
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{put_version_tag, whole};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::route::{AppRoute, Verb};
use crate::http::versions::version_wanted;
use crate::state::view::View;
use skein_api::apps::{AppInfo, Cleared, ReplayPage, VersionInfo};
use skein_apps::{AppDocument, Upload, describe};
use skein_model::access::Action;
use skein_model::apps::App;
use skein_model::limits::VALUE_BYTES_MAX;

fn app_info(app: &App) -> AppInfo<AppDocument> {
    AppInfo {
        name: app.name.clone(),
        version: app.version.number,
        handlers: describe(&app.version),
        built_in: app.version.code.is_some(),
        manifest: AppDocument::of(&app.version.manifest),
        versions: app.versions().map(|it| VersionInfo { version: it.number, time: it.time.0 }).collect(),
    }
}

fn shown(app: &App) -> Answer {
    let mut response = json(&app_info(app))?;
    put_version_tag(&mut response, app.version.number);
    Ok(response)
}

pub(super) async fn answer(
    view: &View<'_>,
    (route, verb): (AppRoute, Verb),
    name: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    if !matches!(route, AppRoute::Log | AppRoute::Rollback | AppRoute::Dead | AppRoute::Replay) {
        parameters(query, [])?;
    }
    let apps = match (route, verb) {
        (AppRoute::List, _) => {
            return json(&view.all_apps()?.iter().map(|it| app_info(it)).collect::<Vec<_>>());
        }
        (AppRoute::Document, Verb::Put) => return put(view, name, headers, body).await,
        (AppRoute::Document | AppRoute::Status, Verb::Get | Verb::Head) => view.apps(&Action::Observe)?,
        _ => view.apps(&Action::Access)?,
    };
    let app = apps.app(name, view.deadline()).await?;
    match (route, verb) {
        (AppRoute::Document, Verb::Delete) if !headers.if_match.is_empty() => {
            Err(Problem::bad_request("A DELETE of an app takes no condition. Nothing changed."))
        }
        (AppRoute::Document, Verb::Delete) => view.remove_app(name).await.and(shown(&app)),
        (AppRoute::Status, _) => json(&apps.status(name).await?),
        (AppRoute::Code, _) => match apps.code(&app).await? {
            Some(code) => Ok(whole("application/octet-stream", code)),
            None => Err(Problem::new(
                Kind::NotFound,
                format!("App {name} has external workers, and no code here."),
            )),
        },
        (AppRoute::Log, _) => {
            let [after] = parameters(query, ["after"])?;
            json(&apps.log(name, after.map(|it| time("after", it)).transpose()?.unwrap_or_default().0).await?)
        }
        (AppRoute::Rollback, _) => {
            let number = |to: &str| {
                to.parse().map_err(|_| Problem::bad_request(format!("{:?} is no version.", clip(to))))
            };
            let [to] = parameters(query, ["to"])?;
            shown(&*view.roll_app_back(name, to.map(number).transpose()?).await?)
        }
        (AppRoute::Dead, Verb::Post | Verb::Delete) => {
            let [id] = parameters(query, ["id"])?;
            json(&Cleared { events: apps.clear_dead(&app, id, verb == Verb::Post).await? })
        }
        (AppRoute::Dead, _) => json(&apps.dead(&app).await?),
        (AppRoute::Replay, _) => {
            let [handler, table, since, from] = parameters(query, ["handler", "table", "since", "from"])?;
            let (handler, table) = (
                text("handler", handler.unwrap_or_default())?,
                table.map(|it| text("table", it)).transpose()?,
            );
            let since = since.map(|it| time("since", it)).transpose()?.unwrap_or_default();
            let from = from
                .map(|it| key_bytes("the parameter from", it, Place::Query))
                .transpose()?
                .unwrap_or_default();
            let page = apps.replay(&app, (&handler, table.as_deref()), since, from).await?;
            json(&ReplayPage { rows: page.rows, next: page.next.map(|key| encode(&key).to_string()) })
        }
        _ => shown(&app),
    }
}

async fn put(view: &View<'_>, name: &str, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let known = view.apps_for_worker(name)?.app(name, view.deadline()).await;
    let if_version = version_wanted(headers, "the app", known.map_or(0, |app| app.version.number))?;
    let limit = BodyLimit { what: "The code of an app", bytes_max: VALUE_BYTES_MAX };
    let bytes = read_body(view.config(), body, limit, headers.expects_continue).await?;
    // curl names no useful type, and no module begins with a brace.
    let upload = if bytes.trim_ascii_start().starts_with(b"{") {
        Upload::Manifest(bytes)
    } else {
        Upload::Code(bytes)
    };
    shown(&*view.put_app(name, upload, if_version).await?)
}
