//! Token expiry: which tokens warrant an alert, and which leave a tombstone when they expire.
//!
//! A long-lived token that expires without a replacement keeps its record, so that its alert
//! survives restarts and leader changes. Its hash is erased, so it can never be valid again.

use super::{AccessState, TokenRecord};
use crate::TxClock;
use crate::access::{SecretHash, TokenId};
use std::time::Duration;

/// A token with a TTL no longer than this is a session token (such as the console's). It leaves no
/// tombstone, and raises no alert if its user has another token that expires later.
const SESSION_MAX: Duration = Duration::from_secs(86_400);
/// The hash in a tombstone. No known secret has this hash.
const ERASED: SecretHash = SecretHash(*b"erased because the token expired");

/// Whether a credential with this validity period and this much time left warrants an alert. Tools
/// that renew short-lived credentials do so before the last fifth of the period.
pub fn expires_soon(lifetime: Duration, left: Duration) -> bool {
    left <= (lifetime / 5).min(Duration::from_secs(14 * 86_400))
}

impl TokenRecord {
    pub(super) fn is_over(&self, now: TxClock) -> bool {
        self.ends.is_some_and(|ends| ends <= now || self.hash == ERASED)
    }

    fn left_at(&self, time: TxClock) -> Duration {
        self.ends.map_or(Duration::MAX, |ends| Duration::from_micros(ends.0.saturating_sub(time.0)))
    }
}

impl AccessState {
    /// The IDs and expiry times of unreplaced tokens that have expired or expire soon.
    pub fn expiring_tokens(&self, now: TxClock) -> Vec<(TokenId, TxClock)> {
        let expiring = self.tokens().filter(|&(id, token)| self.needs_replacement(id, token, now));
        expiring.filter_map(|(id, token)| Some((id, token.ends?))).collect()
    }

    /// Removes expired tokens, or turns them into tombstones. Either way, they stay invalid even if
    /// the clock is set back. Returns `None` if nothing changes.
    pub fn expire(&self, now: TxClock) -> Option<AccessState> {
        let mut next = self.next();
        next.tokens.retain(|id, token| {
            if !token.is_over(now) {
                return true;
            }
            token.hash = ERASED;
            self.needs_replacement(*id, token, now)
        });
        (next.tokens != self.tokens).then_some(next)
    }

    fn needs_replacement(&self, id: TokenId, token: &TokenRecord, now: TxClock) -> bool {
        let Some(ends) = token.ends else { return false };
        let ttl = token.left_at(token.created);
        let is_session = ttl <= SESSION_MAX;
        // A token issued before the warning period is not assumed to be a replacement, because it
        // may belong to another client with the same user.
        let is_successor = |other: &TokenRecord| {
            let is_later = other.user == token.user && other.ends.is_none_or(|other| ends < other);
            other.replaces == Some(id)
                || is_later && (is_session || expires_soon(ttl, token.left_at(other.created)))
        };
        let is_due = if token.is_over(now) { !is_session } else { expires_soon(ttl, token.left_at(now)) };
        is_due && !self.tokens.values().any(is_successor)
    }
}
