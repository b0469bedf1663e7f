//! Authentication and authorisation. Permissions are those on the space's key table, applied to the
//! keys as etcd clients see them.

use crate::rules::error::{Error, Result, code};
use crate::rules::messages::{RangeRequest, Request};
use crate::rules::range::{Keys, successor};
use crate::rules::requests::{Op, Requester};
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use skein_model::access::{Action, Principal, TableRef};
use skein_model::{KeyRange, TableId, TxClock};
use skein_server::http::problem::{Kind, Problem};
use skein_server::{Caller, Client, View};
use std::borrow::Cow;
use std::collections::BTreeMap;

impl From<Box<Problem>> for Error {
    fn from(problem: Box<Problem>) -> Error {
        match problem.kind {
            Kind::Unauthenticated => Error::INVALID_TOKEN,
            Kind::RateLimited | Kind::Overloaded => Error::TOO_MANY_REQUESTS,
            Kind::TooLarge => Error::new(code::RESOURCE_EXHAUSTED, &problem.detail),
            Kind::BadRequest | Kind::SlowRequest => Error::new(code::INVALID_ARGUMENT, &problem.detail),
            _ if problem.status.is_server_error() => Error::new(code::UNAVAILABLE, &problem.detail),
            _ => Error::new(code::PERMISSION_DENIED, &problem.detail),
        }
    }
}

/// Identifies the user. etcd clients send a bare token, in the header `token` or `authorization`.
pub(super) fn authenticate(client: &Client, headers: &mut HeaderMap) -> Result<Caller> {
    let token = headers.get("token").or(headers.get(AUTHORIZATION)).cloned();
    match &token {
        Some(token) if !token.as_bytes().contains(&b' ') => log_in(client, headers, token.as_bytes()),
        Some(_) => Ok(client.authenticate(headers)?),
        None => match client.authenticate(headers) {
            Err(problem) if problem.kind == Kind::Unauthenticated => Err(Error::NO_USER),
            caller => Ok(caller?),
        },
    }
}

pub(super) fn log_in(client: &Client, headers: &mut HeaderMap, token: &[u8]) -> Result<Caller> {
    let value = HeaderValue::from_bytes(&[b"Bearer ", token].concat()).map_err(|_| Error::INVALID_TOKEN)?;
    headers.insert(AUTHORIZATION, value);
    Ok(client.authenticate(headers)?)
}

/// A user's current permissions on one space.
pub(super) struct Permissions<'a> {
    view: View<'a>,
    user: Principal,
    table: TableId,
}

impl<'a> Permissions<'a> {
    pub(super) fn of(caller: &'a Caller, table: TableId) -> Result<Permissions<'a>> {
        let view = caller.view();
        Ok(Permissions { view, user: view.present_user()?.into_owned(), table })
    }

    pub(super) fn version(&self) -> u64 {
        self.user.version()
    }

    /// Whether the user may read the keys. Writes to the audit log if the table asks for that.
    pub(super) fn may_read(&self, keys: Keys<'_>) -> bool {
        if !keys.is_single() {
            return self.may_watch(keys);
        }
        let may = self.user.allows(&Action::Get(TableRef::Table(self.table), keys.key));
        if may {
            self.view.audit_read(self.table, keys.key, None);
        }
        may
    }

    /// Like [`Permissions::may_read`], but `get` is not sufficient for a single key.
    pub(super) fn may_watch(&self, keys: Keys<'_>) -> bool {
        let end = end_of(keys);
        let end = end.as_deref();
        let may =
            self.user.allows(&Action::Read { table: TableRef::Table(self.table), start: keys.key, end });
        if may {
            self.view.audit_read(self.table, keys.key, Some(end));
        }
        may
    }

    /// The time from which the user may watch the keys or, with `may_get`, read them.
    pub(super) fn floor(&self, keys: Keys<'_>, may_get: bool) -> Result<TxClock> {
        let (table, end) = (TableRef::Table(self.table), end_of(keys));
        Ok(self.view.floor(&match may_get && keys.is_single() {
            true => Action::Get(table, keys.key),
            false => Action::Read { table, start: keys.key, end: end.as_deref() },
        })?)
    }

    pub(super) fn knows_space(&self) -> bool {
        self.user.knows(TableRef::Table(self.table))
    }
}

/// The first key after the keys, if any.
fn end_of(keys: Keys<'_>) -> Option<Cow<'_, [u8]>> {
    match keys.is_single() {
        true => Some(successor(keys.key).into()),
        false => (!keys.is_unbounded()).then_some(keys.end.into()),
    }
}

/// The explicit revisions that an authorised request reads, each with the time from which the user
/// may read its keys.
pub(super) fn past_reads(
    caller: &Caller,
    table: TableId,
    request: &Request,
) -> Result<BTreeMap<i64, TxClock>> {
    let (mut reads, mut result) = (BTreeMap::<i64, TxClock>::new(), Ok(()));
    let mut note = |range: &RangeRequest| -> Result<()> {
        let floor = Permissions::of(caller, table)?.floor(Keys::new(&range.key, &range.range_end), true)?;
        let latest = reads.entry(range.revision).or_default();
        *latest = floor.max(*latest);
        Ok(())
    };
    if let Some(op) = request.op() {
        op.any(&mut |op| {
            if let Op::Range(range @ RangeRequest { revision: 1.., .. }) = op {
                result = note(range);
            }
            result.is_err()
        });
    }
    result.map(|()| reads)
}

/// Checks everything that a request may touch, in both branches and at any depth. The writer checks
/// leases, using the result.
pub(super) async fn authorise(caller: &Caller, table: TableId, request: &Request) -> Result<Requester> {
    // Read the version first, so that it is not newer than the permissions.
    let access_version = caller.view().catalog().access.version();
    let permissions = Permissions::of(caller, table)?;
    let writable = permissions.user.writable_parts(TableRef::Table(table), &KeyRange::ALL);
    let may_write_any = !writable.is_empty();
    let writable = Some(writable).filter(|parts| !parts.contains(&KeyRange::ALL));
    let requester = Requester { author: permissions.user.author(), writable, access_version };
    let may_change =
        |keys: Keys<'_>, reads: bool| requester.may_write(keys) && (!reads || permissions.may_read(keys));
    let is_allowed = match (request.op(), request) {
        (Some(op), _) => !op.any(&mut |op| !match op {
            Op::Range(range) => permissions.may_read(Keys::new(&range.key, &range.range_end)),
            Op::Put(put) => may_change(Keys::new(&put.key, b""), put.prev_kv),
            Op::Delete(delete) => may_change(Keys::new(&delete.key, &delete.range_end), delete.prev_kv),
            Op::Txn(txn) => {
                txn.compare.iter().all(|it| permissions.may_read(Keys::new(&it.key, &it.range_end)))
            }
        }),
        (_, Request::Compact(_)) => requester.writable.is_none(),
        (_, Request::Leases(_)) => permissions.may_read(Keys::new(b"", &[0])),
        // The keys in the response are checked instead.
        (_, Request::TimeToLive(_)) => true,
        _ => may_write_any,
    };
    if !is_allowed || !permissions.knows_space() {
        return Err(Error::PERMISSION_DENIED);
    }
    // An external user is assigned a number on the first write, which changes the access list.
    if may_write_any && requester.author.is_none() && permissions.user.login().is_some() {
        permissions.view.number_user().await?;
        return Box::pin(authorise(caller, table, request)).await;
    }
    Ok(requester)
}
