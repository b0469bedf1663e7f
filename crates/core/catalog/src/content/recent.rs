//! Request deduplication: remembers the latest requests, so that a retry takes effect only once.
//!
//! The number of remembered requests is limited. Each request carries a log index that was
//! committed before it was first sent. If requests after that index have been forgotten, this
//! request may have been among them, so it is rejected to prevent it from taking effect twice.

use crate::command::{Outcome, Refusal};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The number of remembered requests.
pub(crate) const REMEMBERED_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recent {
    /// The request's ID, the index of its entry, and its outcome, in log order. The outcome is
    /// `None` if the request was permanently rejected.
    done: VecDeque<(u128, u64, Option<Outcome>)>,
    /// The index of the newest forgotten request; 0 for none.
    forgotten: u64,
}

impl Recent {
    /// The outcome of a request, if it is remembered. The inner `None` means that it was
    /// permanently rejected.
    pub(crate) fn outcome(&self, id: u128) -> Option<Option<Outcome>> {
        self.done.iter().rev().find(|(done, ..)| *done == id).map(|(.., outcome)| *outcome)
    }

    /// Rejects a request that is so old that it may already have been applied and then evicted from
    /// the deduplication history.
    pub(crate) fn check_reaches(&self, after: u64) -> Result<(), Refusal> {
        if after < self.forgotten { Err(Refusal::TooOld { after, since: self.forgotten }) } else { Ok(()) }
    }

    pub(crate) fn remember(&mut self, id: u128, index: u64, outcome: Option<Outcome>) {
        self.done.push_back((id, index, outcome));
        while REMEMBERED_MAX < self.done.len() {
            if let Some((_, oldest, _)) = self.done.pop_front() {
                self.forgotten = oldest;
            }
        }
    }
}
