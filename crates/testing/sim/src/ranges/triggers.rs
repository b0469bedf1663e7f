//! Triggers without an app. Their events stay in the queue, where the final check reads them.

use super::RangeSite;
use crate::progress::soon;
use bytes::Bytes;
use skein_cell::{RequestError, ScanRequest};
use skein_check::Row;
use skein_check::ranges::{Event, check_events};
use skein_model::apps::{AppState, ChangedValue, QueueId, RowChange, Trigger};
use skein_model::system_tables::APP_EVENTS;
use std::collections::BTreeMap;

impl RangeSite {
    pub(super) async fn install_triggers(&self) -> Result<(), RequestError> {
        let mut state = AppState::default();
        let trigger = |&table| Trigger { table, queue: QueueId(1), is_on: true, since: 1 };
        state.triggers.extend(self.ledger.triggered.iter().map(trigger));
        let markers = state.markers(&self.cell.slices(soon()).await?);
        if !markers.is_empty() && self.cell.write_ops(markers, soon()).await?.committed().is_none() {
            return Err(RequestError::Unreachable { detail: "the triggers were not installed".to_owned() });
        }
        Ok(())
    }

    /// Describes how the events differ from the reference model. Those of a range operation are
    /// written some time after its commit.
    pub(super) async fn wrong_events(&self) -> Result<Option<String>, RequestError> {
        let request = ScanRequest { keys_only: false, ..ScanRequest::keys(APP_EVENTS, Bytes::new(), None) };
        let (mut events, mut late_events) = (BTreeMap::<Row, Vec<Event>>::new(), 0);
        for event in Box::pin(self.cell.scan(request, soon()).await?.collect()).await? {
            let bytes = event.value.map(|value| value.bytes).unwrap_or_default();
            let Some((RowChange { table, key, value }, _)) = RowChange::of_event_value(&bytes) else {
                return Ok(Some(format!("the malformed event {bytes:?}")));
            };
            let value = if let ChangedValue::Copied(value) = value { Some(value.bytes) } else { None };
            let backdated = RowChange::backdated_time(&bytes);
            late_events += u64::from(backdated.is_some());
            events.entry(Row { table, key }).or_default().push((backdated.unwrap_or(event.time), value));
        }
        let checked = check_events(&self.ledger.history.borrow().commits, &self.ledger.triggered, &events);
        if checked.is_ok() {
            self.shared.tally.borrow_mut().add("events of range operations", late_events);
        }
        Ok(checked.err().map(|violation| format!("the right events: {violation}")))
    }
}
