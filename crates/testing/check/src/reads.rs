//! Checks that every read and scan is a consistent snapshot at its timestamp, and that the snapshot
//! is recent enough to include all writes that the read is guaranteed to see.

use super::{Asked, Call, CallResult, History, Moment, Row, Truth, Violation, When};
use bytes::Bytes;
use skein_model::{Slice, TableId, TxClock};
use std::collections::BTreeMap;

/// Compares all reads and scans with the stored versions.
pub fn check(history: &History, truth: &Truth) -> Result<(), Violation> {
    let acknowledged = Acknowledged::of(history);
    for call in history.calls() {
        match (&call.asked, &call.answer) {
            (Asked::Read { row, at }, CallResult::Found { read_time, time, value }) => {
                if at.time().is_some_and(|at| at != *read_time) {
                    return Err(Violation(format!("asked for {at:?}, read at {read_time}: {call:?}")));
                }
                let (there, found) = truth.at(row, *read_time);
                if (there, found) != (*time, value.as_ref()) {
                    return Err(Violation(format!(
                        "row {row:?} has {found:?} of {there} at {read_time}, and a read found {value:?} of {time}: {call:?}"
                    )));
                }
                if let When::Within(age) = at
                    && let Some(time) = acknowledged.of_row(row, call.invoked.saturating_sub(*age))
                    && there < time
                {
                    return Err(Violation(format!(
                        "a read shows row {row:?} of {there}, though {time} was acknowledged more than {age} µs before: {call:?}"
                    )));
                }
            }
            (Asked::Scan { table, slice, at }, CallResult::Scanned { until, rows, complete }) => {
                if at.time().is_some_and(|at| at != *until) {
                    return Err(Violation(format!("asked for {at:?}, scanned at {until}: {}", brief(call))));
                }
                let known_by = match at {
                    When::Present => call.invoked,
                    When::Within(age) => call.invoked.saturating_sub(*age),
                    When::At(_) => 0,
                };
                if let Some((time, row)) = acknowledged.before(known_by)
                    && *until < time
                {
                    return Err(Violation(format!(
                        "a scan shows {until}, though a write of {row:?} at {time} was acknowledged before it began: {}",
                        brief(call)
                    )));
                }
                snapshot(truth, *table, *slice, *until, rows, *complete)
                    .map_err(|why| Violation(format!("{why}: {}", brief(call))))?;
            }
            (_, CallResult::Nothing(_) | CallResult::Unknown(_))
            | (Asked::Write { .. } | Asked::Status { .. }, _) => {}
            _ => return Err(Violation(format!("the response does not match the request: {call:?}"))),
        }
    }
    Ok(())
}

/// A description of the call without its rows.
fn brief(call: &Call) -> String {
    format!("client {} at {}..{}: {:?}", call.client, call.invoked, call.responded, call.asked)
}

/// Checks that the rows are a prefix of the table at the given timestamp, or the whole table.
fn snapshot(
    truth: &Truth,
    table: TableId,
    slice: Slice,
    until: TxClock,
    rows: &[(Bytes, TxClock, Bytes)],
    complete: bool,
) -> Result<(), String> {
    let mut there = truth.scan(table, slice, until);
    for (n, (key, time, value)) in rows.iter().enumerate() {
        match there.next() {
            Some(row) if row == (key, *time, value) => {}
            other => {
                return Err(format!(
                    "row {n} of the scan is {key:?} of {time}, and at {until} there is {other:?}"
                ));
            }
        }
    }
    match there.next() {
        Some((key, time, _)) if complete => Err(format!(
            "the scan ended after {} rows, before {key:?} of {time}, which is there at {until}",
            rows.len()
        )),
        _ => Ok(()),
    }
}

/// Tracks the highest write timestamp acknowledged before any given time.
struct Acknowledged<'a> {
    /// The running maximum, keyed by response time.
    latest: BTreeMap<Moment, (TxClock, &'a Row)>,
    /// All writes to each row.
    rows: BTreeMap<&'a Row, Vec<(Moment, TxClock)>>,
}

impl<'a> Acknowledged<'a> {
    fn of(history: &'a History) -> Acknowledged<'a> {
        let mut latest: BTreeMap<Moment, (TxClock, &Row)> = BTreeMap::new();
        let mut rows: BTreeMap<&Row, Vec<(Moment, TxClock)>> = BTreeMap::new();
        for call in history.calls() {
            if let (Asked::Write { changes, .. }, CallResult::Committed(time)) = (&call.asked, &call.answer)
                && let Some(row) = changes.keys().next()
            {
                changes.keys().for_each(|row| rows.entry(row).or_default().push((call.responded, *time)));
                let entry = latest.entry(call.responded).or_insert((*time, row));
                *entry = (*entry).max((*time, row));
            }
        }
        let mut max = None;
        for entry in latest.values_mut() {
            max = max.max(Some(*entry));
            *entry = max.unwrap_or(*entry);
        }
        Acknowledged { latest, rows }
    }

    /// The highest timestamp among the writes to `row` acknowledged before `moment`.
    fn of_row(&self, row: &Row, moment: Moment) -> Option<TxClock> {
        let writes = self.rows.get(row)?.iter();
        writes.filter(|(responded, _)| *responded < moment).map(|(_, time)| *time).max()
    }

    fn before(&self, moment: Moment) -> Option<(TxClock, &'a Row)> {
        self.latest.range(..moment).next_back().map(|(_, entry)| *entry)
    }
}
