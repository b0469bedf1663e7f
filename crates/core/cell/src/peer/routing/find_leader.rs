//! Leader discovery with retries and exponential backoff: sends a request to the replicas of a
//! cohort until its leader responds or the deadline passes.
//!
//! The last known leader is tried first. A replica that is not the leader returns a leader hint.
//! That host is tried next, even if it is not in the atlas, because either side's atlas may be
//! stale. After all hosts have been tried without success, there is a short pause with jitter
//! before the next round, since an election takes about a second. The pause ends early when this
//! peer's own replica learns of a new leader.
//!
//! **Retries are idempotent**, because a transaction keeps its ID and every leader first looks for
//! a recorded outcome. The response to the client is conservative: if any attempt may have been
//! executed, a timeout is reported as an *unknown* outcome. The same applies if a later leader
//! rejects the request without first looking for an outcome.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use skein_cohort::RequestError;
use skein_model::{Backoff, HostId, RaftGroupId, TxId, locked};
use skein_raft::Role;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The initial per-host timeout. By the time it expires, another host may have become the leader.
/// The timeout doubles each time a host fails to respond, so that a slow leader eventually gets
/// enough time.
const TIMEOUT_MIN: Duration = Duration::from_millis(1500);
/// The additional time for each whole MiB of [`RoutedRequest::bytes`]. Resending a large write
/// while it is still in progress would multiply its use of memory and bandwidth.
const TIMEOUT_PER_MIB: Duration = Duration::from_millis(250);
/// The initial pause after all hosts have been tried without success. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum pause.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The maximum number of leader hints followed per round, in addition to trying each host once.
const HINTS_MAX: usize = 4;
/// How long requests keep waiting for elections once the peer begins to shut down. The peer's own
/// leadership transfers will just have triggered some elections.
const SUCCESSION_WITHIN: Duration = Duration::from_secs(1);

/// The result of asking one host.
#[derive(Debug)]
pub(crate) enum Attempt<T> {
    /// The response.
    Done(T),
    /// An error from the leader that any other leader would also return.
    Final(RequestError),
    /// The host is not the leader, and may provide a leader hint. Nothing was done.
    Elsewhere(Option<HostId>),
    /// Nothing was done. A later attempt, or another host, may succeed.
    NotDone(String),
    /// The request was not executed, because it was queued behind other requests. The client
    /// receives this error if there is no time to retry.
    Busy(RequestError),
    /// The request may have been carried out.
    Ambiguous(String),
    /// The rows belong to another group, or are moving to one. Nothing was done.
    Moved,
}

/// The last known leader of each group, and the random number generator for backoff jitter.
pub(crate) struct Leaders {
    state: Mutex<KnownLeaders>,
    /// The instant after which requests no longer wait for an election.
    waits_until: OnceLock<Instant>,
}

struct KnownLeaders {
    known: BTreeMap<RaftGroupId, HostId>,
    rng: Xoshiro256PlusPlus,
}

/// A request for the leader of a group.
pub(crate) struct RoutedRequest<'a> {
    /// The group.
    pub(crate) group: RaftGroupId,
    /// The candidate leaders, in the order in which to try them.
    pub(crate) hosts: &'a [HostId],
    /// The transaction ID, if any. When set, an ambiguous result is reported as an unknown outcome.
    pub(crate) id: Option<&'a TxId>,
    /// The memory that the request needs on the leader, in bytes.
    pub(crate) bytes: usize,
    /// When to give up.
    pub(crate) deadline: Instant,
    /// The reason, if any, that the request may already have been executed.
    pub(crate) ambiguous: Option<String>,
    /// Returns the leadership changes that this peer's own replica of the group sees, if there is a
    /// replica. Called only when the request must wait.
    pub(crate) news: &'a (dyn Fn() -> Option<watch::Receiver<Role>> + Sync),
}

impl Leaders {
    /// Creates an empty leader cache.
    pub(crate) fn new(seed: u64) -> Leaders {
        let state = KnownLeaders { known: BTreeMap::new(), rng: Xoshiro256PlusPlus::seed_from_u64(seed) };
        Leaders { state: Mutex::new(state), waits_until: OnceLock::new() }
    }

