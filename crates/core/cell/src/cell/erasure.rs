//! Begins [erasures](skein_model::erasure), and reports on them. `tasks/erasure.rs` completes them.

use crate::cell::Cell;
use crate::peer::erasure::{Eraser, EraserResult, ErasureStage};
use crate::rules::api::{ScanRequest, ScanWindow};
use crate::tasks::erasure::{Erase, erase_staged_writes};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_cohort::RequestError;
use skein_model::erasure::{ERASURES_HASH, ErasedHistory, Erasure, ErasureId, ErasureStatus};
use skein_model::system_tables::{ERASURE_PROGRESS, ERASURES};
use skein_model::{CellVersion, KeyRange, Pick, RowOp, Slice, TableId, TxClock, locked};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

impl Cell {
    /// Creates the record for a new erasure, without writing anything.
    pub fn new_erasure(&self, ranges: Vec<(TableId, KeyRange)>) -> Erasure {
        let id = ErasureId(u128::from(self.wall().0) << 64 | u128::from(self.random_u64()));
        Erasure { id, ranges, origin: None, is_purge: false, holders: Vec::new(), time: TxClock::ZERO }
    }

    /// Erases all versions of the rows in these ranges, at one timestamp and on behalf of this
    /// handle's user. The data leaves the disks in the background; see [`Cell::erasure_status`].
    pub fn erase(
        &self,
        ranges: Vec<(TableId, KeyRange)>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Erasure, RequestError>> {
        Box::pin(async move {
            let erasure =
                Erasure { holders: self.state().geo.holders_of(&ranges), ..self.new_erasure(ranges) };
            let ops = [erasure.range_ops(), erasure.record_ops_by(self.user())].concat();
            Ok(Erasure { time: self.commit_erasure(ops, deadline).await?, ..erasure })
        })
    }

    /// Erases the versions in these tables that were no longer current at `horizon`, regardless of
    /// their retention. Earlier timestamps become unreadable.
    pub fn erase_history<'a>(
        &'a self,
        tables: &'a [TableId],
        horizon: TxClock,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<ErasureId, RequestError>> {
        Box::pin(async move {
            let (erasure, erased) = (self.new_erasure(Vec::new()), ErasedHistory::before(horizon));
            let mut ops = erasure.record_ops();
            for slice in self.slices(deadline).await? {
                ops.extend(tables.iter().map(|table| erased.marker(*table, slice)));
            }
            self.commit_erasure(ops, deadline).await.map(|_| erasure.id)
        })
    }

    /// Commits operations that have no conditions, and that require cell version 0.10.
    pub(crate) async fn commit_erasure(
        &self,
        ops: Vec<RowOp>,
        deadline: Instant,
    ) -> Result<TxClock, RequestError> {
        if !self.state().has(CellVersion::V0_10) {
            return Err(RequestError::NotFinalized { feature: "erasures".to_owned() });
        }
        let committed = self.write_ops(ops, deadline).await?.committed();
        committed
            .ok_or_else(|| RequestError::Unreachable { detail: "not all cohorts responded in time".into() })
    }

    /// All erasures that this cell has committed, oldest first.
    pub fn erasures(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<Erasure>, RequestError>> {
        self.erasures_since(TxClock::ZERO, deadline)
    }

    /// The erasures after a timestamp, oldest first.
    pub fn erasures_since(
        &self,
        since: TxClock,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Erasure>, RequestError>> {
        Box::pin(async move {
            // Every erasure rewrites this row, so one read shows that there is none.
            let latest =
                self.read_boxed(ERASURE_PROGRESS, ErasureStatus::latest_key(), None, deadline).await?;
            if since != TxClock::ZERO && (latest.value.is_none() || latest.time <= since) {
                return Ok(Vec::new());
            }
            let window = ScanWindow { pick: Pick::Latest, since, until: None };
            let request = ScanRequest { window, ..all_rows(ERASURES) };
            let mut rows = self.scan(request, deadline).await?.collect().await?;
            rows.sort_by_key(|row| row.time);
            let decoded = rows.iter().map(|row| Erasure::decode(row.time, row.value.as_ref()?));
            decoded.collect::<Option<_>>().ok_or_else(malformed)
        })
    }

    /// The record of an erasure, if this cell has committed it.
    pub fn erasure(
        &self,
        id: ErasureId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<Erasure>, RequestError>> {
        Box::pin(async move {
            let read = self.read_boxed(ERASURES, Erasure::key(id), None, deadline).await?;
            read.value.map(|value| Erasure::decode(read.time, &value).ok_or_else(malformed)).transpose()
        })
    }

    /// The progress of an erasure, if this cell has committed it.
    pub fn erasure_status(
        &self,
        id: ErasureId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<ErasureStatus>, RequestError>> {
        Box::pin(async move {
            let Some(erasure) = self.erasure(id, deadline).await? else { return Ok(None) };
            for key in [false, true].map(|is_done| ErasureStatus::key(id, is_done)) {
                if let Some(value) =
                    self.read_boxed(ERASURE_PROGRESS, key.clone(), None, deadline).await?.value
                {
                    return ErasureStatus::decode(&key, &value)
                        .map(|(_, status)| Some(status))
                        .ok_or_else(malformed);
                }
            }
            Ok(Some(restored_status(&erasure)))
        })
    }

    /// All erasures with their progress, oldest first.
    pub fn erasures_with_status(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<(Erasure, ErasureStatus)>, RequestError>> {
        Box::pin(async move {
            let erasures = self.erasures(deadline).await?;
            let rows = self.scan(all_rows(ERASURE_PROGRESS), deadline).await?.collect().await?;
            let statuses = rows.iter().filter_map(|row| ErasureStatus::decode(&row.key, row.value.as_ref()?));
            let mut statuses = BTreeMap::from_iter(statuses);
            let with_status = |erasure: Erasure| {
                let status = statuses.remove(&erasure.id).unwrap_or_else(|| restored_status(&erasure));
                (erasure, status)
            };
            Ok(erasures.into_iter().map(with_status).collect())
        })
    }

    /// Registers a function that removes a feature's copies of erased rows. One peer calls it
    /// repeatedly for each erasure that has ranges, until it is done. It must be idempotent, return
    /// within seconds, and not capture a [`Cell`].
    pub fn add_eraser(
        &self,
        name: &'static str,
        stage: ErasureStage,
        erase: impl Fn(Cell, Erasure) -> BoxFuture<'static, EraserResult> + Send + Sync + 'static,
    ) {
        locked(&self.peer.erasing.erasers).push(Eraser { name, stage, erase: Arc::new(erase) });
    }

    /// Starts the job that completes erasures. All erasers must have been added.
    pub fn start_erasing(&self) {
        self.add_eraser("staged writes", ErasureStage::Rows, |cell, erasure| {
            Box::pin(erase_staged_writes(cell, erasure))
        });
        self.start_job(Erase::default());
    }
}

/// A scan of one of the two tables of erasures.
fn all_rows(table: TableId) -> ScanRequest {
    let keys = ScanRequest::keys(table, Bytes::new(), None);
    ScanRequest { slice: Slice::around(ERASURES_HASH), keys_only: false, ..keys }
}

/// The status of a record that has none. It comes from a backup, whose rows were not restored. The
/// backup does not say whether other cells had confirmed the erasure.
fn restored_status(erasure: &Erasure) -> ErasureStatus {
    let unconfirmed = erasure.holders.iter().map(|holder| holder.name.clone()).collect();
    ErasureStatus { is_scrubbed: true, is_done: true, unconfirmed, ..ErasureStatus::default() }
}

fn malformed() -> RequestError {
    RequestError::Damaged { detail: "the record of an erasure is malformed".to_owned() }
}
