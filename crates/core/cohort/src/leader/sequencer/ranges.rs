//! The sequencer's role in [range operations](skein_model::ranges). Like FoundationDB's resolver,
//! it checks a held range against the recent writes, which the lookup may have missed.

use super::{Latest, Observed, Plan, Sequencer};
use crate::rules::entry::Write;
use bytes::Bytes;
use skein_model::index::split_key;
use skein_model::planted::{self, Bug};
use skein_model::{RangeAction, RangeOp, TableId, Transaction, Ttl, TxClock, TxId, TxOutcome};
use skein_storage::rows::HeldRange;

/// The lookup result for a range that has a condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedRange {
    /// The operation.
    pub op: RangeOp,
    /// The condition timestamp.
    pub since: TxClock,
    /// What the store knows about the time since then.
    pub held: HeldRange,
}

impl ObservedRange {
    /// Whether a write to a row, or to an index entry, may change the result of the read.
    fn is_changed_by(&self, table: TableId, key: &Bytes) -> bool {
        match &self.op.action {
            RangeAction::HoldIndex { index, entries } if table == *index => {
                entries.contains(key)
                    && split_key(key).is_some_and(|(_, row)| self.op.contains(self.op.table, &row))
                    && !planted::is(Bug::MissedIndexInsert)
            }
            RangeAction::HoldIndex { .. } => table == self.op.table && self.held.rows.contains(key),
            _ => self.op.contains(table, key),
        }
    }
}

impl Sequencer {
    /// Describes a range as if it were one row, which was written when the result of reading the
    /// range changed, and which expires with the first row of that result. Also returns the entry
    /// with the change, or 0. `looked_up` is the last entry that the lookup is known to include.
    pub(super) fn latest_in_range(&self, range: &ObservedRange, looked_up: u64) -> (Latest, u64) {
        let changed_at = |time| Latest { time, ..Latest::default() };
        if let Some(time) = range.held.changed {
            return (changed_at(time), 0);
        }
        let building = self.building.iter().map(|(_, proposed)| proposed);
        for proposed in building.chain(self.memory.iter().rev()).take_while(|it| looked_up < it.sequence) {
            let rows = proposed.rows.iter().filter(|(table, key)| range.is_changed_by(*table, key));
            let of_rows =
                rows.filter_map(|row| self.rows.get(row)).map(|row| (row.latest.time, row.sequence));
            let entries =
                proposed.index_entries.iter().filter(|(table, key, _)| range.is_changed_by(*table, key));
            let of_entries = entries.map(|(.., time)| (*time, proposed.sequence));
            if let Some((time, entry)) = of_rows.chain(of_entries).find(|(time, _)| range.since < *time) {
                return (changed_at(time), entry);
            }
        }
        (Latest { live: true, ttl: range.held.ends.map(Ttl::until), ..Latest::default() }, 0)
    }

    /// Adds the trigger events of a backdated transaction to the entry, as a transaction of their
    /// own at the current timestamp `now`. Readers of the queues would miss rows in the past.
    pub(super) fn decide_late_events(
        &mut self,
        tx: &Transaction,
        observed: &Observed,
        plan: &Plan,
        now: TxClock,
    ) {
        let events = plan.events(tx, observed, now);
        let id = TxId::from_be_bytes(&[tx.id.as_be_bytes(), &[0; 4]].concat()).with_anchor(tx.id.anchor());
        let (builder, _) = self.open();
        builder.decision(&id, 0, &TxOutcome::Committed(now), events.len());
        for Write { table, key, value, info } in &events {
            builder.write(*table, key, value.as_ref(), info);
        }
    }
}
