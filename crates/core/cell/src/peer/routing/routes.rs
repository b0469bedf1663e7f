//! The table that requests are routed by: which group answers for which rows, and which hosts may
//! lead it.
//!
//! The rows are divided into *parts*: numbered slices, one for each cohort of the atlas. While a
//! resharding is under way, there are as many parts as the larger of the two numbers of cohorts. A
//! part belongs to its old cohort until the catalog says that the new one has taken it over. The
//! catalog known here may be late, so a request that meets rows which have moved also tries the new
//! cohort; see [`Routes::place_ahead`].

use crate::catalog::CatalogState;
use crate::rules::wire::RowRequest;
use skein_cohort::{Cohort, RequestError};
use skein_model::{GroupId, HostId, Slice, TableId, Transaction, row_hash};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The catalog as known here, and the replicas on this peer.
#[derive(Clone, Default)]
pub(crate) struct Routes {
    /// The newest known catalog.
    pub(crate) state: Arc<CatalogState>,
    /// The replicas on this peer.
    pub(crate) replicas: BTreeMap<GroupId, Cohort>,
    /// For each part, its group and the hosts that may lead that group.
    parts: Vec<(GroupId, Vec<HostId>)>,
}

/// Where rows are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// The group of their cohort.
    pub(crate) group: GroupId,
    /// The hosts that may lead the group, in the order in which to ask them.
    pub(crate) hosts: Vec<HostId>,
    /// The rows that the request is about.
    pub(crate) slice: Slice,
    /// Whether the known catalog still names another cohort for the rows.
    pub(crate) ahead: bool,
}

impl Routes {
    /// Creates the table from a catalog.
    pub(crate) fn new(state: Arc<CatalogState>, replicas: BTreeMap<GroupId, Cohort>) -> Routes {
        let old = |position: usize| {
            let (cohort, facts) = (&state.atlas.cohorts[position], &state.cohorts[position]);
            let mut hosts: Vec<HostId> = cohort.hosts().collect();
            // After a move that was cancelled, a host that the atlas no longer names may still
            // lead.
            hosts.extend(
                facts.lingering_voters.iter().filter(|host| !cohort.hosts().any(|named| named == **host)),
            );
            (facts.group, hosts)
        };
        let count = state.cohorts.len();
        let parts = match &state.resharding {
            None => (0..count).map(old).collect(),
            Some(change) => {
                let part = |part: crate::catalog::reshard::Part| match part.opened {
                    true => {
                        let new = &change.cohorts[part.number as usize % change.cohorts.len()];
                        (new.group, new.hosts.iter().copied().collect())
                    }
                    false => old(part.number as usize % count),
                };
                state.parts().into_iter().map(part).collect()
            }
        };
        Routes { state, replicas, parts }
    }

    /// Whether there is no atlas.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The number of parts.
    pub(crate) fn len(&self) -> usize {
        self.parts.len()
    }

    /// The part of a row or transaction with this hash.
    pub(crate) fn part_for(&self, hash: u32) -> usize {
        hash as usize & self.parts.len().saturating_sub(1)
    }

    /// The group that answers for a part.
    pub(crate) fn group(&self, part: usize) -> Option<GroupId> {
        self.parts.get(part).map(|(group, _)| *group)
    }

    /// This peer's replica of the group that answers for a part.
    pub(crate) fn local(&self, part: usize) -> Option<&Cohort> {
        self.replicas.get(&self.group(part)?)
    }

    /// Whether `me` is the only voter for a part, so that no other peer need be asked.
    pub(crate) fn is_alone(&self, part: usize, me: HostId) -> bool {
        self.parts.get(part).is_some_and(|(_, hosts)| *hosts == [me])
    }

    /// The parts that have rows of a slice.
    pub(crate) fn parts(&self, slice: Slice) -> Vec<usize> {
        let first = self.part_for(slice.slice());
        (first..self.parts.len()).step_by(slice.nslices() as usize).collect()
    }

