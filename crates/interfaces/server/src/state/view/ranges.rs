//! Authorises the [range operations](skein_model::ranges) of a transaction.

use super::{View, check_not_reserved};
use crate::http::headers::clip;
use crate::http::problem::{HttpResult, Problem};
use skein_cell::Permit;
use skein_model::access::{Action, TableRef};
use skein_model::{Expect, KeyRange, RangeAction, RangeOp, RowOp, Slice, TableId, Transaction, TxClock};

impl View<'_> {
    /// Rejects a user who may not write every key in a range.
    pub fn check_may_write_range(&self, table: TableId, keys: &KeyRange) -> HttpResult<()> {
        let parts = self.present_user()?.writable_parts(TableRef::Table(table), keys);
        // Adjacent grants may cover the range together. Check the first key that none covers.
        let mut next = &keys.start;
        while let Some(part) = parts.iter().find(|part| part.contains(next)) {
            match &part.end {
                Some(end) if keys.contains(end) => next = end,
                _ => return self.check(&Action::Write(TableRef::Table(table), &keys.start)),
            }
        }
        self.check(&Action::Write(TableRef::Table(table), next))
    }

    /// Checks the permissions for `op`, which stands for `range`. Its outcome tells whether the
    /// rows have changed since the condition timestamp, so it needs the same as a read at that
    /// timestamp.
    pub fn check_range_op(&self, op: &RowOp, range: &RangeOp, condition: Option<TxClock>) -> HttpResult<()> {
        let (table, start, end) = (range.table, &range.keys.start[..], range.keys.end.as_deref());
        self.check(&Action::Read { table: TableRef::Table(table), start, end })?;
        let own = op
            .expect
            .iter()
            .filter_map(|it| if let Expect::NotAfter(time) = it { Some(*time) } else { None });
        let condition = own.chain(condition).min();
        self.check_floor(table, (start, end), [condition])?;
        match range.action {
            RangeAction::Delete => self.check_may_write_range(table, &range.keys)?,
            RangeAction::Hold | RangeAction::HoldIndex { .. } if condition.is_some() => {}
            RangeAction::Hold | RangeAction::HoldIndex { .. } => {
                return Err(Problem::bad_request(
                    "A hold on a range needs the timestamp of the read in Condition-TxClock. Nothing was written.",
                ));
            }
            _ => check_not_reserved(op.table)?,
        }
        Ok(())
    }

    /// Reserves memory for the copies of a transaction's range operations, one for each cohort.
    pub(super) fn reserve_for_ranges(&self, transaction: &Transaction) -> HttpResult<Permit> {
        let wide =
            transaction.ops.iter().filter(|op| op.range().is_some_and(|range| range.slice == Slice::ALL));
        let bytes: usize = wide.map(|op| size_of::<RowOp>() + op.key.len()).sum();
        let cohorts = self.catalog().shown_atlas().cohorts.len();
        self.memory.try_reserve(bytes * cohorts).ok_or_else(Problem::no_memory_for_request)
    }

    /// Names a range in an error message.
    pub(crate) fn describe_range(&self, range: &RangeOp) -> String {
        let schema = self.schema();
        let table = schema.name_of(range.table).map_or_else(|| range.table.to_string(), str::to_owned);
        let shown = |key: &[u8]| format!("{:?}", clip(&String::from_utf8_lossy(key)));
        let end = range.keys.end.as_ref().map_or_default(|end| format!(" to before {}", shown(end)));
        let rows = format!("rows of table {table} from {}{end}", shown(&range.keys.start));
        let RangeAction::HoldIndex { index, .. } = range.action else { return rows };
        let name = schema.indexes(range.table).find(|(_, it)| it.rows == index).map_or("", |(name, _)| name);
        format!("result of the query by `{name}` on the {rows}")
    }
}
