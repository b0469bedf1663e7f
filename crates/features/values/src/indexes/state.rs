//! The state machine for online index builds: the state of a table's indexes, and the transitions
//! that bring it in line with the schema.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_cell::{RequestError, codec};
use skein_model::index::Index;
use skein_model::system_tables::{INDEX_STATES, MARKERS};
use skein_model::{KeyRange, Marker, RowOp, Slice, TableConfig, TableEvent, TableId, Value, WriteOp};
use std::collections::BTreeMap;

/// The build state of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexState {
    /// New writes update the index, and existing rows are being backfilled.
    Building(IndexBuild),
    /// A unique index covers all rows and is being checked for duplicates. Holds the duplicates
    /// found so far, as lists of keys whose rows share an index key.
    Checking(Vec<Vec<Bytes>>),
    /// The index can serve queries.
    Ready,
}

/// The progress of a build, which scans the table slice by slice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexBuild {
    pub(crate) slice: Slice,
    /// The first unprocessed key in the current slice.
    pub(crate) next: Bytes,
    pub(crate) rows_done: u64,
    /// The row count at the start of the build, or `None` if the rows have not been counted yet.
    pub(crate) rows: Option<u64>,
    pub(crate) blocker: Blocker,
}

/// The key of a row that cannot be indexed, and the reason. The build waits until the row changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Blocker {
    #[default]
    None,
    TooManyElements(Bytes),
    /// The value is JSON but has a non-JSON media type, so it would bypass a unique index or, if
    /// it is large, any index.
    WrongMediaType(Bytes),
}

impl IndexState {
    /// Whether the build is blocked until an operator intervenes.
    pub fn is_stuck(&self) -> bool {
        match self {
            IndexState::Building(build) => build.blocker != Blocker::None,
            IndexState::Checking(duplicates) => !duplicates.is_empty(),
            IndexState::Ready => false,
        }
    }

    /// Removes the keys in a range, so that the build examines those rows again.
    pub(crate) fn forget_keys(&mut self, erased: &KeyRange) {
        match self {
            IndexState::Building(IndexBuild { next, blocker, .. }) => {
                // The next key is the last one with a zero byte appended.
                if erased.contains(next) || erased.contains(&next[..next.len().saturating_sub(1)]) {
                    next.clone_from(&erased.start);
                }
                if matches!(&*blocker, Blocker::TooManyElements(key) | Blocker::WrongMediaType(key) if erased.contains(key))
                {
                    *blocker = Blocker::None;
                }
            }
            IndexState::Checking(duplicates) => {
                duplicates.retain(|keys| !keys.iter().any(|key| erased.contains(key)))
            }
            IndexState::Ready => {}
        }
    }

    /// Returns a phrase that completes the sentence "The index …". Includes row keys only if
    /// `may_show_keys` is set.
    pub fn describe(&self, may_show_keys: bool) -> String {
        let shown = |keys: &[Bytes]| {
            let quoted = |key: &Bytes| format!("\"{}\"", key[..key.len().min(100)].escape_ascii());
            keys.iter().map(quoted).collect::<Vec<_>>().join(" and ")
        };
        let which = |list: String| if may_show_keys { format!(": {list}") } else { String::new() };
        match self {
            IndexState::Building(IndexBuild { blocker: Blocker::TooManyElements(key), .. }) => {
                format!(
                    "is blocked until a row with too many elements is changed{}",
                    which(shown(std::slice::from_ref(key)))
                )
            }
            IndexState::Building(IndexBuild { blocker: Blocker::WrongMediaType(key), .. }) => {
                format!(
                    "is blocked until a row that stores JSON with another media type is deleted or, within \
                     16 MiB, rewritten as application/json{}",
                    which(shown(std::slice::from_ref(key)))
                )
            }
            IndexState::Building(IndexBuild { rows_done, rows, .. }) => {
                format!("is {} % built", (100 * rows_done / rows.unwrap_or(1).max(1)).min(99))
            }
            IndexState::Checking(duplicates) if duplicates.is_empty() => {
                "is being checked for duplicates".to_owned()
            }
            IndexState::Checking(duplicates) => {
                let list: Vec<_> = duplicates.iter().map(|keys| shown(keys)).collect();
                format!("is blocked until rows with duplicate values are changed{}", which(list.join(", ")))
            }
            IndexState::Ready => "is ready".to_owned(),
        }
    }
}

/// A table's row in [`INDEX_STATES`]. It is updated in the same transaction as the table's
/// configuration in the cohorts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableIndexes {
    pub(crate) states: BTreeMap<Index, IndexState>,
    compresses: bool,
}

impl TableIndexes {
    pub(crate) fn key(table: TableId) -> Bytes {
        Bytes::copy_from_slice(&table.0.to_be_bytes())
    }

    /// Decodes the value of the row. A table without a row has no indexes.
    pub(crate) fn decode(value: Option<&Value>) -> Result<TableIndexes, RequestError> {
        Ok(value.map(|value| codec::from_value("index state", value)).transpose()?.unwrap_or_default())
    }

    pub(crate) fn config(&self) -> TableConfig {
        TableConfig { indexes: self.states.keys().cloned().collect(), compresses: self.compresses }
    }

    /// Switches to a new configuration. Returns the hidden tables of the added and removed indexes.
    pub(crate) fn follow(&mut self, config: &TableConfig, first: Slice) -> Vec<TableId> {
        let gone = self.states.extract_if(.., |index, _| !config.indexes.contains(index));
        let mut changed: Vec<TableId> = gone.map(|(index, _)| index.rows).collect();
        for index in &config.indexes {
            self.states.entry(index.clone()).or_insert_with(|| {
                changed.push(index.rows);
                let (next, rows_done, rows, blocker) = Default::default();
                IndexState::Building(IndexBuild { slice: first, next, rows_done, rows, blocker })
            });
        }
        self.compresses = config.compresses;
        changed.sort();
        changed.dedup();
        changed
    }

    /// Returns the operation that stores this state.
    pub(crate) fn op(&self, table: TableId) -> RowOp {
        let op = if *self == TableIndexes::default() {
            WriteOp::Delete
        } else {
            WriteOp::Update(codec::to_value(self))
        };
        RowOp::new(INDEX_STATES, TableIndexes::key(table), op)
    }

    /// Returns markers that apply this configuration to all cohorts and purge the given hidden
    /// tables.
    pub(crate) fn markers(&self, table: TableId, purged: &[TableId], slices: &[Slice]) -> Vec<RowOp> {
        let purges = purged.iter().map(|hidden| (*hidden, TableEvent::Purged, Marker::value()));
        let events = purges.chain([(table, TableEvent::Configured, self.config().value())]);
        let to_all = |(table, event, value): (_, _, Value)| {
            let key = move |slice: &Slice| Marker::new(table, event, *slice).key();
            slices.iter().map(move |slice| RowOp::new(MARKERS, key(slice), WriteOp::Update(value.clone())))
        };
        events.flat_map(to_all).collect()
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_index_state, skein_model::CellVersion::FIRST, TableIndexes);
