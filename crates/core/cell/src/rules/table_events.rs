//! The transactions that empty, drop, restore and purge tables; see [`skein_model::table_events`].

use crate::rules::wire;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_cohort::RequestError;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{DROPPED_TABLES, MARKERS};
use skein_model::{
    Expect, Marker, Retain, RowOp, Schema, Slice, TableEvent, TableId, Transaction, TxClock, TxId, Value,
    WriteOp,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// A dropped table that can still be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedTable {
    /// The table ID.
    pub id: TableId,
    /// The table's former name.
    pub name: Option<String>,
    /// The table's former settings, in schema syntax.
    pub settings: BTreeMap<String, String>,
    /// How long the table remains restorable.
    pub kept: Retain,
    /// When the table was dropped: the timestamp of its row in [`DROPPED_TABLES`].
    #[serde(skip)]
    pub time: TxClock,
}

impl DroppedTable {
    /// Builds the record for dropping a table. The table is kept for its retention period, or for
    /// `kept_min` if that is longer.
    pub(crate) fn of(schema: &Schema, id: TableId, kept_min: Duration) -> DroppedTable {
        let name = schema.name_of(id);
        let settings = name.and_then(|name| schema.settings().remove(name)).unwrap_or_default();
        let kept = match schema.retain(id) {
            Retain::Micros(micros) => Retain::Micros(micros.max(kept_min.as_micros() as u64)),
            longer => longer,
        };
        DroppedTable { id, name: name.map(str::to_owned), settings, kept, time: TxClock::ZERO }
    }

    /// The key of a table's row in [`DROPPED_TABLES`].
    pub fn key(id: TableId) -> Bytes {
        Bytes::copy_from_slice(&id.0.to_be_bytes())
    }

    /// Decodes a version of a `DROPPED_TABLES` row.
    pub fn decode(time: TxClock, value: &Value) -> Result<DroppedTable, RequestError> {
        Ok(DroppedTable { time, ..wire::from_value("dropped table", value)? })
    }

    /// Builds the transaction for a table event, with one marker per slice.
    ///
    /// The transaction is rejected unless the table was dropped at `self.time`. If `self.time` is
    /// zero, the table must be in use instead.
    pub fn transaction(&self, id: TxId, event: TableEvent, slices: usize) -> Transaction {
        let is_dropped = self.time != TxClock::ZERO;
        let op = match event {
            TableEvent::Dropped => WriteOp::Create(wire::to_value(self)),
            TableEvent::Restored | TableEvent::Purged if is_dropped => WriteOp::Delete,
            _ => WriteOp::Hold,
        };
        let expect = vec![if is_dropped { Expect::VersionIn(vec![self.time]) } else { Expect::Absent }];
        let mut ops = vec![RowOp { expect, ..RowOp::new(DROPPED_TABLES, DroppedTable::key(self.id), op) }];
        let first = i64::from(planted::is(Bug::SurvivingRow) && event == TableEvent::Emptied);
        for slice in (first..).map_while(|slice| Slice::new(slice, slices as i64).ok()) {
            let marker = Marker::new(self.id, event, slice);
            ops.push(RowOp::new(MARKERS, marker.key(), WriteOp::Update(Marker::value())));
        }
        Transaction { id, id_from_client: false, condition: None, author: None, ops }
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(
    golden_system_rows,
    skein_model::CellVersion::FIRST,
    DroppedTable,
    skein_model::TableConfig,
    skein_model::BulkDeletion,
    skein_model::apps::RowChange
);

#[cfg(test)]
skein_testkit::golden_layout!(golden_range_ops, skein_model::CellVersion::V0_10, skein_model::RangeOp);
