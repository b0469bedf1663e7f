//! Table identity: a watch, a page link or a condition that began on one table does not continue on
//! another that has taken its name.

use super::View;
use crate::http::conditions::TagScope;
use crate::http::problem::{Answer, Kind, Problem};
use skein_model::{Expect, TableId, Transaction, TxClock};

impl View<'_> {
    /// What the ETags of this table's rows refer to.
    pub(crate) fn tag_scope(&self, table: TableId) -> TagScope {
        TagScope { table, taken_over: self.state.catalog.borrow().table_names.taken_over(table) }
    }

    /// Whether a client may have obtained this timestamp from an earlier table with the same name.
    pub(crate) fn predates_name(&self, table: TableId, time: TxClock) -> bool {
        time != TxClock::ZERO && time < self.tag_scope(table).taken_over
    }

    /// Rejects a read that addresses the table by its name, at or since such a timestamp.
    pub fn check_name_held(&self, table: TableId, time: Option<TxClock>) -> Answer<()> {
        if !time.is_some_and(|time| self.predates_name(table, time)) {
            return Ok(());
        }
        let since = self.tag_scope(table).taken_over;
        let detail = format!(
            "Until {since} this name belonged to another table, so start again at the present. The earlier table, and \
             the past of this one ({table}), are available by their IDs."
        );
        Err(Problem::new(Kind::HistoryGone, detail).member("oldest", since.0))
    }

    /// A condition on such a timestamp holds only if it is that of the row's own version. The
    /// client has then read this table. An HTTP date stands for a whole second.
    pub(super) fn restrict_conditions(&self, transaction: &mut Transaction) {
        for op in &mut transaction.ops {
            let own = op
                .expect
                .iter()
                .filter_map(|it| if let Expect::NotAfter(time) = it { Some(*time) } else { None });
            if let Some(time) =
                own.chain(transaction.condition).min().filter(|it| self.predates_name(op.table, *it))
            {
                let is_date = time.0 % 1_000_000 == 999_999;
                op.expect.push(Expect::NotBefore(if is_date { TxClock(time.0 - 999_999) } else { time }));
            }
        }
    }
}
