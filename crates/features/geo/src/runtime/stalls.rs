//! A progress watchdog for the transient states of a group's ranges.

use crate::rules::full_sync::RangeSync;
use skein_catalog::geo::group::{GeoGroup, GeoRange, digest};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const STUCK_AFTER: Duration = Duration::from_secs(60);

/// For each range in a transient state: a digest of its progress, and when that last changed.
#[derive(Default)]
pub(super) struct StallDetector(BTreeMap<u64, (u64, Instant)>);

impl StallDetector {
    /// Describes a range that has made no progress for a minute, if there is one.
    pub(super) fn observe(
        &mut self,
        group: &GeoGroup,
        full_syncs: &[Option<RangeSync>],
        now: Instant,
    ) -> Option<String> {
        // Ranges are synced in turn, so progress in any full sync counts as progress for all
        // ranges.
        let positions: Vec<_> =
            full_syncs.iter().flatten().map(|it| (&it.next, it.deletes, it.their_rows)).collect();
        let (positions, before, mut stuck) = (digest(&positions), std::mem::take(&mut self.0), None);
        for (range, full_sync) in group.ranges.iter().zip(full_syncs) {
            let Some(state) = transient_state(range, full_sync.is_some()) else { continue };
            let progress = digest(&(state, positions));
            let since = before.get(&range.id).filter(|it| it.0 == progress).map_or(now, |it| it.1);
            self.0.insert(range.id, (progress, since));
            if since + STUCK_AFTER <= now {
                let seconds = (now - since).as_secs();
                stuck.get_or_insert(format!(
                    "{state} of {} has made no progress for {seconds} s",
                    range.share
                ));
            }
        }
        stuck
    }
}

fn transient_state(range: &GeoRange, is_syncing: bool) -> Option<&'static str> {
    let is_changing = range.pending.is_some() || range.epochs.as_ref().is_some_and(|it| !it.is_open());
    let states = [
        (!range.filled, "the initial copy"),
        (is_changing, "the writer change"),
        (range.cleaning.is_some(), "the replacement of the divergent writes"),
        (is_syncing, "the full sync"),
    ];
    states.into_iter().find_map(|(holds, state)| holds.then_some(state))
}
