//! Per-user rate limiting with the generic cell rate algorithm (GCRA), which is equivalent to a
//! token bucket.

use skein_model::access::{Principal, UserNumber};
use skein_model::locked;
use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The burst allowance: a user may send this interval's worth of requests at once.
const BURST: Duration = Duration::from_secs(1);

/// The theoretical arrival time (as defined by GCRA) of each rate-limited user.
#[derive(Default)]
pub(crate) struct RateLimits(Mutex<HashMap<UserNumber, Instant>>);

impl RateLimits {
    /// Whether the user may make another request now.
    pub(crate) fn admit(&self, user: &Principal, limit: NonZeroU32) -> bool {
        let Some(number) = user.number() else { return true };
        let now = Instant::now();
        let mut used = locked(&self.0);
        let until = used.entry(number).or_insert(now);
        let next = (*until).max(now) + Duration::from_secs(1) / limit.get();
        let is_admitted = next <= now + BURST;
        if is_admitted {
            *until = next;
        }
        is_admitted
    }
}
