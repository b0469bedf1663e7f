//! Backups and restores, as one request may use them.

use super::View;
use crate::http::problem::{Answer, Kind, Problem};
use skein_backup::BackupStatus;
use skein_backup::source::{Request, Response, Source, SourceError};
use skein_catalog::backups::BackupSchedule;
use skein_model::access::Action;
use skein_model::{Expect, Transaction, TxClock};

impl View<'_> {
    /// Answers a request of `skein backup create`.
    pub(crate) async fn ask_for_backup(&self, request: Request) -> Answer<Result<Response, SourceError>> {
        self.check(&Action::Backup)?;
        if let Request::Rows { table, from, .. } = &request {
            self.audit_read(*table, &from.0, Some(None));
        }
        Ok(skein_backup::CellSource::new(self.state.cell.clone()).request(request).await)
    }

    /// What the servers report about their targets.
    pub(crate) async fn backup_status(&self) -> Answer<Vec<BackupStatus>> {
        Ok(skein_backup::CellSource::new(self.state.cell.clone()).backup_status(self.deadline()).await?)
    }

    pub(crate) fn backup_schedule(&self) -> BackupSchedule {
        self.state.catalog.borrow().backups.schedule
    }

    pub(crate) async fn put_backup_schedule(&self, schedule: BackupSchedule) -> Answer<()> {
        self.check(&Action::Backup)?;
        Ok(skein_backup::CellSource::new(self.cell_for_user())
            .put_backup_schedule(schedule, self.deadline())
            .await?)
    }

    /// Whether a client that saw a row at this time may have seen writes that a restore has undone.
    pub(crate) fn is_undone(&self, time: TxClock) -> bool {
        self.state.catalog.borrow().backups.is_undone(time)
    }

    /// Refuses to read at such times, or from them on.
    pub(super) fn check_not_undone<const N: usize>(&self, times: [Option<TxClock>; N]) -> Answer<()> {
        let backups = &self.state.catalog.borrow().backups;
        let undone = times.into_iter().flatten().find(|time| backups.is_undone(*time));
        let Some((time, restored)) = undone.zip(backups.restored.as_ref()) else { return Ok(()) };
        let (at, start) = (restored.at, restored.start);
        let detail = format!(
            "The time {time} was undone by a restore to {at}. The history continues at {start}; read the rows again."
        );
        Err(Problem::new(Kind::HistoryGone, detail).member("oldest", start.0))
    }

    /// Makes conditions on such times fail.
    pub(super) fn distrust_undone_times(&self, transaction: &mut Transaction) {
        let of_rows =
            transaction.ops.iter_mut().flat_map(|op| &mut op.expect).filter_map(|expect| match expect {
                Expect::NotAfter(time) => Some(time),
                _ => None,
            });
        for time in of_rows.chain(&mut transaction.condition).filter(|time| self.is_undone(**time)) {
            // Every row is later, and so is the horizon, which stands for a missing one.
            *time = TxClock(1);
        }
    }
}
