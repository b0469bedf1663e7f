//! Checks the trigger events of a table against the reference model: each version fires once, and
//! the events of a row are in commit order.

use super::{Commit, Document, Model, Version, is_erased};
use crate::{Row, Violation};
use bytes::Bytes;
use skein_model::{TableId, TxClock};
use std::collections::BTreeMap;

/// A trigger event: the timestamp of the write, and its value unless it is a deletion.
pub type Event = (TxClock, Option<Bytes>);

/// Checks all events that the tables have fired. Those of each row are in delivery order.
pub fn check_events(
    commits: &[Commit],
    tables: &[TableId],
    events: &BTreeMap<Row, Vec<Event>>,
) -> Result<(), Violation> {
    let model = Model::of(commits)?;
    for row in model.versions.keys().filter(|row| tables.contains(&row.table)).chain(events.keys()) {
        let versions = model.versions.get(row).map_or(&[][..], Vec::as_slice);
        let fired = events.get(row).map_or(&[][..], Vec::as_slice);
        let wrong = |what: String| Err(Violation(format!("{row:?} has fired {what}")));
        if let Some([one, next]) = fired.array_windows().find(|[one, next]| next.0 <= one.0) {
            return wrong(format!("{next:?} after {one:?}"));
        }
        let mut last_expired = None;
        for event @ (time, value) in fired {
            let version = versions.iter().rfind(|version| version.commit.time <= *time);
            // The cell deletes an expired value at a timestamp of its own choice.
            let mut is_first_expiry = |version: &Version<'_>| {
                let written = version.commit.time;
                value.is_none() && version.expires <= *time && last_expired.replace(written) != Some(written)
            };
            if !version.is_some_and(|it| event_of(it).as_ref() == Some(event) || is_first_expiry(it)) {
                return wrong(format!("the unexpected event {event:?}"));
            }
        }
        let mut missing = versions.iter().filter_map(event_of).filter(|event| !fired.contains(event));
        if let Some(event) = missing.find(|(time, _)| !is_erased(commits, row.table, &row.key, *time)) {
            return wrong(format!("no event for {event:?}"));
        }
    }
    Ok(())
}

fn event_of(version: &Version<'_>) -> Option<Event> {
    (!version.commit.effects.is_silent).then(|| (version.commit.time, version.document.map(Document::json)))
}
