//! Table identity: prevents a watch, page link or condition from carrying over to a different table
//! that has taken over the original table's name.

use super::View;
use crate::http::conditions::TagScope;
use crate::http::problem::{HttpResult, Kind, Problem};
use skein_model::{Expect, TableId, Transaction, TxClock};

impl View<'_> {
    /// The ETag scope for this table's rows.
    pub(crate) fn tag_scope(&self, table: TableId) -> TagScope {
        self.tag_scope_of(table, None)
    }

    /// Like [`View::tag_scope`], for the ETags in a response about the row with this `key`.
    pub(crate) fn tag_scope_of(&self, table: TableId, key: Option<&[u8]>) -> TagScope {
        let catalog = self.state.catalog.borrow();
        let range =
            key.filter(|_| !catalog.geo.groups.is_empty()).and_then(|key| catalog.geo.range_of(table, key));
        let is_replica = range.is_some_and(|(group, range)| range.writer().is_some_and(|it| it != group.me));
        TagScope {
            table,
            taken_over: catalog.table_names.taken_over(table),
            site: catalog.site(),
            is_replica,
        }
    }

    /// Whether a client may have obtained this timestamp from an earlier table with the same name.
    pub(crate) fn predates_name(&self, table: TableId, time: TxClock) -> bool {
        time != TxClock::ZERO && time < self.tag_scope(table).taken_over
    }

    /// Rejects a read by table name if its timestamp may have come from an earlier table with the
    /// same name.
    pub fn check_name_held(&self, table: TableId, time: Option<TxClock>) -> HttpResult<()> {
        if !time.is_some_and(|time| self.predates_name(table, time)) {
            return Ok(());
        }
        let since = self.tag_scope(table).taken_over;
        let detail = format!(
            "Until {since}, this name belonged to another table, so start again from the current time. \
             Use table IDs to read the previous table or the earlier history of this table ({table})."
        );
        Err(Problem::new(Kind::HistoryGone, detail).member("oldest", since.0))
    }

    /// Tightens conditions whose timestamp is from before the table acquired its name. Such a
    /// condition holds only if it exactly matches the row's version, which shows that the client
    /// read this table. An HTTP date matches any version within its second, and a range has no
    /// version that could match.
    pub(super) fn restrict_conditions(&self, transaction: &mut Transaction) {
        for op in &mut transaction.ops {
            let own = op
                .expect
                .iter()
                .filter_map(|it| if let Expect::NotAfter(time) = it { Some(*time) } else { None });
            let table = op.target_table();
            if let Some(time) =
                own.chain(transaction.condition).min().filter(|it| self.predates_name(table, *it))
            {
                let is_date = time.0 % 1_000_000 == 999_999;
                op.expect.push(Expect::NotBefore(if is_date { TxClock(time.0 - 999_999) } else { time }));
            }
        }
    }
}
