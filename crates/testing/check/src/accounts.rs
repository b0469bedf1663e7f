//! The bank test, as in Jepsen: checks that transfers between accounts preserve the total amount,
//! and that no update is lost.
//!
//! The value of an account contains its balance and the timestamp of the version from which it was
//! computed. The check uses only the stored versions. It depends neither on the responses to
//! clients nor on the implementation of conditions.

use super::{Row, Truth, Violation};
use bytes::Bytes;
use skein_model::TxClock;
use std::collections::BTreeMap;

/// The key prefix of accounts. Only transfers write such rows.
pub const PREFIX: &str = "account-";

/// An account's state. Empty if the account has never been written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Balance {
    /// The timestamp of the version that this balance was computed from, or 0 for the first
    /// version.
    pub after: TxClock,
    /// The balance, which may be negative.
    pub amount: i64,
}

impl Balance {
    /// Encodes the balance as a JSON string, made unique by the transaction's `name`.
    pub fn encode(self, name: &str) -> Bytes {
        Bytes::from(format!("\"{name} after {} has {}\"", self.after.0, self.amount))
    }

    /// Decodes the string; `None` if it is not a balance.
    pub fn decode(bytes: &[u8]) -> Option<Balance> {
        let text = std::str::from_utf8(bytes).ok()?.trim_matches('"');
        let (rest, amount) = text.rsplit_once(" has ")?;
        let (_, after) = rest.rsplit_once(" after ")?;
        Some(Balance { after: TxClock(after.parse().ok()?), amount: amount.parse().ok()? })
    }
}

/// Checks the consistency of all versions of all accounts.
pub fn check(truth: &Truth) -> Result<(), Violation> {
    let mut by_time: BTreeMap<TxClock, Vec<(&Row, Balance)>> = BTreeMap::new();
    let accounts = truth.versions().filter(|(row, ..)| row.key.starts_with(PREFIX.as_bytes()));
    for (row, time, value) in accounts {
        let balance = value.and_then(|value| Balance::decode(value));
        let balance = balance
            .ok_or_else(|| Violation(format!("account {row:?} has no balance at {time}: {value:?}")))?;
        by_time.entry(time).or_default().push((row, balance));
    }
    let mut latest: BTreeMap<&Row, (TxClock, i64)> = BTreeMap::new();
    let mut sum = 0;
    for (time, changes) in by_time {
        for (row, balance) in changes {
            let (before, amount) = latest.insert(row, (time, balance.amount)).unwrap_or_default();
            if before != balance.after {
                return Err(Violation(format!(
                    "lost update: account {row:?} of {time} was computed from its version of {}, and overwrote that of {before}",
                    balance.after
                )));
            }
            sum += balance.amount - amount;
        }
        if sum != 0 {
            return Err(Violation(format!(
                "the accounts have {sum} together at {time}, and nothing was paid in: {latest:?}"
            )));
        }
    }
    Ok(())
}
