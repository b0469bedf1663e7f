//! `/admin/access`: the access control list (ACL) and user tokens.

use http::Response;
use skein_api::access::{NewTokenBody, TokenBody, UserBody};
use skein_catalog::{AccessChange, CatalogState};
use skein_cell::AccessChanged;
use skein_model::TxClock;
use skein_model::access::{AccessRefusal, FIRST_ADMIN, NewToken, Replaced, SecretHash, TokenId};
use skein_model::limits::ACCESS_BYTES_MAX;
use skein_model::system_tables::MARKERS;
use skein_server::View;
use skein_server::http::body::Body;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{Place, decoded, parameter};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, TEXT, put_version_tag, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::{unless_known, version_wanted};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum size of a token request body, in bytes.
const TOKEN_BYTES_MAX: usize = 64 << 10;
/// How long a request that modifies user accounts waits for unreachable peers to receive the
/// change.
const SEEN_WITHIN: Duration = Duration::from_secs(3);

/// Handles GET: returns the access list.
pub(crate) fn get(view: &View<'_>, headers: &RequestHeaders<'_>) -> HttpResult {
    let catalog = view.catalog();
    unless_known(headers, catalog.access.list_version(), || whole(TEXT, annotated(&catalog)))
}

/// The access list, with a comment if a name in it is no longer that of the table to which the
/// permissions apply.
fn annotated(catalog: &CatalogState) -> String {
    let text = catalog.access.text();
    // No permission is bound to a system table, so a name that is not in use counts as moved.
    let id = |name: &str| Some(catalog.schema.table(name).map_or(MARKERS, |table| table.id));
    let Err(AccessRefusal::TableMoved { table }) = catalog.access.put_list(text, None, id) else {
        return text.to_owned();
    };
    let note = format!("// The permissions on {table} apply to the table that had this name earlier.\n");
    if text.contains(&note) { text.to_owned() } else { format!("{}\n{note}", text.trim_end()) }
}

/// Handles PUT: replaces the entire access list.
pub(crate) async fn put(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> HttpResult {
    let if_version = version_wanted(headers, "the access list", view.catalog().access.list_version())?;
    let limit = BodyLimit { what: "An access list", bytes_max: ACCESS_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = skein_files::read_text_from(&body[..], u64::MAX).map_err(|why| {
        Problem::new(Kind::InvalidAccess, format!("The access list is not text: {why}. Nothing changed."))
    })?;
    Ok(told(&change_access(view, AccessChange::PutList { text, if_version }).await?))
}

/// Builds the response to an access list update.
fn told(changed: &AccessChanged) -> Response<Body> {
    let waits_for: Vec<String> = changed.waits_for.iter().map(ToString::to_string).collect();
    let body = serde_json::json!({ "version": changed.version, "waitsFor": waits_for });
    let mut response = whole(JSON, format!("{body}\n"));
    put_version_tag(&mut response, changed.version);
    response
}

/// Handles GET: lists the users and their tokens.
pub(crate) fn tokens(view: &View<'_>) -> HttpResult {
    let access = view.catalog().access.clone();
    let tokens_of = |number| {
        let own = access.tokens().filter(move |(_, token)| token.user == number);
        own.map(|(id, token)| TokenBody {
            id: id.to_string(),
            created: token.created.0,
            ends: token.ends.map(|ends| ends.0),
        })
    };
    let users = access
        .users()
        .map(|(number, name)| UserBody { user: name.to_owned(), tokens: tokens_of(number).collect() });
    let users: Vec<UserBody> = users.collect();
    // Serialising strings, numbers and lists to JSON cannot fail.
    let bytes = serde_json::to_vec(&users).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, bytes))
}

/// Handles POST: adds a token.
pub(crate) async fn add_token(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let limit = BodyLimit { what: "A token", bytes_max: TOKEN_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let body: NewTokenBody = serde_json::from_slice(&body).map_err(|why| {
        Problem::bad_request(format!(
            "The request body is not a valid token definition: {why}. Nothing changed."
        ))
    })?;
    let replaces = match (&body.replaces, body.until) {
        (Some(id), until) => Some(Replaced { id: token_id(id)?, ends: until.map_or(view.now(), TxClock) }),
        (None, _) => None,
    };
    let token = NewToken {
        id: token_id(&body.id)?,
        user: body.user,
        hash: SecretHash::from_hex(&body.sha256)
            .ok_or_else(|| Problem::bad_request("sha256 must be 64 hexadecimal digits. Nothing changed."))?,
        ends: body.ends.map(TxClock),
        replaces,
    };
    Ok(told(&change_access(view, AccessChange::AddToken { token, rules: body.may }).await?))
}

fn token_id(text: &str) -> HttpResult<TokenId> {
    text.parse().map_err(|why| {
        Problem::bad_request(format!("Invalid token ID: {} ({why}). Nothing changed.", clip(text)))
    })
}

/// Handles DELETE: revokes one token, or all of a user's tokens.
pub(crate) async fn revoke(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let find = |wanted: &str| -> HttpResult<Option<String>> {
        let raw = parameter(query, wanted);
        let text = raw.map(|raw| decoded("the query", raw, Place::Query)).transpose()?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
    };
    let change = match (find("id")?, find("user")?) {
        (Some(id), None) => AccessChange::RevokeToken { id: token_id(&id)? },
        (None, Some(user)) => AccessChange::RevokeUser { user },
        _ => {
            return Err(Problem::bad_request(
                "Specify either one token with ?id=ID, or all of a user's tokens with ?user=NAME. \
                 Nothing changed.",
            ));
        }
    };
    Ok(told(&change_access(view, change).await?))
}

async fn change_access(view: &View<'_>, change: AccessChange) -> HttpResult<AccessChanged> {
    if !view.server_config().trusts_peers && !view.catalog().access.has_users() {
        return Err(Problem::new(
            Kind::PeersUnguarded,
            "Anyone who can reach this server's peer port could join the cell, and read or modify all \
             data. Before adding users, restart all peers with --secret-file, join them with tickets (see \
             `skein tickets`), or start them with --open if you trust the network. Nothing changed.",
        ));
    }
    // Obtain the admin handle first, because adding the first administrator revokes the anonymous
    // user's permissions.
    let admin = view.cell()?.admin();
    add_first_admin(view).await?;
    let deadline = view.deadline().min(Instant::now() + SEEN_WITHIN);
    Ok(admin.change_access(change, deadline).await?)
}

/// Adds the first administrator to the access list, if the list has never been changed.
pub(crate) async fn add_first_admin(view: &View<'_>) -> HttpResult<()> {
    let Some((id, hash)) = view.server_config().first_admin.filter(|_| view.catalog().access.version() == 0)
    else {
        return Ok(());
    };
    let token = NewToken { id, user: FIRST_ADMIN.to_owned(), hash, ends: None, replaces: None };
    let deadline = view.deadline().min(Instant::now() + SEEN_WITHIN);
    view.cell()?.admin().change_access(AccessChange::AddFirstAdmin { token }, deadline).await?;
    Ok(())
}
