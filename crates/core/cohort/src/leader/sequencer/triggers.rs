//! A transactional outbox for triggers: adds an event to each write that fires a trigger, and
//! assigns due times to events.

use crate::rules::entry::Write;
use skein_model::apps::{ChangedValue, EventKey, QueueId, RowChange};
use skein_model::system_tables::APP_EVENTS;
use skein_model::{Expect, Origin, RowOp, TableState, TxClock, Value, VersionInfo, WriteOp};

/// An operation whose table has a trigger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fired {
    /// The position of the operation in its transaction.
    position: usize,
    queue: QueueId,
    /// The maximum number of bytes that the event adds to an entry.
    pub(crate) bytes: usize,
}

impl Fired {
    /// The triggers that an operation fires unless it is skipped. A write replicated from another
    /// cell fires none, because it already fired them in its origin cell.
    pub(crate) fn by(position: usize, op: &RowOp, state: &TableState) -> impl Iterator<Item = Fired> {
        const OVERHEAD_BYTES: usize = 400;
        let fires = op.op.writes()
            && (Origin::is_local(op.origin) || expires(op))
            && !op.expect.contains(&Expect::NoTriggers);
        let value = match &op.op {
            WriteOp::Create(value) | WriteOp::Update(value) => value.bytes.len(),
            WriteOp::Change(_) => usize::MAX,
            WriteOp::Delete | WriteOp::Hold => 0,
        };
        let bytes = OVERHEAD_BYTES + op.key.len() + value.min(RowChange::COPIED_BYTES_MAX);
        state.triggers().filter(move |_| fires).map(move |queue| Fired { position, queue, bytes })
    }
}

fn expires(op: &RowOp) -> bool {
    matches!(op.expect[..], [Expect::Expired(_)])
}

/// Returns the trigger events that a transaction produces. `written` returns the value that an
/// operation writes, or `None` if the operation is skipped.
pub(super) fn events<'a>(
    fired: &'a [Fired],
    ops: &'a [RowOp],
    time: TxClock,
    written: impl Fn(usize) -> Option<Option<&'a Value>> + 'a,
) -> impl Iterator<Item = Write> + 'a {
    fired.iter().filter_map(move |Fired { position, queue, .. }| {
        let op = ops.get(*position)?;
        let value = match written(*position)? {
            None if expires(op) => ChangedValue::Expired,
            None => ChangedValue::Deleted,
            Some(value) if RowChange::COPIED_BYTES_MAX < value.bytes.len() => ChangedValue::Large,
            Some(value) => ChangedValue::Copied(value.clone()),
        };
        let (key, value) =
            RowChange { table: op.table, key: op.key.clone(), value }.event(*queue, time, *position);
        Some(Write { table: APP_EVENTS, key, value: Some(value), info: VersionInfo::default() })
    })
}

/// If the operation adds an event under a [placeholder](EventKey::placeholder) key, returns the
/// actual event row to write instead.
pub(super) fn stamped(position: usize, op: &RowOp, time: TxClock) -> Option<Write> {
    let (placeholder, value) = EventKey::placeholder_of(op)?;
    let key = EventKey { due: time, id: position as u64, ..placeholder }.in_table(APP_EVENTS);
    Some(Write { table: APP_EVENTS, key, value: Some(value.clone()), info: VersionInfo::default() })
}
