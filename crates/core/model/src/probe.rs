//! Coverage probes for rare code paths that require several events to coincide. The simulator
//! counts the hits on each probe, and a test campaign that misses a probe is incomplete. Probes are
//! no-ops without the `planted` feature.

named! {
    /// A rare code path.
    Probe {
        /// A follower truncated entries that conflicted with the leader's log.
        EntriesCut = "a follower truncated entries that its leader does not have",
        /// A replica installed a snapshot that conflicted with its log.
        CopyOverOther = "a snapshot replaced a conflicting log",
        /// A replica that had lost data was rebuilt from scratch.
        ReplicaRebuilt = "a replica that had lost data was rebuilt",
        /// A replica moved to another drive on the same peer.
        ReplicaRelocated = "a replica moved to another drive",
        /// A replica's log had no room for new entries.
        LogFull = "a replica's log had no room for new entries",
        /// A leader completed a membership change in which it ceased to be a voter.
        LeaderWithoutVote = "a leader that was no longer a voter transferred leadership",
        /// A leader lost an entry and resumed leadership in the same term.
        LeadershipResumed = "a leader lost an entry and resumed leadership",
        /// A transaction timed out while it waited for locked rows.
        LockedOut = "a transaction waited too long for locked rows",
        /// A write was rejected because the store was full and earlier writes were already waiting
        /// for space.
        StoreFull = "a write was rejected because the store was full",
        /// A crash during a checkpoint left a store ahead of its recorded position in the log.
        Replayed = "a version was applied a second time",
        /// A read of the latest version used a timestamp just before an undecided write.
        ReadBefore = "a read used a timestamp just before an undecided write",
        /// A read of the latest version waited for an undecided write, because a scan may already
        /// have returned the written value.
        ReadWaited = "a read waited for an undecided write that a scan may have returned",
        /// A source cohort's change log overflowed while its rows were being copied.
        ChangeLogLost = "an old cohort's change log overflowed",
        /// An importing cohort requested the same chunk of rows twice.
        ChunkAgain = "a new cohort asked for a chunk of rows twice",
        /// An attempt to import a slice continued from the progress of an earlier attempt.
        ImportResumed = "a slice import resumed from an earlier attempt",
        /// A slice was frozen so that another cohort could finish importing it.
        SliceFrozen = "a slice was frozen",
        /// A slice was frozen, but the importing cohort could not start serving it in time.
        FreezeUndone = "a frozen slice could not be opened in time",
        /// Resharding was aborted after a new cohort had already started serving a slice.
        OpenedAfterAll = "a slice was already open when resharding was cancelled",
        /// A transaction's rows moved to other cohorts while it was running.
        PlannedAnew = "a multi-cohort transaction was replanned",
        /// A transaction was submitted twice, and another coordinator was already running it.
        Followed = "a coordinator waited for another coordinator of the same transaction",
        /// A coordinator took over a transaction that another coordinator had abandoned.
        TakenOver = "a coordinator took over a transaction from another coordinator",
        /// Recovery found that an orphaned transaction had committed.
        FoundCommitted = "an orphaned transaction was found to be committed",
        /// Recovery aborted an orphaned transaction.
        FoundNothing = "an orphaned transaction was aborted",
        /// Rows were requested from their new cohort before the catalog was updated.
        AskedAhead = "rows were requested from their new cohort before the catalog was updated",
        /// A scan chunk came from several cohorts, because a cohort was split during the scan.
        ScanSplit = "a scan continued after its cohort was split",
        /// A scan read from a follower because there was no leader.
        ScanAlone = "a scan continued on a follower while there was no leader",
        /// Two peers tried to bootstrap the cell at the same time.
        BootstrapsMet = "two peers tried to bootstrap the cell at the same time",
        /// A process crashed while bootstrapping the cell, and the bootstrap resumed after the
        /// restart.
        BootstrapResumed = "a bootstrap resumed after a crash",
        /// A watcher fell behind the retained changes.
        WatcherBehind = "a watcher fell behind the retained changes",
        /// Crash recovery found a torn log tail, with complete records after a missing record.
        TornTail = "a torn tail was cut off a log",
        /// Entries that could not be purged were copied to the end of the log.
        EntriesRewritten = "old entries were copied to the end of a log",
        /// A crash interrupted a write to the control file.
        HalfControl = "half of a log's control file was damaged",
        /// A snapshot was postponed because the previous snapshot ran out of space.
        CopyPutOff = "a snapshot was postponed for lack of space",
    }
}

#[cfg(feature = "planted")]
mod count {
    use super::Probe;
    use std::sync::atomic::{AtomicU64, Ordering};

    static REACHED: [AtomicU64; Probe::ALL.len()] = [const { AtomicU64::new(0) }; Probe::ALL.len()];

    /// Records a hit on the probe.
    pub fn reached(probe: Probe) {
        REACHED[probe as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The hit count for each probe in this process.
    pub fn counts() -> impl Iterator<Item = (Probe, u64)> {
        Probe::ALL.iter().map(|probe| (*probe, REACHED[*probe as usize].load(Ordering::Relaxed)))
    }
}

#[cfg(feature = "planted")]
pub use count::{counts, reached};

/// A no-op in this build.
#[cfg(not(feature = "planted"))]
pub const fn reached(_: Probe) {}
