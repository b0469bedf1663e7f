//! The rules that make the rows of a single-writer range flow one way.
//!
//! A cell that joins as a replica offers no rows until its first copy has replaced its own. From
//! then on, it holds only rows that a writer had, so any cell may safely copy from it.

use super::full_sync::{RowHead, has_first_copy};
use super::messages::SourceState;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::{Origin, SiteId, TxClock};

/// Whether this cell, with its `site` and `marks`, is a replica that still has the rows from before
/// it joined.
pub(crate) fn is_joining(group: &GeoGroup, range: &GeoRange, site: SiteId, marks: &Watermarks) -> bool {
    range.epochs.as_ref().is_some_and(|epochs| epochs.last_open() != group.me)
        && !has_first_copy(site, marks)
        && !range.is_restored()
}

/// Whether `source` is a range's writer that has rejoined, and has not finished its first sync. A
/// replica with the watermarks `own` could not tell which rows it has deleted meanwhile.
pub(crate) fn is_rejoining(
    range: &GeoRange,
    position: usize,
    source: &str,
    own: &Watermarks,
    state: &SourceState,
) -> bool {
    range.epochs.as_ref().is_some_and(|epochs| epochs.last_open() == source)
        && (TxClock(1)..state.indexed_after[position]).contains(&own.of(state.site))
        && !has_first_copy(state.site, &state.marks[position])
}

/// The timestamp up to which watermarks cover the writes of a range's only writer. Zero if all
/// cells write.
pub(crate) fn reached_writer(group: &GeoGroup, range: &GeoRange, marks: &Watermarks) -> TxClock {
    range.epochs.as_ref().map_or(TxClock::ZERO, |epochs| group.reached(marks, epochs.last_open()))
}

/// Whether the first copy must replace a joining replica's version regardless of last-writer-wins.
/// `predates_group` says that the version was stored before the cell joined.
pub(crate) fn is_replaced(
    group: &GeoGroup,
    own: RowHead,
    theirs: Option<RowHead>,
    predates_group: bool,
) -> bool {
    let is_outdated = Some(own) < theirs;
    let is_copy = group.sites.get(&own.origin.site).is_some_and(|cell| group.others().any(|it| it == cell));
    if theirs.is_some_and(|it| it.origin == own.origin) {
        false
    } else if own.is_deletion {
        // A value from before the group may have expired since.
        (predates_group || !is_copy) && !is_outdated && own.origin.time != RowHead::UNDONE
    } else {
        predates_group && !(is_copy && is_outdated)
    }
}

/// The versions that a replica wrote before it joined. A replica that ran Skein 0.9 at the time
/// kept them, and no other cell may take them.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ForeignRows(Option<(SiteId, TxClock)>);

impl ForeignRows {
    /// The foreign rows of the cell `source`, for the range at `position`.
    pub(crate) fn of(range: &GeoRange, position: usize, source: &str, state: &SourceState) -> ForeignRows {
        ForeignRows(range.is_only_read_by(source).then(|| (state.site, state.indexed_after[position])))
    }

    pub(crate) fn contain(self, origin: Origin) -> bool {
        self.0.is_some_and(|(site, joined)| origin.site == site && origin.time <= joined)
    }
}

/// The watermarks to adopt in the first full sync from another replica, if this cell already has a
/// copy. They leave out the newer writes of the writers, whose links deliver them in order. `None`
/// if one of those links is not `is_delivering`.
pub(crate) fn marks_without_newer_writes(
    group: &GeoGroup,
    range: &GeoRange,
    (own, theirs): (&Watermarks, &Watermarks),
    is_delivering: impl Fn(SiteId) -> bool,
) -> Option<Watermarks> {
    let mut marks = theirs.clone();
    for (site, mark) in &mut marks.0 {
        let is_replica = group.sites.get(site).is_some_and(|it| !it.is_empty() && range.is_only_read_by(it));
        if !is_replica && own.of(*site) < *mark {
            *mark = Some(own.of(*site)).filter(|own| *own != TxClock::ZERO && is_delivering(*site))?;
        }
    }
    Some(marks)
}
