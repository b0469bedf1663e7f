//! Prevents starvation, by giving old transactions priority (after Rosenkrantz et al., "System
//! Level Concurrency Control for Distributed Database Systems", 1978).
//!
//! A transaction that has failed repeatedly claims what it last read, and the client's younger
//! transactions wait before they commit writes to that. Once it is old, it asks the server for a
//! claim, which makes all clients wait. Correctness depends on neither.

use crate::rows::Table;
use skein_model::{KeyRange, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// What a claim on the server allows for the backoff and the commit.
const MARGIN: Duration = Duration::from_millis(250);

/// The age from which a transaction asks the server for a claim, unless its timeout is short.
const CLAIM_AGE_MAX: Duration = Duration::from_secs(2);
/// A transaction asks only if its run, or its age, is as long as so many commits. While commits are
/// slow, claims would add to an overload.
const SLOW_COMMITS: u32 = 4;
const STARVED_COMMITS: u32 = 100;

/// Decides when a transaction asks the server for a claim.
pub(super) struct ServerClaim {
    begun: Instant,
    age_min: Duration,
    /// The duration of the last commit.
    pub(super) commit: Option<Duration>,
    /// Whether the last commit has asked for a claim.
    pub(super) is_requested: bool,
}

impl ServerClaim {
    pub(super) fn new(begun: Instant, old_age: Duration) -> ServerClaim {
        ServerClaim { begun, age_min: old_age.min(CLAIM_AGE_MAX), commit: None, is_requested: false }
    }

    /// How long the next commit claims its rows after a conflict, for a run that `took` this long.
    /// Zero only ends the previous claim. The server may need twice that time to grant a claim,
    /// which must fit into the time `left`.
    pub(super) fn plan(&mut self, took: Duration, left: Duration) -> Option<Duration> {
        let age = self.begun.elapsed();
        let is_losing = self.commit.is_some_and(|it| SLOW_COMMITS * it < took || STARVED_COMMITS * it < age);
        let had_claim = std::mem::replace(&mut self.is_requested, is_losing && self.age_min <= age);
        match self.is_requested {
            true => Some((2 * took + MARGIN).min(left / 2)),
            false => had_claim.then_some(Duration::ZERO),
        }
    }
}

/// Ranges of rows.
pub(super) type Footprint = Vec<(Table, KeyRange)>;

#[derive(Default)]
pub(crate) struct Claims {
    /// Keyed by ticket. An older transaction has a lower one.
    claimed: Mutex<BTreeMap<u64, Footprint>>,
    released: Notify,
}

/// Releases a claim when it is dropped.
pub(super) struct Claim<'a>(&'a Claims, u64);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        locked(&self.0.claimed).remove(&self.1);
        self.0.released.notify_waiters();
    }
}

impl Claims {
    pub(super) fn claim(&self, ticket: u64, read: Footprint) -> Claim<'_> {
        locked(&self.claimed).insert(ticket, read);
        Claim(self, ticket)
    }

    /// Waits until no older transaction claims a range for which `is_written` holds, but not beyond
    /// `until`, because its closure may be waiting for this transaction.
    pub(super) async fn give_way(
        &self,
        ticket: u64,
        until: Instant,
        is_written: impl Fn(&Table, &KeyRange) -> bool,
    ) {
        loop {
            let released = self.released.notified();
            let is_claimed = |claimed: &BTreeMap<u64, Footprint>| {
                claimed.range(..ticket).flat_map(|it| it.1).any(|(table, keys)| is_written(table, keys))
            };
            let must_wait = is_claimed(&locked(&self.claimed));
            if !must_wait || timeout_at(until, released).await.is_err() {
                return;
            }
        }
    }
}
