//! On-demand refresh of this peer's copy of the catalog from the leader, with request coalescing
//! and a rate limit. A peer refreshes its copy before reporting a name as unknown, because it may
//! have missed a recent change.
//!
//! A catalog change is acknowledged when a majority of the catalog's members has it; the other
//! peers receive it a moment later. Only one refresh is in flight at a time, and all requests that
//! arrived before it began share its response. A flood of unknown names therefore costs the leader
//! at most one request every [`EVERY`].

use crate::peer::routing::router::Router;
use skein_catalog::{Catalog, CatalogError, Refusal};
use skein_cohort::RequestError;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The timeout for one request, which allows time for an election.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between a peer's requests, after the first [`BURST`] requests.
const EVERY: Duration = Duration::from_millis(10);
const BURST: u32 = 16;

/// The last request to the catalog's leader.
#[derive(Default)]
pub(crate) struct CatalogRefresh(tokio::sync::Mutex<Last>);

#[derive(Default)]
struct Last {
    asked: Option<LastQuestion>,
    pace: QuestionPacer,
}

struct LastQuestion {
    began: Instant,
    ended: Instant,
    answer: Result<(), RequestError>,
}

impl LastQuestion {
    /// The result for a call that arrived at this instant. A failure also applies to calls that
    /// arrived while the request was in flight.
    fn answer_for(&self, arrived: Instant) -> Option<Result<(), RequestError>> {
        let counts = arrived < self.began || (self.answer.is_err() && arrived < self.ended);
        counts.then(|| self.answer.clone())
    }
}

/// Limits the rate of requests.
#[derive(Default)]
struct QuestionPacer {
    /// When the rate limit allowance consumed by all requests so far will be fully replenished.
    paid: Option<Instant>,
}

impl QuestionPacer {
    /// Returns the earliest time at which the next request may be sent, and counts the request as
    /// sent.
    fn next(&mut self, now: Instant) -> Instant {
        let paid = self.paid.map_or(now, |paid| paid.max(now));
        self.paid = Some(paid + EVERY);
        (paid.checked_sub(EVERY * (BURST - 1))).map_or(now, |at| at.max(now))
    }
}

impl CatalogRefresh {
    /// See [`Cell::refresh`](crate::Cell::refresh).
    pub(crate) async fn refresh(
        &self,
        catalog: &Catalog,
        router: &Router,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let arrived = Instant::now();
        let deadline = deadline.min(arrived + TIMEOUT);
        let waited_out = || {
            RequestError::from(CatalogError::NotLed { why: "earlier requests are still in progress".into() })
        };
        let mut last = timeout_at(deadline, self.0.lock()).await.map_err(|_| waited_out())?;
        if let Some(answer) = last.asked.as_ref().and_then(|asked| asked.answer_for(arrived)) {
            return answer;
        }
        // On the leader, the request is local and needs no rate limit.
        if !catalog.role().borrow().leading {
            let at = last.pace.next(arrived);
            timeout_at(deadline, sleep_until(at)).await.map_err(|_| waited_out())?;
        }
        let began = Instant::now();
        let answer = catalog.read_linearizable(deadline).await.map(drop).map_err(|error| match error {
            CatalogError::Refused(Refusal::NotBootstrapped) => router.without_atlas(),
            other => other.into(),
        });
        last.asked = Some(LastQuestion { began, ended: Instant::now(), answer: answer.clone() });
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_questions_are_asked_at_once_and_then_one_at_a_time() {
        let (mut pace, now) = (QuestionPacer::default(), Instant::now());
        let waits: Vec<Duration> = (0..BURST + 3).map(|_| pace.next(now) - now).collect();
        assert!(waits[..BURST as usize].iter().all(Duration::is_zero), "{waits:?}");
        assert_eq!(waits[BURST as usize..], [EVERY, 2 * EVERY, 3 * EVERY]);
        // The burst allowance is restored after a while.
        let later = now + 2 * BURST * EVERY;
        assert_eq!(pace.next(later), later);
    }

    #[test]
    fn an_answer_counts_for_those_who_came_before_the_question() {
        let began = Instant::now();
        let (before, meanwhile) = (began - EVERY, began + EVERY);
        let ended = began + 2 * EVERY;
        let good = LastQuestion { began, ended, answer: Ok(()) };
        assert_eq!(good.answer_for(before), Some(Ok(())));
        assert_eq!(good.answer_for(began), None, "a change may have been acknowledged since");
        assert_eq!(good.answer_for(meanwhile), None);
        let failed = RequestError::Catalog { detail: "it is away".into() };
        let bad = LastQuestion { began, ended, answer: Err(failed.clone()) };
        assert_eq!(bad.answer_for(meanwhile), Some(Err(failed)));
        assert_eq!(bad.answer_for(ended), None);
    }
}
