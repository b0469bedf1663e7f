//! Group commit for finished events whose only operation is their own deletion.
//!
//! Deletions that arrive during a commit share the next transaction. Each deletion keeps its
//! version condition, and the event's lane stays busy until the outcome is known. If the shared
//! transaction is rejected, each deletion is retried in its own transaction.

use super::{Apps, step_deadline};
use crate::rules::error::AppError;
use bytes::Bytes;
use skein_model::access::UserNumber;
use skein_model::{RowOp, TxClock, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use tokio::sync::oneshot;

/// The maximum number of waiting deletions per group, and thus per transaction.
const WAITING_MAX: usize = 256;

/// The slice index and the author, which all deletions in a transaction have in common.
type GroupKey = (usize, Option<UserNumber>);
/// The commit timestamp, or `None` if nothing was written and the caller must commit separately.
type SharedOutcome = Result<Option<TxClock>, AppError>;
type Batch = BTreeMap<Bytes, (RowOp, oneshot::Sender<SharedOutcome>)>;

/// The waiting deletions. A group has an entry while its commit task is running.
#[derive(Default)]
pub(super) struct PendingDeletions(Mutex<BTreeMap<GroupKey, Batch>>);

impl PendingDeletions {
    /// Adds a deletion, unless the batch is full or already contains the row. Returns whether the
    /// caller must start the group's commit task.
    fn push(&self, group: GroupKey, op: RowOp, outcome: oneshot::Sender<SharedOutcome>) -> bool {
        let mut groups = locked(&self.0);
        let is_new = !groups.contains_key(&group);
        let batch = groups.entry(group).or_default();
        if WAITING_MAX <= batch.len() || batch.contains_key(&op.key) {
            let _ = outcome.send(Ok(None));
            return false;
        }
        batch.insert(op.key.clone(), (op, outcome));
        is_new
    }

    /// Takes the next batch. If there is none, removes the group, and its task must end.
    fn take(&self, group: GroupKey) -> Option<Batch> {
        let mut groups = locked(&self.0);
        let batch = groups.remove(&group).filter(|batch| !batch.is_empty())?;
        groups.insert(group, Batch::new());
        Some(batch)
    }
}

impl Apps {
    /// Tries to commit the deletion of an event with the given hash together with other deletions.
    pub(super) async fn commit_deletion(
        &self,
        hash: u32,
        op: RowOp,
        author: Option<UserNumber>,
    ) -> SharedOutcome {
        let Some((slice_index, _)) = self.0.cell.cohort_at(hash) else { return Ok(None) };
        let (sender, outcome) = oneshot::channel();
        let group = (slice_index, author);
        if self.0.deletions.push(group, op, sender) {
            self.spawn(Box::pin(self.clone().commit_group(group)));
        }
        // The commit task does not respond after the runtime has stopped.
        let mut stopping = self.0.stopping.subscribe();
        tokio::select! {
            biased;
            Ok(outcome) = outcome => outcome,
            _ = stopping.wait_for(|stopping| *stopping) => Err(AppError::Unknown("the peer is stopping".to_owned())),
        }
    }

    async fn commit_group(self, group: GroupKey) {
        while let Some(batch) = self.0.deletions.take(group) {
            let (ops, senders): (Vec<_>, Vec<_>) = batch.into_values().unzip();
            let outcome: SharedOutcome = match self.commit(ops, group.1, step_deadline()).await {
                Ok(Ok(time)) => Ok(Some(time)),
                Err(error) if error.passes() => Err(error),
                _ => Ok(None),
            };
            for sender in senders {
                let _ = sender.send(outcome.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::WriteOp;
    use skein_model::system_tables::APP_EVENTS;

    /// Returns whether a task must start, and whether the deletion must commit separately.
    fn push(pending: &PendingDeletions, slice_index: usize, row: usize) -> (bool, bool) {
        let (sender, mut outcome) = oneshot::channel();
        let op = RowOp::new(APP_EVENTS, Bytes::from(row.to_string()), WriteOp::Delete);
        (pending.push((slice_index, None), op, sender), matches!(outcome.try_recv(), Ok(Ok(None))))
    }

    #[test]
    fn deletions_that_arrive_during_a_commit_share_the_next_one() {
        let pending = PendingDeletions::default();
        let take = || pending.take((0, None)).map(|batch| batch.len());
        assert_eq!(push(&pending, 0, 1), (true, false));
        assert_eq!(take(), Some(1));
        assert_eq!([push(&pending, 0, 2), push(&pending, 0, 3)], [(false, false); 2]);
        assert_eq!(push(&pending, 1, 4), (true, false));
        assert_eq!([take(), take()], [Some(2), None]);
        assert_eq!(push(&pending, 0, 5), (true, false));
    }

    #[test]
    fn duplicate_and_excess_deletions_commit_separately() {
        let pending = PendingDeletions::default();
        for row in 0..WAITING_MAX {
            assert_eq!(push(&pending, 0, row), (row == 0, false));
            assert_eq!(push(&pending, 0, row), (false, true));
        }
        assert_eq!(push(&pending, 0, WAITING_MAX), (false, true));
    }
}
