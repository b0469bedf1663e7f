//! Extends sliding TTLs. Like a write, an extension is assigned a timestamp, which orders it
//! relative to reads and writes that see the value as expired. Unlike a write, it adds no version
//! and ignores locks, because extending a TTL cannot invalidate a prepared transaction that saw the
//! value as live.

use super::{Latest, Observed, Sequencer, Verdict};
use skein_model::{RowOp, TxClock, TxOutcome, row_hash};
use skein_storage::rows::TtlExtension;

impl Sequencer {
    /// Extends a row's sliding TTL, if `version` is still the latest version and has not expired.
    /// `op` identifies the row, and `issue` is as in [`Sequencer::write`].
    ///
    /// The verdict identifies the entry that makes the result visible to readers. Its outcome field
    /// should be ignored.
    pub fn extend_ttl(
        &mut self,
        issue: impl FnOnce(u64, TxClock) -> TxClock,
        op: &RowOp,
        version: TxClock,
        observed: &Observed,
    ) -> Verdict {
        if !self.ownership.owned.has(row_hash(op.table, &op.key)) {
            return Verdict::Moved;
        } else if observed.sequence < self.table_event {
            return Verdict::RereadAfter { sequence: self.table_event };
        } else if observed.sequence < self.forgotten {
            return Verdict::Reread;
        }
        let done = |sequence| Verdict::Decided { outcome: TxOutcome::Aborted, sequence };
        let (latest, entry) = self.latest(0, op, observed);
        // Do nothing if a concurrent reader has already extended the TTL since the lookup.
        let is_as_found = observed.rows.first().is_some_and(|found| found.ttl == latest.ttl);
        let Some(ttl) = latest.ttl.filter(|ttl| ttl.sliding && latest.time == version && is_as_found) else {
            return done(entry);
        };
        let time = issue(self.sequence, version);
        if ttl.needs_extension(version, time) {
            let row = (op.table, bytes::Bytes::copy_from_slice(&op.key));
            let (builder, proposed) = self.open();
            builder.extension(&TtlExtension { table: op.table, key: op.key.clone(), version, time });
            proposed.rows.push(row.clone());
            self.remember(row, Latest { ttl: Some(ttl.extended(time)), ..latest }, None);
        }
        done(self.sequence)
    }
}
