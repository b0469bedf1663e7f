//! Handles timestamps that a restore has rolled back: reads at these timestamps are rejected, and
//! preconditions that use them fail.

use super::View;
use crate::http::problem::{HttpResult, Kind, Problem};
use skein_model::{Expect, Transaction, TxClock};

impl View<'_> {
    /// Whether a client that saw a row at this timestamp may have seen writes that a restore has
    /// undone.
    pub(crate) fn is_undone(&self, time: TxClock) -> bool {
        self.state.catalog.borrow().restores().any(|restored| restored.undoes(time))
    }

    /// Rejects reads at, or starting from, a timestamp that a restore has undone.
    pub fn check_not_undone<const N: usize>(&self, times: [Option<TxClock>; N]) -> HttpResult<()> {
        let catalog = self.state.catalog.borrow();
        let undone = |time| catalog.restores().find(|it| it.undoes(time)).map(|restored| (time, restored));
        let Some((time, restored)) = times.into_iter().flatten().find_map(undone) else { return Ok(()) };
        let (at, start) = (restored.at, restored.start);
        let detail = format!(
            "The history at timestamp {time} was discarded by a restore to {at}. The history continues at \
             {start}; read the rows again."
        );
        Err(Problem::new(Kind::HistoryGone, detail).member("oldest", start.0))
    }

    /// Forces a precondition to fail if a restore has rolled back its timestamp.
    pub(super) fn distrust_undone_times(&self, transaction: &mut Transaction) {
        let of_rows =
            transaction.ops.iter_mut().flat_map(|op| &mut op.expect).filter_map(|expect| match expect {
                Expect::NotAfter(time) => Some(time),
                _ => None,
            });
        for time in of_rows.chain(&mut transaction.condition).filter(|time| self.is_undone(**time)) {
            // A condition at this timestamp always fails: it precedes every row version, and also
            // the retention horizon, against which missing rows are checked.
            *time = TxClock(1);
        }
    }
}
