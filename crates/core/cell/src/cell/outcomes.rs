//! When the absence of an outcome proves that a transaction has not committed.

use crate::cell::Cell;
use skein_catalog::CatalogState;
use skein_model::limits::SKEW_MAX_MICROS;
use skein_model::{CellVersion, Retain, TxClock};
use skein_storage::rows::Lifetime;

impl Cell {
    /// The time since which the outcomes of client-chosen IDs are complete. Zero if none can have
    /// expired yet.
    pub fn client_outcomes_since(&self) -> TxClock {
        complete_since(&self.state(), self.now())
    }
}

fn complete_since(state: &CatalogState, now: TxClock) -> TxClock {
    // The clock that removes a record may be ahead of this one.
    let horizon =
        |time: TxClock| Retain::default().oldest_readable(TxClock(time.0.saturating_add(SKEW_MAX_MICROS)));
    if !state.has(CellVersion::V0_10) {
        return horizon(now);
    }
    let (since, kept_from) =
        (state.additions.active_since.unwrap_or(now), Lifetime::ClientId.kept_from(horizon(now)));
    match state.restored_to() {
        // The release that made the backup may have kept outcomes only until the default horizon.
        Some(at) => kept_from.max(horizon(at)),
        None if !state.additions.is_native => kept_from.max(horizon(since)),
        None if kept_from < horizon(since) => TxClock::ZERO,
        None => kept_from,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_catalog::state::additions::Additions;
    use skein_catalog::state::upgrade::VersionRecord;
    use std::sync::Arc;

    const DAY: u64 = 86_400_000_000;

    #[test]
    fn outcomes_are_complete_for_nine_days_but_not_from_before_an_upgrade() {
        let noon = |day: u64| TxClock(day * DAY + DAY / 2);
        let since = |is_native, day| {
            let additions =
                Arc::new(Additions { is_native, active_since: Some(noon(100)), ..Additions::default() });
            let cell_version = VersionRecord::at(CellVersion::V0_10);
            complete_since(&CatalogState { cell_version, additions, ..CatalogState::default() }, noon(day)).0
                / DAY
        };
        assert_eq!([100, 107, 108, 200].map(|day| since(true, day)), [0, 0, 99, 191]);
        assert_eq!([100, 107, 200].map(|day| since(false, day)), [99, 99, 191]);
        assert_eq!(complete_since(&CatalogState::default(), noon(100)), TxClock(99 * DAY));
    }
}
