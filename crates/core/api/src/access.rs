//! The request and response bodies of `/admin/access`, and the hash by which a server identifies a
//! token.

use serde::{Deserialize, Serialize};
use skein_model::access::{AccessToken, SecretHash};

/// A user and its tokens.
#[derive(Debug, Serialize, Deserialize)]
pub struct UserBody {
    /// The user's name.
    pub user: String,
    /// The user's tokens.
    pub tokens: Vec<TokenBody>,
}

/// A token, without its secret. Times are in microseconds since 1970.
#[derive(Debug, Serialize, Deserialize)]
pub struct TokenBody {
    /// The token ID.
    pub id: String,
    /// The creation time.
    pub created: u64,
    /// The expiry time, if any.
    pub ends: Option<u64>,
}

/// The body of a POST that adds a token. The client generates the secret, so the secret never
/// leaves the client.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTokenBody {
    /// The name of the user who owns the token.
    pub user: String,
    /// The user's permissions in the access list, if the user is new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub may: Option<String>,
    /// The ID of the token.
    pub id: String,
    /// The hex-encoded SHA-256 hash of the secret.
    pub sha256: String,
    /// The expiry time, if any, in microseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends: Option<u64>,
    /// The ID of the token being replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// The time by which the replaced token must expire, in microseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
}

/// The SHA-256 of a token's secret.
pub fn hash(token: &AccessToken) -> SecretHash {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.secret.as_bytes());
    let mut hash = [0; 32];
    hash.copy_from_slice(digest.as_ref());
    SecretHash(hash)
}
