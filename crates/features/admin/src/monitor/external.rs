//! `/admin/stats/CATEGORY`: custom statistics that external programs push to a peer. The peer keeps
//! them in memory.

use super::facts::plain_ttl;
use http::StatusCode;
use serde_json::{Map, Value};
use skein_model::locked;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::empty;
use skein_server::http::request_body::{BodyLimit, read_body};
use skein_server::route::Request;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::time::Instant;

const CATEGORIES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
const BODY_BYTES_MAX: usize = 16 << 10;
/// The maximum nesting depth of a statistics object. Peers embed the object in other JSON messages,
/// which have their own depth limit.
const DEPTH_MAX: usize = 16;

/// Each category's JSON object and expiry time.
type Categories = BTreeMap<String, (Value, Option<Instant>)>;

/// This peer's external statistics categories. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct ExternalStats(Arc<Mutex<Categories>>);

impl ExternalStats {
    fn live(&self) -> MutexGuard<'_, Categories> {
        let mut categories = locked(&self.0);
        categories.retain(|_, (_, expires)| expires.is_none_or(|at| Instant::now() < at));
        categories
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.live().keys().cloned().collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<Value> {
        self.live().get(name).map(|(value, _)| value.clone())
    }
}

/// Adds or replaces a category.
pub(crate) async fn put(Request { view, name, headers, body, .. }: Request<'_>) -> HttpResult {
    check_name(name)?;
    let ttl = plain_ttl(headers, "a category")?;
    let limit = BodyLimit { what: "A statistics category", bytes_max: BODY_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let fields = serde_json::from_slice::<Map<String, Value>>(&body).map(Value::Object);
    let fields = fields.ok().filter(|it| depth(it) <= DEPTH_MAX).ok_or_else(|| {
        Problem::bad_request(format!(
            "A category must be a JSON object with at most {DEPTH_MAX} levels. Nothing changed."
        ))
    })?;
    let mut categories = view.shared::<ExternalStats>()?.live();
    if CATEGORIES_MAX <= categories.len() && !categories.contains_key(name) {
        let detail = format!(
            "A peer can have at most {CATEGORIES_MAX} external categories. Delete one first. Nothing \
             changed."
        );
        return Err(Problem::new(Kind::TooLarge, detail));
    }
    categories.insert(name.to_owned(), (fields, ttl.map(|ttl| Instant::now() + ttl)));
    Ok(empty(StatusCode::NO_CONTENT))
}

pub(crate) async fn delete(request: Request<'_>) -> HttpResult {
    check_name(request.name)?;
    request.view.shared::<ExternalStats>()?.live().remove(request.name);
    Ok(empty(StatusCode::NO_CONTENT))
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

fn check_name(name: &str) -> HttpResult<()> {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_valid) {
        return Err(Problem::bad_request(format!(
            "A category name must consist of up to {NAME_BYTES_MAX} letters, digits, _ and -. Nothing \
             changed."
        )));
    }
    if super::stats::is_built_in(name) || ["host", "missing", "categories"].contains(&name) {
        return Err(Problem::bad_request(format!(
            "The name {name} is reserved by the server. Choose another name. Nothing changed."
        )));
    }
    Ok(())
}
