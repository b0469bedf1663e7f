//! Finds a consistent cut (a single timestamp for a multi-cohort scan of current data) in three
//! rounds of requests.

use super::{CutRequest, CutResponse};
use futures_util::future::try_join_all;
use skein_model::planted::{self, Bug};
use skein_model::{Slice, TxClock};
use std::time::Duration;
use tokio::time::Instant;

/// The number of attempts made before requesting a write pause.
const TRIES_WITHOUT_LULL: u32 = 3;
/// The chosen timestamp is normally this far ahead of every leader's clock, so that it exceeds any
/// timestamps issued before the leaders advance their clocks.
const MARGIN_MIN: Duration = Duration::from_micros(500);
/// The maximum margin, even if the leaders take longer to respond.
const MARGIN_MAX: Duration = Duration::from_millis(100);

/// How long a leader waits before advancing its clock to `at`. Without the wait, the margin would
/// put its clock ahead of real time, and TTLs would expire early. The minimum margin is below timer
/// resolution. A timestamp beyond the maximum margin indicates a faulty clock, so waiting would not
/// help.
pub(crate) fn wait_before_raise(at: TxClock, wall: u64) -> Option<Duration> {
    Some(Duration::from_micros(at.0.saturating_sub(wall)))
        .filter(|ahead| MARGIN_MIN < *ahead && *ahead <= MARGIN_MAX + MARGIN_MIN)
}

/// Why no cut was found.
#[derive(Debug, thiserror::Error)]
pub enum CutError<E> {
    /// A leader could not be reached, or rejected the request.
    #[error(transparent)]
    Ask(E),
    /// A leader's response does not match the request.
    #[error(
        "a leader sent an unexpected response to a scan's timestamp request: {response:?}; the leader \
         may be running a different release"
    )]
    Mistaken {
        /// The response.
        response: CutResponse,
    },
    /// No suitable timestamp was found before the deadline.
    #[error("could not find a consistent timestamp for a scan of all cohorts within {waited:?}")]
    TimedOut {
        /// The elapsed time.
        waited: Duration,
    },
}

