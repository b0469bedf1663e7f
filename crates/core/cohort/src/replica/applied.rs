//! Bookkeeping after entries are applied: updates the recent writes and the closed timestamp, and
//! wakes waiting tasks.

use super::recent::Recent;
use super::shared::Shared;
use skein_model::locked;
use tokio::time::Instant;

impl Shared {
    /// Records that the log has been applied up to `position`. `names` adds the new writes to the
    /// recent-writes buffer.
    pub(crate) fn record_applied(&self, position: u64, names: impl FnOnce(&mut Recent)) {
        {
            let mut recent = locked(&self.recent);
            if recent.is_on(Instant::now()) {
                names(&mut recent);
            }
        }
        locked(&self.closed).applied(position);
    }

    /// Resets the applied position after the store is opened or received from another replica. In
    /// either case, the store's recent writes are unknown.
    pub(crate) fn reset_applied(&self, position: u64) {
        locked(&self.recent).forget();
        locked(&self.closed).applied(position);
    }

    /// Wakes the tasks that wait for a later closed timestamp or for applied entries.
    pub(crate) fn notify_closed(&self) {
        if self.closed_watch.receiver_count() != 0 {
            self.closed_watch.send_replace(());
        }
    }
}