    fn state(&self) -> MutexGuard<'_, KnownLeaders> {
        locked(&self.state)
    }

    /// Prepares for shutdown. After [`SUCCESSION_WITHIN`], a request to a leaderless cohort fails
    /// instead of waiting for an election.
    pub(crate) fn stop_waiting(&self) {
        self.waits_until.get_or_init(|| Instant::now() + SUCCESSION_WITHIN);
    }

    /// The last known leader of a group.
    pub(crate) fn known(&self, group: RaftGroupId) -> Option<HostId> {
        self.state().known.get(&group).copied()
    }

    /// Records the leader of a group.
    pub(crate) fn learn(&self, group: RaftGroupId, host: HostId) {
        let mut state = self.state();
        if state.known.get(&group) != Some(&host) {
            state.known.insert(group, host);
        }
    }

    /// Removes the group's cached leader if it is `host`.
    fn unlearn(&self, group: RaftGroupId, host: HostId) {
        let mut state = self.state();
        if state.known.get(&group) == Some(&host) {
            state.known.remove(&group);
        }
    }

    /// Removes the cached leaders of all groups that are not in `groups`.
    pub(crate) fn keep(&self, groups: &BTreeSet<RaftGroupId>) {
        self.state().known.retain(|group, _| groups.contains(group));
    }

    /// A random duration between `pause / 2` and `pause`.
    fn jitter(&self, pause: Duration) -> Duration {
        pause.mul_f64(self.state().rng.random_range(0.5..=1.0))
    }

    /// Retries the request until the leader responds or the deadline passes. `ask` receives a host
    /// and its timeout. Dropping the future cancels the attempt if that is still possible.
    pub(crate) async fn ask<T, F>(
        &self,
        request: RoutedRequest<'_>,
        mut ask: impl FnMut(HostId, Instant) -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Attempt<T>>,
    {
        let RoutedRequest { group, hosts, id, bytes, deadline, ambiguous, news: listen } = request;
        let started = Instant::now();
        let mut heard = Attempts { ambiguous, busy: None, last: None };
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        // A large write must leave time for another attempt, in case the leader has failed.
        let longest = (deadline.saturating_duration_since(started) / 2).max(TIMEOUT_MIN);
        let mut timeout = longest.min(TIMEOUT_MIN + TIMEOUT_PER_MIB * (bytes >> 20) as u32);
        let mut round = Round::new(self.known(group), hosts);
        let mut news = None;
        loop {
            let Some(host) = round.next() else {
                if self.waits_until.get().is_some_and(|until| *until <= Instant::now()) {
                    break;
                }
                let next = Instant::now() + self.jitter(backoff.peek());
                if deadline <= next {
                    break;
                }
                let news = news.get_or_insert_with(listen);
                tokio::select! {
                    biased;
                    leader = next_leader(news) => self.learn(group, leader),
                    () = tokio::time::sleep_until(next) => {
                        backoff.pause();
                    }
                }
                // The new round already takes the latest known leader into account.
                note(news);
                round = Round::new(self.known(group), hosts);
                continue;
            };
            let now = Instant::now();
            if deadline <= now {
                break;
            }
            // If this is the only candidate host, allow it all the remaining time, because timing
            // out early and retrying would not help.
            let until = if hosts == [host] { deadline } else { deadline.min(now + timeout) };
            match tokio::time::timeout_at(until, ask(host, until)).await {
                Ok(Attempt::Done(response)) => {
                    self.learn(group, host);
                    return Ok(response);
                }
                // Only the leader can tell what became of the earlier attempt, so keep asking.
                Ok(Attempt::Final(error @ RequestError::Overloaded { .. }))
                    if id.is_some() && heard.ambiguous.is_some() =>
                {
                    heard.busy = Some(error);
                }
                Ok(Attempt::Final(error)) => return Err(heard.at_the_end(error, id)),
                Ok(Attempt::Elsewhere(hint)) => {
                    self.unlearn(group, host);
                    heard.last.get_or_insert_with(|| format!("{host} is not the cohort's leader"));
                    round.hint(hint.filter(|hint| *hint != host));
                }
                Ok(Attempt::NotDone(why)) => {
                    self.unlearn(group, host);
                    heard.last = Some(why);
                }
                // The host is busy but presumably still the leader, so keep it cached.
                Ok(Attempt::Busy(error)) => heard.busy = Some(error),
                Ok(Attempt::Moved) => return Err(RequestError::Moved { ambiguous: heard.ambiguous }),
                Ok(Attempt::Ambiguous(why)) => {
                    self.unlearn(group, host);
                    heard.ambiguous = Some(why);
                }
                Err(_) => {
                    self.unlearn(group, host);
                    heard.ambiguous = Some(format!("{host} did not respond within {timeout:?}"));
                }
            }
            if until <= Instant::now() {
                // The host may need more time. This timeout and the attempt's deadline expire
                // simultaneously, so either may fire first.
                timeout *= 2;
            }
        }
        Err(heard.in_vain(id, started.elapsed()))
    }
}