    /// The place of a part.
    pub(crate) fn place(&self, part: usize) -> Result<Place, RequestError> {
        let (group, hosts) = self.parts.get(part).cloned().ok_or(RequestError::NoAtlas)?;
        let slice = Slice::new(part as i64, self.parts.len() as i64).unwrap_or(Slice::ALL);
        Ok(Place { group, hosts, slice, ahead: false })
    }

    /// The place of a row or transaction with this hash.
    pub(crate) fn place_at(&self, hash: u32) -> Result<Place, RequestError> {
        self.place(self.part_for(hash))
    }

    /// The part of a transaction's ID, if the same group has all of the transaction's rows;
    /// otherwise `None`.
    pub(crate) fn part_of(&self, tx: &Transaction) -> Option<usize> {
        if self.parts.len() == 1 {
            return Some(0);
        }
        let anchor = self.part_for(tx.id.anchor());
        let group = self.group(anchor)?;
        let is_there = |part: usize| part == anchor || self.group(part) == Some(group);
        tx.ops.iter().all(|op| is_there(self.part_for(row_hash(op.table, &op.key)))).then_some(anchor)
    }

    /// The place of a slice. `None` if its rows are in several groups.
    pub(crate) fn place_of(&self, slice: Slice) -> Option<Place> {
        let parts = self.parts(slice);
        let place = self.place(*parts.first()?).ok()?;
        let alike = parts.iter().all(|part| self.group(*part) == Some(place.group));
        alike.then_some(Place { slice, ..place })
    }

    /// Whether the rows are still at this place.
    pub(crate) fn is_at(&self, place: &Place) -> bool {
        self.group(self.part_for(place.slice.slice())) == Some(place.group)
    }

    /// The current place for a request that was sent to a place with this slice. `None` if the
    /// caller has to plan the request again.
    pub(crate) fn place_for(&self, want: &RowRequest, slice: Slice) -> Option<Place> {
        match want {
            RowRequest::Write(tx) => self.place(self.part_of(tx)?).ok(),
            RowRequest::WriteInMemory(write) => self.place_at(row_hash(write.op.table, &write.op.key)).ok(),
            RowRequest::ReadInMemory { table, key } | RowRequest::Read { table, key, .. } => {
                self.place_at(row_hash(*table, key)).ok()
            }
            RowRequest::TxStatus(id) | RowRequest::Settled { id, .. } => self.place_at(id.anchor()).ok(),
            RowRequest::Ask { about, .. } => self.place_at(*about).ok(),
            RowRequest::Chunk { .. } | RowRequest::Count { .. } | RowRequest::History { .. } => {
                self.place_of(slice)
            }
            RowRequest::Begin { .. }
            | RowRequest::Promise(..)
            | RowRequest::Tables(..)
            | RowRequest::Cut(_)
            | RowRequest::Changes { .. }
            | RowRequest::Handoff(_) => None,
        }
    }

    /// Refuses a table that is kept in memory only.
    pub(crate) fn check_on_disk(&self, table: TableId) -> Result<(), RequestError> {
        self.state.schema.memory(table).map_or(Ok(()), |_| Err(RequestError::MemoryTable { table }))
    }

    /// The place that all rows of `place` are moving to, if they are.
    pub(crate) fn place_ahead(&self, place: &Place) -> Option<Place> {
        let change = self.state.resharding.as_ref()?;
        let new = |part: usize| &change.cohorts[part % change.cohorts.len()];
        let parts = self.parts(place.slice);
        let first = new(*parts.first()?);
        let goes = parts.iter().all(|part| new(*part).group == first.group);
        let hosts = first.hosts.iter().copied().collect();
        let ahead = Place { group: first.group, hosts, slice: place.slice, ahead: true };
        (goes && place.group != first.group).then_some(ahead)
    }
}

#[cfg(test)]
mod tests;
