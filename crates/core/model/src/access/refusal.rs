//! Errors from authentication, token commands and access list changes.

use super::{AccessError, TokenId};
use crate::TxClock;
use crate::limits::{TOKENS_PER_USER_MAX, USER_NUMBERS_MAX};
use serde::{Deserialize, Serialize};

/// The reason why a command was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AccessRefusal {
    /// The expected access list version does not match the current version.
    #[error("the access list is at version {current}, not {expected}; read it again, then retry the change")]
    Stale {
        /// The current version.
        current: u64,
        /// The version that was expected.
        expected: u64,
    },
    /// The access list contains errors.
    #[error("{detail}")]
    BadList {
        /// The errors.
        detail: String,
    },
    /// A name now refers to a different table than when the list was accepted.
    #[error(
        "the name {table} now refers to a different table, but the access list grants permissions on the \
         old table; remove those permissions first, then add them again"
    )]
    TableMoved {
        /// The table name.
        table: String,
    },
    /// The cell has run out of user numbers.
    #[error(
        "the cell has reached its lifetime limit of {USER_NUMBERS_MAX} user names; reuse the name of a \
         former user"
    )]
    TooManyUsers,
    /// The user is not in the access list.
    #[error("there is no user {user}; create the user with `skein user add {user}`")]
    UnknownUser {
        /// The user name.
        user: String,
    },
    /// The token does not exist.
    #[error("there is no token {id} for this user; `skein user list` shows all tokens")]
    UnknownToken {
        /// The token ID.
        id: TokenId,
    },
    /// Another token has this ID.
    #[error("token {id} already exists; generate a new token")]
    TokenExists {
        /// The token ID.
        id: TokenId,
    },
    /// The user has too many tokens.
    #[error(
        "user {user} already has the maximum of {TOKENS_PER_USER_MAX} tokens; revoke one with `skein user \
         revoke {user} ID`"
    )]
    TooManyTokens {
        /// The user's name.
        user: String,
    },
    /// The token's expiry time is not in the future.
    #[error("the token's expiry time, {ends}, has already passed; the current time is {now}")]
    EndsInThePast {
        /// The requested expiry time.
        ends: TxClock,
        /// The current time.
        now: TxClock,
    },
}

impl From<AccessError> for AccessRefusal {
    fn from(error: AccessError) -> AccessRefusal {
        AccessRefusal::BadList { detail: error.to_string() }
    }
}

/// The reason why authentication with a token failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoginError {
    /// The ID or the secret is wrong, or the token was revoked. The error does not reveal which.
    #[error("the cell does not recognise this token; it may have been revoked or have expired")]
    Unknown,
    /// The token has expired.
    #[error("this token has expired; request a new token")]
    Expired,
}
