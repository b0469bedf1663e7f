//! The copies of the values that are too large for their trigger events: reads them, and deletes
//! the unused ones by mark and sweep.
//!
//! A copy is written together with its events, and stays in their cohort. It is therefore
//! unaffected by what happens to the row, and is in every backup that has one of the events.

use super::{Apps, step_deadline, value_bytes, with_prefix};
use crate::rules::error::AppError;
use crate::rules::rows::{Event, Input};
use bytes::Bytes;
use skein_cell::{RequestError, ScanRequest};
use skein_model::apps::{EventKey, RowChange};
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS, DEAD_LETTERS};
use skein_model::{RowOp, Slice, Value, WriteOp};
use std::collections::BTreeSet;

/// The number of copies that one scan of the events checks.
const CANDIDATES_MAX: usize = 100_000;
const DELETED_AT_ONCE: usize = 1000;

impl Apps {
    /// The large value that fired a trigger. `None` if an event from cell version 0.9, which has no
    /// copy, has outlived the table's history.
    pub(super) async fn changed_value(
        &self,
        event: &Event,
        change: &RowChange,
    ) -> Result<Option<Value>, AppError> {
        let copy =
            self.read(APP_CHANGED_VALUES, event.first.of_changed_value(), None, step_deadline()).await?;
        if copy.value.is_some() {
            return Ok(copy.value);
        }
        let read_at = |time| self.read(change.table, change.key.clone(), time, step_deadline());
        let read = match read_at(Some(event.time)).await {
            Err(RequestError::Gone { .. }) => read_at(None).await?,
            read => read?,
        };
        Ok(read.value.filter(|_| read.time == event.time))
    }

    /// Deletes the copies in a slice that neither an event nor a dead letter refers to.
    pub(super) async fn delete_changed_values(&self, slice: Slice) -> Result<(), AppError> {
        let mut request = ScanRequest { slice, ..ScanRequest::keys(APP_CHANGED_VALUES, Bytes::new(), None) };
        loop {
            let (copies, listed) =
                self.scan(request.clone(), (CANDIDATES_MAX, usize::MAX), step_deadline()).await?;
            let Some(last) = copies.last() else { return Ok(()) };
            request.key = [&last.key[..], &[0]].concat().into();
            let mut unused: BTreeSet<&[u8]> = copies.iter().map(|row| &row.key[..]).collect();
            // Read both tables as of the listing, because an event can move between them. Open both
            // scans first, so that their history is retained.
            let mut scans = Vec::new();
            for table in [DEAD_LETTERS, APP_EVENTS] {
                let mut request = ScanRequest { slice, ..with_prefix(table, b"") };
                request.window.until = Some(listed);
                scans.push((table, self.0.cell.scan(request, step_deadline()).await?));
            }
            for (table, mut scan) in scans {
                while !unused.is_empty()
                    && let rows @ [_, ..] = &scan.next(1000, 1 << 20).await?[..]
                {
                    for row in rows {
                        let Some((key, value)) = EventKey::of_row(table, &row.key).zip(row.value.as_ref())
                        else {
                            continue;
                        };
                        if let Event { input: Input::Change(_), first, .. } =
                            Event::decode(key, row.time, value)?
                        {
                            unused.remove(&first.of_changed_value()[..]);
                        }
                    }
                    self.0.cell.throttle(value_bytes(rows), 0).await;
                }
            }
            let deletion =
                |key: &&[u8]| RowOp::new(APP_CHANGED_VALUES, Bytes::copy_from_slice(key), WriteOp::Delete);
            for keys in Vec::from_iter(unused).chunks(DELETED_AT_ONCE) {
                self.commit_throttled(keys.iter().map(deletion).collect()).await?;
            }
        }
    }
}
