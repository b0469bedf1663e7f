//! Tracks other cells' acknowledgements of this cell's writes. Requests are coalesced: all writes
//! waiting on this peer share the same requests to each cell.

use crate::rules::copies::{Arrival, CopyState, Receipt};
use skein_model::{SiteId, TxClock, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The maximum number of concurrent requests to one cell. With a limit of one, a write would have
/// to wait for two round trips.
const ASKING_MAX: usize = 8;
/// The minimum time between two requests.
const ASK_EVERY: Duration = Duration::from_millis(15);
/// The delay after a response that leaves some writes unconfirmed.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// A cell that does not respond for this long is considered unreachable.
const SILENT_AFTER: Duration = Duration::from_millis(1500);
/// A response older than this is stale.
const RESPONSE_LASTS: Duration = Duration::from_secs(5);

/// Identifies one cell's receipts for one site, under one version of the group document.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ReceiptKey {
    /// The group ID and document version.
    pub(crate) document: (u64, u64),
    pub(crate) cell: String,
    pub(crate) site: SiteId,
}

/// The receipt state for all remote cells. See the [module documentation](self).
#[derive(Default)]
pub(crate) struct ReceiptBooks(Mutex<BTreeMap<ReceiptKey, watch::Sender<ReceiptBook>>>);

impl ReceiptBooks {
    /// Returns the receipt state for this key. State that has been unused for a while is reset.
    pub(crate) fn open(&self, key: ReceiptKey) -> watch::Sender<ReceiptBook> {
        let (mut books, now) = (locked(&self.0), Instant::now());
        books.retain(|_, it| 1 < it.sender_count() || now < it.borrow().ask_at + RESPONSE_LASTS);
        books.entry(key).or_insert_with(|| watch::Sender::new(ReceiptBook::new(now))).clone()
    }
}

/// Tracks the receipt requests sent to one cell and the responses received.
pub(crate) struct ReceiptBook {
    /// The receipt for each range, with the cell's lag when the receipt arrived.
    receipts: Vec<(Receipt, Duration)>,
    /// The timestamp of the newest write that has waited for a receipt.
    wanted: TxClock,
    /// The timestamps that the in-flight requests are waiting for.
    asking: Vec<TxClock>,
    /// The earliest time at which the next request may be sent.
    ask_at: Instant,
    /// When the cell will be considered unreachable, unless it responds first.
    silent_at: Option<Instant>,
}

/// What a waiting write does next.
pub(crate) enum ReceiptStep {
    /// Send a request for this timestamp.
    Ask(TxClock),
    /// Wait for a response, until this deadline at the latest.
    Wait(Option<Instant>),
}

impl ReceiptBook {
    fn new(now: Instant) -> ReceiptBook {
        let (receipts, asking) = (Vec::new(), Vec::new());
        ReceiptBook { receipts, wanted: TxClock::ZERO, asking, ask_at: now, silent_at: None }
    }

    /// The state of a write in the ranges at these positions.
    pub(crate) fn state(&self, positions: &[usize], time: TxClock, now: Instant) -> CopyState {
        let receipts = || positions.iter().map(|position| self.receipts.get(*position));
        match Arrival::of_all(receipts().map(|it| it.map_or(Arrival::Behind, |it| it.0.arrival(time)))) {
            Arrival::Here => CopyState::Written,
            Arrival::Divergent => CopyState::Divergent,
            Arrival::Behind if self.silent_at.is_some_and(|at| at <= now) => CopyState::Unreachable,
            Arrival::Behind => {
                let known = receipts().flatten().filter(|(receipt, _)| receipt.until != TxClock::ZERO);
                CopyState::Behind { lag: known.map(|(_, lag)| *lag).max() }
            }
        }
    }

    /// Chooses the next step for a write that the cell has not confirmed. Each request must end
    /// with a call to [`ReceiptBook::record`].
    pub(crate) fn step(&mut self, time: TxClock, now: Instant) -> ReceiptStep {
        self.wanted = self.wanted.max(time);
        if ASKING_MAX <= self.asking.len() || self.asking.iter().any(|asked| time <= *asked) {
            return ReceiptStep::Wait(None);
        }
        if now < self.ask_at {
            return ReceiptStep::Wait(Some(self.ask_at));
        }
        self.asking.push(self.wanted);
        self.ask_at = now + ASK_EVERY;
        self.silent_at.get_or_insert(now + SILENT_AFTER);
        ReceiptStep::Ask(self.wanted)
    }

    /// Records the response to the request for `asked`, or `None` if the request failed. `present`
    /// is this cell's current timestamp.
    pub(crate) fn record(
        &mut self,
        asked: TxClock,
        answer: Option<Vec<Receipt>>,
        present: TxClock,
        now: Instant,
    ) {
        self.asking.retain(|it| *it != asked);
        if !answer.as_ref().is_some_and(|it| !it.is_empty() && it.iter().all(|it| asked <= it.until)) {
            self.ask_at = now + ASK_AGAIN;
        }
        let Some(receipts) = answer else {
            self.silent_at = Some(now);
            return;
        };
        self.silent_at = (!self.asking.is_empty()).then_some(now + SILENT_AFTER);
        self.receipts.resize(self.receipts.len().max(receipts.len()), Default::default());
        // Responses may arrive out of order.
        for (known, receipt) in self.receipts.iter_mut().zip(receipts).filter(|(a, b)| a.0.until <= b.until) {
            let lag = Duration::from_micros(present.0.saturating_sub(receipt.until.0));
            *known = (receipt, lag);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_writes_share_few_requests() {
        let began = Instant::now();
        let mut book = ReceiptBook::new(began);
        let asks = |n: &u64| {
            matches!(book.step(TxClock(*n), began + Duration::from_millis(*n)), ReceiptStep::Ask(_))
        };
        assert_eq!((1..1000).filter(asks).collect::<Vec<_>>(), [1, 16, 31, 46, 61, 76, 91, 106]);
        assert_eq!(book.state(&[0], TxClock(1), began), CopyState::Behind { lag: None });
        let later = began + 2 * SILENT_AFTER;
        assert_eq!(book.state(&[0], TxClock(1), later), CopyState::Unreachable);
        book.record(TxClock(1), None, TxClock(1000), later);
        assert!(matches!(book.step(TxClock(107), later), ReceiptStep::Wait(Some(_))));
        assert!(matches!(book.step(TxClock(107), later + ASK_AGAIN), ReceiptStep::Ask(TxClock(999))));
    }
}
