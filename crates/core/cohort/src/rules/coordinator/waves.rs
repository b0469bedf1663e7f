//! Tests of the order in which the attempts of a wide transaction lock their rows.

use super::*;

const WIDTH: usize = 100;

/// Runs a transaction, and returns the cohorts and the patience of each wave of prepare requests.
fn waves(is_locked: impl Fn(usize, u32) -> bool) -> Vec<(Range<usize>, Patience)> {
    let sites = (0..WIDTH).map(|at| Site { rows: true, anchor: at == 7 }).collect();
    let (mut core, mut sends) = Coordinator::<()>::new(sites);
    let mut waves: Vec<(Range<usize>, Patience)> = Vec::new();
    for _ in 0..100 {
        let mut next = NextStep::Wait;
        for (position, send) in sends.into_iter().enumerate() {
            let prepared = SiteReply::TxState(TxState::Prepared { time: TxClock(1), latest: TxClock::ZERO });
            next = match send {
                Send::Begin { to, attempt, prepare: true, patience, .. } => {
                    match waves.last_mut().filter(|_| position != 0) {
                        Some((wave, _)) => wave.end = to + 1,
                        None => waves.push((to..to + 1, patience)),
                    }
                    core.receive(to, if is_locked(to, attempt) { SiteReply::RowsLocked } else { prepared })
                }
                Send::Begin { to, .. } => core.receive(to, prepared),
                Send::GiveUp { to, attempt } => {
                    core.receive(to, SiteReply::TxState(TxState::GivenUp(attempt)))
                }
                Send::Decide { .. } => panic!("the transaction has failed"),
            };
        }
        match next {
            NextStep::Send(more) => sends = more,
            NextStep::End(End::Committed { .. }) => return waves,
            other => panic!("unexpected step {other:?}"),
        }
    }
    panic!("the transaction needs too many rounds")
}

#[test]
fn a_wide_transaction_queues_at_its_first_conflict_and_prepares_the_rest_at_once() {
    use Patience::*;
    assert_eq!(waves(|_, attempt| attempt == 1), [(0..WIDTH, Brief), (0..1, Unlimited), (1..WIDTH, Limited)]);
    assert_eq!(
        waves(|to, attempt| attempt == 1 && 40 <= to)[1..],
        [(0..1, Unlimited), (1..40, Limited), (40..41, Unlimited), (41..WIDTH, Limited)]
    );
}

#[test]
fn each_failed_attempt_adds_a_cohort_at_which_the_next_one_queues() {
    let is_locked = |to, attempt| matches!((to, attempt), (60, 1) | (20, 2));
    let queues = waves(is_locked).into_iter().filter(|(_, patience)| *patience == Patience::Unlimited);
    assert_eq!(Vec::from_iter(queues.map(|(wave, _)| wave.start)), [0, 0, 20, 60]);
}
