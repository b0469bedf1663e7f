//! A transactional outbox for triggers: adds an event to each write that fires a trigger, and
//! assigns due times to events.

use super::Observed;
use crate::rules::entry::Write;
use skein_model::apps::{ChangedValue, EventKey, Provenance, QueueId, RowChange};
use skein_model::system_tables::{APP_CHANGED_VALUES, APP_EVENTS};
use skein_model::{Attachment, Expect, Origin, RowOp, TableState, TxClock, Value, VersionInfo, WriteOp};

/// An operation whose table has a trigger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fired {
    /// The position of the operation in its transaction.
    position: usize,
    queue: QueueId,
    /// The maximum number of bytes that the event adds to an entry.
    pub(crate) bytes: usize,
    /// Whether the event may have a provenance.
    is_traced: bool,
    /// Whether a value that is too large for the event is copied to its own row. Only an
    /// operation's first trigger does that.
    copies_value: bool,
}

/// The bytes that an event or a copy adds to an entry, apart from the row's key and value.
const OVERHEAD_BYTES: usize = 480;

impl Fired {
    /// The triggers that an operation fires unless it is skipped. A write replicated from another
    /// cell fires none, because it already fired them in its origin cell.
    pub(crate) fn by(position: usize, op: &RowOp, state: &TableState) -> impl Iterator<Item = Fired> {
        let fires = op.op.writes()
            && (Origin::is_local(op.origin) || expires(op))
            && !op.attached.contains(&Attachment::NoTriggers);
        let value = match &op.op {
            WriteOp::Create(value) | WriteOp::Update(value) => value.bytes.len(),
            WriteOp::Change(_) => usize::MAX,
            WriteOp::Delete | WriteOp::Hold => 0,
        };
        let bytes = OVERHEAD_BYTES + op.key.len() + value.min(RowChange::COPIED_BYTES_MAX);
        let fired = move |queue| Fired { position, queue, bytes, is_traced: false, copies_value: false };
        state.triggers().filter(move |_| fires).map(fired)
    }
}

impl Observed {
    /// Makes the transaction's events independent of their table's history and of this cell's
    /// timestamps. Requires cell version 0.10, and the results of all patches.
    pub(crate) fn complete_events(&mut self, ops: &[RowOp]) {
        let mut last = None;
        for fired in &mut self.fired {
            fired.is_traced = true;
            fired.copies_value = last.replace(fired.position) != Some(fired.position);
            if fired.copies_value {
                fired.bytes += match &ops[fired.position].op {
                    WriteOp::Create(value) | WriteOp::Update(value) if is_large(value) => value.bytes.len(),
                    WriteOp::Change(patch) => {
                        patch.len() + self.changes.get(&fired.position).map_or(0, |changed| changed.bytes)
                    }
                    _ => 0,
                };
            }
        }
    }
}

fn is_large(value: &Value) -> bool {
    RowChange::COPIED_BYTES_MAX < value.bytes.len()
}

/// What has caused a write, if a restored cell or another cell may repeat the write.
fn cause_of(op: &RowOp, time: TxClock) -> Option<Provenance> {
    // Every cell in a group deletes an expired row, and gives the deletion the same origin.
    if let Some(Origin { time: began, .. }) = op.origin.filter(|_| expires(op)) {
        let (id, seed) = (began.0.into(), time.0.into());
        return Some(Provenance { id, seed, began, is_in_every_cell: true, ancestry: None });
    }
    op.attached.iter().find_map(|attachment| match attachment {
        Attachment::CausedBy(cause) => Some(**cause),
        _ => None,
    })
}

fn expires(op: &RowOp) -> bool {
    matches!(op.expect[..], [Expect::Expired(_)])
}

/// Returns the trigger events that a transaction produces, and the copies of their large values.
/// `written` returns the value that an operation writes, or `None` if the operation is skipped.
pub(super) fn events<'a>(
    fired: &'a [Fired],
    ops: &'a [RowOp],
    time: TxClock,
    written: impl Fn(usize) -> Option<Option<&'a Value>> + 'a,
) -> impl Iterator<Item = Write> + 'a {
    let rows = move |&Fired { position, queue, is_traced, copies_value, .. }: &Fired| {
        let (op, written) = (ops.get(position)?, written(position)?);
        let value = match written {
            None if expires(op) => ChangedValue::Expired,
            None => ChangedValue::Deleted,
            Some(value) if is_large(value) => ChangedValue::Large,
            Some(value) => ChangedValue::Copied(value.clone()),
        };
        let change = RowChange { table: op.table, key: op.key.clone(), value };
        let key = change.event_key(queue, time, position);
        let write =
            |table, key, value| Write { table, key, value: Some(value), info: VersionInfo::default() };
        let cause = cause_of(op, time).filter(|_| is_traced);
        let copy = written.filter(|value| copies_value && is_large(value));
        let copy = copy.map(|value| write(APP_CHANGED_VALUES, key.of_changed_value(), value.clone()));
        let event = match op.backdated() {
            Some(written) => change.backdated_event_value(written),
            None => change.event_value(cause),
        };
        Some(copy.into_iter().chain([write(APP_EVENTS, key.in_table(APP_EVENTS), event)]))
    };
    fired.iter().filter_map(rows).flatten()
}

/// If the operation adds an event under a [placeholder](EventKey::placeholder) key, returns the
/// actual event row to write instead.
pub(super) fn stamped(position: usize, op: &RowOp, time: TxClock) -> Option<Write> {
    let (placeholder, value) = EventKey::placeholder_of(op)?;
    let key = EventKey { due: time, id: position as u64, ..placeholder }.in_table(APP_EVENTS);
    Some(Write { table: APP_EVENTS, key, value: Some(value.clone()), info: VersionInfo::default() })
}