/// Finds a timestamp at which these slices can be read consistently. `ask` sends a request to the
/// leader of the cohort at the given position. A scan at the returned timestamp sees all writes to
/// these cohorts that were acknowledged before the call. If the scan omits a write W, it also omits
/// every write that started after W completed.
///
/// `beyond` indicates that the cell has other cohorts that are not part of the cut. `wall` is the
/// caller's wall clock.
///
/// # Errors
///
/// Any error from `ask`, or [`CutError::TimedOut`] if no timestamp was found before the deadline.
pub async fn find_cut<E, F>(
    slices: &[Slice],
    beyond: bool,
    wall: TxClock,
    ask: impl Fn(usize, CutRequest) -> F,
    deadline: Instant,
) -> Result<TxClock, CutError<E>>
where
    F: Future<Output = Result<CutResponse, E>>,
{
    let begun = Instant::now();
    let cohorts = slices.len();
    let ask = &ask;
    for attempt in 0u32.. {
        let asked = Instant::now();
        let presents = (0..cohorts).map(|cohort| async move {
            match ask(cohort, CutRequest::Present).await.map_err(CutError::Ask)? {
                CutResponse::Present(time) => Ok(time),
                response => Err(CutError::Mistaken { response }),
            }
        });
        let present = try_join_all(presents).await?.into_iter().max().unwrap_or(TxClock::ZERO);
        let round = asked.elapsed();
        if planted::is(Bug::SkippedCut) {
            if planted::guide().is_some() {
                // Simulate a slow peer, because the planted bug is visible only if two writes
                // precede the scan.
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            return Ok(present);
        }
        let margin = round.clamp(MARGIN_MIN, MARGIN_MAX).as_micros() as u64;
        // The first attempt measures the margin from the wall clock. Otherwise each scan would
        // advance the clocks by the margin, and frequent scans would outrun real time.
        let from = match attempt {
            0 => wall.0.saturating_add(round.as_micros() as u64),
            _ => present.0,
        };
        let at = present.max(TxClock(from.min(present.0).saturating_add(margin)));
        // The pause is long enough to advance every leader's clock and then query the leaders
        // again.
        let write_pause = match attempt.checked_sub(TRIES_WITHOUT_LULL) {
            Some(more) => round * 2 * (1 << more.min(8)) + Duration::from_millis(2),
            None => Duration::ZERO,
        };
        let raised = (0..cohorts).map(|cohort| async move {
            match ask(cohort, CutRequest::Raise { at, write_pause }).await.map_err(CutError::Ask)? {
                CutResponse::Raised(term) => Ok(term),
                response => Err(CutError::Mistaken { response }),
            }
        });
        // The cut takes effect when the last of these responses arrives.
        let terms = try_join_all(raised).await?;
        let unshown = terms.iter().enumerate().map(|(cohort, term)| async move {
            let about = slices[cohort];
            let question = CutRequest::Unshown { at, term: *term, beyond, about };
            match ask(cohort, question).await.map_err(CutError::Ask)? {
                CutResponse::Unshown(unshown) => Ok(unshown),
                response => Err(CutError::Mistaken { response }),
            }
        });
        if try_join_all(unshown).await?.into_iter().all(|unshown| unshown) {
            metrics::histogram!("skein_scan_cut_attempts").record(f64::from(attempt + 1));
            return Ok(at);
        }
        if deadline <= Instant::now() {
            break;
        }
    }
    Err(CutError::TimedOut { waited: begun.elapsed() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    const SOON: Duration = Duration::from_secs(5);

    /// Leaders with scripted responses, and the requests that they received.
    struct Script {
        presents: Vec<u64>,
        /// For each attempt, whether each cohort reports that it has exposed no timestamp later
        /// than the cut.
        unshown: Vec<Vec<bool>>,
        asked: RefCell<Vec<(usize, CutRequest)>>,
    }

    impl Script {
        async fn ask(&self, cohort: usize, want: CutRequest) -> Result<CutResponse, !> {
            tokio::time::sleep(Duration::from_millis(1)).await;
            self.asked.borrow_mut().push((cohort, want.clone()));
            Ok(match want {
                CutRequest::Present => CutResponse::Present(TxClock(self.presents[cohort])),
                CutRequest::Raise { .. } => CutResponse::Raised(10 + cohort as u64),
                CutRequest::Unshown { term, .. } => {
                    assert_eq!(term, 10 + cohort as u64);
                    let attempt = self.attempts() - 1;
                    CutResponse::Unshown(self.unshown.get(attempt).is_none_or(|response| response[cohort]))
                }
            })
        }

        fn attempts(&self) -> usize {
            self.asked
                .borrow()
                .iter()
                .filter(|(cohort, want)| *cohort == 0 && *want == CutRequest::Present)
                .count()
        }

        fn lulls(&self) -> Vec<Duration> {
            let asked = self.asked.borrow();
            asked
                .iter()
                .filter_map(|(cohort, want)| match want {
                    CutRequest::Raise { write_pause, .. } if *cohort == 0 => Some(*write_pause),
                    _ => None,
                })
                .collect()
        }
    }

    async fn run(script: &Script) -> Result<TxClock, CutError<!>> {
        let slices = vec![Slice::ALL; script.presents.len()];
        find_cut(
            &slices,
            false,
            TxClock(9_000),
            |cohort, want| script.ask(cohort, want),
            Instant::now() + SOON,
        )
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn all_are_raised_before_anybody_is_asked_what_was_shown_and_to_a_time_after_every_present() {
        let script =
            Script { presents: vec![5_000, 9_000, 7_000], unshown: vec![], asked: RefCell::default() };
        let at = run(&script).await.unwrap();
        assert!(TxClock(9_000) < at, "{at:?}");
        let asked = script.asked.borrow();
        let last_raise =
            asked.iter().rposition(|(_, want)| matches!(want, CutRequest::Raise { .. })).unwrap();
        let first_question =
            asked.iter().position(|(_, want)| matches!(want, CutRequest::Unshown { .. })).unwrap();
        assert!(last_raise < first_question);
        assert_eq!(asked.len(), 9);
    }

    #[tokio::test(start_paused = true)]
    async fn another_time_is_tried_while_one_leader_has_exposed_a_later_one_and_in_the_end_with_a_write_pause()
     {
        let shown = || vec![true, false];
        let script = Script {
            presents: vec![1, 1],
            unshown: vec![shown(), shown(), shown(), shown()],
            asked: RefCell::default(),
        };
        run(&script).await.unwrap();
        let lulls = script.lulls();
        assert_eq!(lulls.len(), 5);
        assert!(lulls[..3].iter().all(Duration::is_zero) && !lulls[3].is_zero() && lulls[3] < lulls[4]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_scan_does_not_advance_clocks_that_are_ahead_of_the_wall_clock() {
        let script = Script { presents: vec![5_000, 900_000], unshown: vec![], asked: RefCell::default() };
        assert_eq!(run(&script).await.unwrap(), TxClock(900_000));
    }

    #[tokio::test(start_paused = true)]
    async fn it_ends_at_the_deadline_if_there_is_no_such_time() {
        let script = Script {
            presents: vec![1, 1],
            unshown: vec![vec![false, true]; 100_000],
            asked: RefCell::default(),
        };
        assert!(matches!(run(&script).await, Err(CutError::TimedOut { .. })));
    }
}
