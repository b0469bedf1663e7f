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

/// A table that is dropped, and can still be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedTable {
    /// Its ID.
    pub id: TableId,
    /// The name that it had.
    pub name: Option<String>,
    /// The settings that it had, as in the text of the schema.
    pub settings: BTreeMap<String, String>,
    /// How long it can be restored.
    pub kept: Retain,
    /// When it was dropped: the time of its row in [`DROPPED_TABLES`].
    #[serde(skip)]
    pub time: TxClock,
}

impl DroppedTable {
    /// What to keep of a table. It is kept for its retention, and at least for `kept_min`.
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

    /// Decodes a version of that row.
    pub fn decode(time: TxClock, value: &Value) -> Result<DroppedTable, RequestError> {
        Ok(DroppedTable { time, ..wire::from_value("dropped table", value)? })
    }

    /// The transaction for an event of this table, with one marker for each of `slices` slices.
    ///
    /// It is rejected unless the table was dropped at `self.time`, or is in use if that is zero.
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
