//! `/admin/access`: the access list, and the tokens of its users.

use crate::http::body::Body;
use crate::http::headers::{RequestHeaders, clip};
use crate::http::params::{Place, decoded, pairs, unknown_parameter};
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{JSON, TEXT, put_version_tag, whole};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::versions::{unless_known, version_wanted};
use crate::state::view::View;
use http::Response;
use skein_api::access::{NewTokenBody, TokenBody, UserBody};
use skein_catalog::AccessChange;
use skein_cell::AccessChanged;
use skein_model::TxClock;
use skein_model::access::{NewToken, Replaced, SecretHash, TokenId};
use skein_model::limits::ACCESS_BYTES_MAX;

/// Longest body that describes a token, in bytes.
const TOKEN_BYTES_MAX: usize = 64 << 10;

/// GET of the list.
pub(crate) fn get(view: &View<'_>, headers: &RequestHeaders<'_>) -> Answer {
    let access = view.access();
    unless_known(headers, access.list_version(), || whole(TEXT, access.text().to_owned()))
}

/// PUT of the whole list.
pub(crate) async fn put(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let if_version = version_wanted(headers, "the access list", view.access().list_version())?;
    let limit = BodyLimit { what: "An access list", bytes_max: ACCESS_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = String::from_utf8(body.to_vec()).map_err(|why| {
        let valid = why.utf8_error().valid_up_to();
        let detail = format!("The access list is not UTF-8 from byte {valid} on. Nothing changed.");
        Problem::new(Kind::InvalidAccess, detail)
    })?;
    Ok(told(&view.change_access(AccessChange::PutList { text, if_version }).await?))
}

/// The answer to a change.
fn told(changed: &AccessChanged) -> Response<Body> {
    let waits_for: Vec<String> = changed.waits_for.iter().map(ToString::to_string).collect();
    let body = serde_json::json!({ "version": changed.version, "waitsFor": waits_for });
    let mut response = whole(JSON, format!("{body}\n"));
    put_version_tag(&mut response, changed.version);
    response
}

/// GET of the users and their tokens.
pub(crate) fn tokens(view: &View<'_>) -> Answer {
    let access = view.access();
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
    // Strings, numbers and lists of them always have a JSON form.
    let bytes = serde_json::to_vec(&users).map_err(|why| Problem::new(Kind::Internal, why.to_string()))?;
    Ok(whole(JSON, bytes))
}

/// POST of a token.
pub(crate) async fn add_token(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    let limit = BodyLimit { what: "A token", bytes_max: TOKEN_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let body: NewTokenBody = serde_json::from_slice(&body).map_err(|why| {
        Problem::bad_request(format!("The body describes no token: {why}. Nothing changed."))
    })?;
    let replaces = match (&body.replaces, body.until) {
        (Some(id), until) => Some(Replaced { id: token_id(id)?, ends: until.map_or(view.now(), TxClock) }),
        (None, _) => None,
    };
    let token = NewToken {
        id: token_id(&body.id)?,
        user: body.user,
        hash: SecretHash::from_hex(&body.sha256)
            .ok_or_else(|| Problem::bad_request("sha256 has 64 hexadecimal digits. Nothing changed."))?,
        ends: body.ends.map(TxClock),
        replaces,
    };
    Ok(told(&view.change_access(AccessChange::AddToken { token, rules: body.may }).await?))
}

fn token_id(text: &str) -> Answer<TokenId> {
    text.parse().map_err(|why| {
        Problem::bad_request(format!("Bad ID of a token: {} ({why}). Nothing changed.", clip(text)))
    })
}

/// DELETE of one token, or of all tokens of a user.
pub(crate) async fn revoke(view: &View<'_>, query: Option<&str>) -> Answer {
    if let Some((unknown, _)) = pairs(query).find(|(name, _)| !matches!(*name, "id" | "user" | "")) {
        return Err(unknown_parameter(unknown, &["id", "user"]));
    }
    let find = |wanted: &str| -> Answer<Option<String>> {
        let raw = pairs(query).find(|(name, _)| *name == wanted).map(|(_, raw)| raw);
        let text = raw.map(|raw| decoded("the query", raw, Place::Query)).transpose()?;
        Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned()))
    };
    let change = match (find("id")?, find("user")?) {
        (Some(id), None) => AccessChange::RevokeToken { id: token_id(&id)? },
        (None, Some(user)) => AccessChange::RevokeUser { user },
        _ => {
            return Err(Problem::bad_request(
                "Name either one token, as in ?id=ID, or all tokens of a user, as in ?user=NAME. Nothing changed.",
            ));
        }
    };
    Ok(told(&view.change_access(change).await?))
}
