//! Principals and authorisation checks: who makes a request, and what that principal may do.

use super::IssuerRules;
use super::bound::{BoundUser, Grants, TableRef, UserNumber};
use super::right::{CellRight, RowRight};
use super::token::TokenId;
use crate::{KeyRange, TxClock};
use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;

/// What a request is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action<'a> {
    /// Read the row with this key, now or in the past.
    Get(TableRef, &'a [u8]),
    /// Create, put or delete the row with this key.
    Write(TableRef, &'a [u8]),
    /// Require in a transaction that the row with this key does not change. Needs permission to get
    /// or to write it.
    Hold(TableRef, &'a [u8]),
    /// Scan or watch a range, or read the history of its rows. A scan of some slices still covers
    /// the whole range.
    Read {
        /// The table.
        table: TableRef,
        /// The first key.
        start: &'a [u8],
        /// The first key after the range. `None` reads to the end of the table.
        end: Option<&'a [u8]>,
    },
    /// See status, metrics and the names of all tables.
    Observe,
    /// Change the atlas; drain, rejoin or forget a peer.
    Operate,
    /// Change the schema, or run a command on a table.
    Schema,
    /// Take a backup.
    Backup,
    /// Read the rows of the replication group with this name, as another cell of the group does.
    Copy(&'a str),
    /// Call a handler of the app with this name, or send it an event.
    Call(&'a str),
    /// See or change the access list and the tokens.
    Access,
}

/// The name that logs and responses use for the local key.
pub(super) const LOCAL_KEY: &str = "local key";
/// The name of the first administrator.
pub const FIRST_ADMIN: &str = "admin";

/// The user and permissions of a request. Every request has a principal, including the server's
/// internal requests. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Principal {
    user: Arc<BoundUser>,
    version: u64,
    pub(super) credential: Credential,
    ends: Option<TxClock>,
}

/// The credential with which a user authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Credential {
    /// No credential: the server itself, a client of an open cell, or an unauthenticated client.
    Nothing,
    /// A token of the cell.
    Token(TokenId),
    /// A client certificate with this name.
    Certificate(Arc<str>),
    /// A token that an issuer signed.
    Login(Arc<Login>),
}

/// A user as an issuer's token describes it. The signature was checked.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The token, kept so that it can be verified again when the issuer's keys or rules change.
    pub token: Box<[u8]>,
    /// The issuer's name in the access list.
    pub issuer: String,
    /// The rules by which the token was checked.
    pub rules: IssuerRules,
    /// The user, as the issuer names it.
    pub subject: String,
    /// The user's roles.
    pub roles: Vec<String>,
    /// When the token expires.
    pub ends: TxClock,
    /// The version of the issuers' keys, on the peer that has checked the signature.
    pub keys_version: u64,
}

impl Login {
    /// The user's name in the cell. No user of the access list can have it.
    pub fn user(&self) -> String {
        format!("{}:{}", self.issuer, self.subject)
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The token is secret.
        write!(f, "Login({}, {:?} until {})", self.user(), self.roles, self.ends)
    }
}

impl Principal {
    /// The server itself, with all permissions. `name` identifies the activity in logs. No access
    /// list is newer than this principal.
    pub fn internal(name: &str) -> Principal {
        Principal::almighty(name, u64::MAX)
    }

    /// A client of a locked cell that has the server's local key.
    pub fn local_key() -> Principal {
        Principal::internal(LOCAL_KEY)
    }

    /// A client of an open cell, with all permissions. `version` is that of the cell's
    /// [`AccessState`](super::AccessState), so a peer notices that the cell was locked meanwhile.
    pub fn open(version: u64) -> Principal {
        Principal::almighty("open", version)
    }

    /// The first administrator, whom peers know from their tickets until the cell has an access
    /// list.
    pub fn first_admin(token: TokenId) -> Principal {
        Principal { credential: Credential::Token(token), ..Principal::almighty(FIRST_ADMIN, 0) }
    }

    /// A request without a valid token, which has no permissions.
    pub fn without_rights() -> Principal {
        let user = BoundUser { name: "nobody".into(), number: None, limit: None, grants: Vec::new() };
        Principal { user: Arc::new(user), version: 0, credential: Credential::Nothing, ends: None }
    }

    fn almighty(name: &str, version: u64) -> Principal {
        let grants = vec![Arc::new(Grants::everything())];
        let user = BoundUser { name: name.into(), number: None, limit: None, grants };
        Principal { user: Arc::new(user), version, credential: Credential::Nothing, ends: None }
    }

    pub(super) fn of(
        user: Arc<BoundUser>,
        version: u64,
        credential: Credential,
        ends: Option<TxClock>,
    ) -> Principal {
        Principal { user, version, credential, ends }
    }

    /// The user's name.
    pub fn name(&self) -> &str {
        &self.user.name
    }

    /// The user's number. `None` if the access list does not name the user: the server itself, or a
    /// client of an open cell.
    pub fn number(&self) -> Option<UserNumber> {
        self.user.number
    }

    /// The user number that is recorded as the author of this user's writes.
    pub fn author(&self) -> Option<UserNumber> {
        self.number().or_else(|| self.is_internal().then_some(UserNumber::LOCAL_KEY))
    }

    /// Whether this is the server itself.
    pub fn is_internal(&self) -> bool {
        self.version == u64::MAX
    }

    /// The rate limit, in requests per second on each peer.
    pub fn limit(&self) -> Option<NonZeroU32> {
        self.user.limit
    }

    /// The version of the [`AccessState`](super::AccessState) from which the permissions come.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The cell's own token that identified the user.
    pub fn token(&self) -> Option<TokenId> {
        match self.credential {
            Credential::Token(token) => Some(token),
            _ => None,
        }
    }

    /// The user as its issuer describes it, if the user is not in the access list.
    pub fn login(&self) -> Option<&Arc<Login>> {
        match &self.credential {
            Credential::Login(login) => Some(login),
            _ => None,
        }
    }

    /// Whether the request has no credential.
    pub fn is_anonymous(&self) -> bool {
        self.credential == Credential::Nothing
    }

    /// The token's expiry time, after which [`AccessState::renew`](super::AccessState::renew)
    /// rejects it.
    pub fn ends(&self) -> Option<TxClock> {
        self.ends
    }

    /// Whether the user has permission to perform the action.
    pub fn allows(&self, action: &Action<'_>) -> bool {
        let row = |right, table, key| self.has(CellRight::Access) || self.row(right, table, key).is_some();
        match *action {
            Action::Get(table, key) => row(RowRight::Get, table, key),
            Action::Write(table, key) => row(RowRight::Write, table, key),
            Action::Hold(table, key) => row(RowRight::Get, table, key) || row(RowRight::Write, table, key),
            Action::Read { table, start, end } => {
                self.has(CellRight::Access) || self.covers(RowRight::Read, table, start, end)
            }
            Action::Observe => self.has(CellRight::Observe),
            Action::Operate => self.has(CellRight::Operate),
            Action::Schema => self.has(CellRight::Schema),
            Action::Backup => self.has(CellRight::Backup),
            Action::Copy(group) => {
                self.has(CellRight::Access) || self.user.grants.iter().any(|it| it.copies.contains(group))
            }
            Action::Call(app) => {
                self.has(CellRight::Access) || self.user.grants.iter().any(|it| it.calls.contains(app))
            }
            Action::Access => self.has(CellRight::Access),
        }
    }

    /// Like [`Principal::allows`], but returns an error that names the missing permission.
    pub fn check(&self, action: &Action<'_>) -> Result<(), Forbidden> {
        if self.allows(action) {
            return Ok(());
        }
        let (needs, allowed) = match *action {
            Action::Get(table, key) => ("get", self.nearest(RowRight::Get, table, key)),
            Action::Read { table, start, .. } => ("read", self.nearest(RowRight::Read, table, start)),
            Action::Write(table, key) => ("write", self.nearest(RowRight::Write, table, key)),
            Action::Hold(table, key) => ("get", self.nearest(RowRight::Get, table, key)),
            Action::Observe => (CellRight::Observe.name(), None),
            Action::Operate => (CellRight::Operate.name(), None),
            Action::Schema => (CellRight::Schema.name(), None),
            Action::Backup => (CellRight::Backup.name(), None),
            Action::Copy(_) => ("copy", None),
            Action::Call(_) => ("call", None),
            Action::Access => (CellRight::Access.name(), None),
        };
        Err(Forbidden { user: self.user.name.clone(), needs, allowed })
    }

    /// Whether the user may learn that the table exists: it has a permission on some of its rows,
    /// or may see all tables.
    pub fn knows(&self, table: TableRef) -> bool {
        let has_rows =
            |right: &RowRight| self.user.grants.iter().any(|it| !it.ranges(*right, table).is_empty());
        self.has(CellRight::Observe) || self.has(CellRight::Schema) || RowRight::ALL.iter().any(has_rows)
    }

    /// Whether the user may write any rows.
    pub fn may_write(&self) -> bool {
        self.has(CellRight::Access) || self.user.grants.iter().any(|it| it.writes())
    }

    /// The parts of a range that the user may write. They may overlap.
    pub fn writable_parts(&self, table: TableRef, range: &KeyRange) -> Vec<KeyRange> {
        if self.has(CellRight::Access) {
            return vec![range.clone()];
        }
        let granted = self.user.grants.iter().flat_map(|it| it.ranges(RowRight::Write, table));
        granted.filter_map(|it| it.intersection(range)).collect()
    }

    fn has(&self, right: CellRight) -> bool {
        let grants = &self.user.grants;
        grants.iter().any(|it| it.has(right) || it.has(CellRight::Access) || it.has(CellRight::All))
    }

    /// The granted range that contains the key and reaches furthest.
    fn row(&self, right: RowRight, table: TableRef, key: &[u8]) -> Option<&KeyRange> {
        let ranges = self.user.grants.iter().filter_map(|it| it.around(right, table, key));
        ranges.max_by_key(|range| (range.end.is_none(), &range.end))
    }

    /// Whether every key of the range is granted. The start key is checked even if the range is
    /// empty, so that an empty range does not reveal whether a table exists.
    fn covers(&self, right: RowRight, table: TableRef, start: &[u8], end: Option<&[u8]>) -> bool {
        let mut at = start;
        // Neighbouring prefixes cover a range together.
        while let Some(range) = self.row(right, table, at) {
            match (&range.end, end) {
                (None, _) => return true,
                (Some(reached), Some(end)) if end <= reached => return true,
                (Some(reached), _) => at = reached,
            }
        }
        false
    }

    /// The first granted range that does not end before the key, else the first one.
    fn nearest(&self, right: RowRight, table: TableRef, key: &[u8]) -> Option<KeyRange> {
        let ranges = || self.user.grants.iter().flat_map(|it| it.ranges(right, table));
        let ahead = ranges().filter(|range| range.end.as_ref().is_none_or(|end| key < end)).min();
        ahead.or_else(|| ranges().min()).cloned()
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Principal({} at version {})", self.name(), self.version)
    }
}

/// The user lacks a permission. The request changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forbidden {
    /// The user's name.
    pub user: Arc<str>,
    /// The required permission, in access list syntax, without the table.
    pub needs: &'static str,
    /// A range of the same table for which the user has this permission.
    pub allowed: Option<KeyRange>,
}

impl std::error::Error for Forbidden {}

impl fmt::Display for Forbidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Forbidden { user, needs, allowed } = self;
        write!(f, "user {user} needs the right \"{needs}\" for this")?;
        match allowed {
            Some(range) => write!(f, ", and has it for keys {range}"),
            None => f.write_str("; an administrator can add it to the access list"),
        }
    }
}