/// Marks the current leader as seen.
fn note(news: &mut Option<watch::Receiver<Role>>) {
    if let Some(news) = news {
        news.mark_unchanged();
    }
}

/// Waits until this peer's replica sees another leader.
async fn next_leader(news: &mut Option<watch::Receiver<Role>>) -> HostId {
    if let Some(news) = news {
        while news.changed().await.is_ok() {
            let leader = news.borrow_and_update().leader;
            if let Some(leader) = leader {
                return leader.host;
            }
        }
    }
    // This peer has no replica of the group any more.
    std::future::pending().await
}

/// The accumulated results of previous attempts.
struct Attempts {
    /// Why an attempt may have been executed.
    ambiguous: Option<String>,
    /// Why the leader temporarily rejected an attempt.
    busy: Option<RequestError>,
    /// Why the last attempt was not executed.
    last: Option<String>,
}

impl Attempts {
    /// The error for the client after the leader's final response.
    fn at_the_end(self, error: RequestError, id: Option<&TxId>) -> RequestError {
        match (self.ambiguous, id, &error) {
            // These errors are valid even after an ambiguous attempt, because the leader returns
            // them only after checking for a recorded outcome.
            (_, _, RequestError::Unknown { .. } | RequestError::IdReused { .. })
            | (None, ..)
            | (_, None, _) => error,
            (Some(why), Some(id), _) => {
                RequestError::Unknown { id: id.clone(), why: format!("{why}; after a retry: {error}") }
            }
        }
    }

    /// The error for the client when no time is left.
    fn in_vain(self, id: Option<&TxId>, waited: Duration) -> RequestError {
        match (self.ambiguous, id, self.busy, self.last) {
            (Some(why), Some(id), ..) => RequestError::Unknown { id: id.clone(), why },
            (_, _, Some(busy), _) => busy,
            (_, _, None, Some(last)) => RequestError::Unreachable {
                detail: format!("no leader of the cohort responded within {waited:.1?}: {last}"),
            },
            _ => RequestError::TimedOut { waited },
        }
    }
}

/// One round of attempts: each host once, plus some leader hints.
struct Round {
    queue: VecDeque<HostId>,
    hints: usize,
}

impl Round {
    fn new(first: Option<HostId>, hosts: &[HostId]) -> Round {
        let rest = hosts.iter().copied().filter(|host| Some(*host) != first);
        Round { queue: first.into_iter().chain(rest).collect(), hints: HINTS_MAX }
    }

    fn next(&mut self) -> Option<HostId> {
        self.queue.pop_front()
    }

    fn hint(&mut self, host: Option<HostId>) {
        if let Some(host) = host
            && let Some(left) = self.hints.checked_sub(1)
        {
            self.hints = left;
            self.queue.retain(|queued| *queued != host);
            self.queue.push_front(host);
        }
    }
}

#[cfg(test)]
mod tests;
