//! The system tables: all table IDs that the server reserves for itself.
//!
//! The pages in `docs/format/` describe their rows. The IDs are stored on disk and in backups, so
//! they never change and are never reused.

use crate::TableId;

/// The lowest reserved ID.
const FIRST: u64 = 0xFFFF_FFFF_0000_0000;

/// Declares a constant for each table from its offset. A duplicate offset is a compile error.
macro_rules! system_tables {
    ($($(#[$doc:meta])* $name:ident = $offset:literal,)*) => {
        #[repr(u64)]
        #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
        enum Offset {
            $($name = $offset,)*
        }

        $($(#[$doc])* pub const $name: TableId = TableId(FIRST + Offset::$name as u64);)*
    };
}

system_tables! {
    /// Table events, such as a truncation, as [markers](crate::Marker) in log entries.
    MARKERS = 0,
    /// The name and settings of each dropped table, keyed by table ID.
    DROPPED_TABLES = 1,
    /// The backups that the cell has taken, and the state of each backup target.
    BACKUPS = 2,
    /// User-defined catalog keys. They are represented as rows only in backups.
    CATALOG_KEYS = 3,
    /// A virtual table of transaction outcomes, which can only be scanned. Scans are always
    /// ascending, and ignore the requested slice.
    OUTCOMES = 4,
    /// A virtual table that indexes versions by origin, and can only be scanned. See `IndexEntry`
    /// in the storage crate for the row format.
    ORIGINS = 5,
    /// The writes that have lost a [conflict](crate::Conflict) to a write in this cell.
    CONFLICTS = 6,
    /// Cross-cell replication state: watermarks, full syncs in progress and reports.
    GEO_PROGRESS = 7,
    /// The divergent writes that full syncs have replaced.
    DIVERGENT_WRITES = 8,
    // Offset 9 is unused.
    /// The atlas rebalancing schedule, and the outcome of the last run.
    BALANCE_SCHEDULE = 10,
    /// Queued events, keyed by [`EventKey`](crate::apps::EventKey).
    APP_EVENTS = 11,
    /// The records of app runs, including their replies.
    APP_RUNS = 12,
    /// The events that have failed permanently.
    DEAD_LETTERS = 13,
    /// App code, and a copy of the [`AppState`](crate::apps::AppState) for backups.
    APP_CODE = 14,
    /// The state of each table's indexes.
    INDEX_STATES = 15,
    /// The [reservations](crate::index::UniqueReservation) of keys in unique indexes.
    UNIQUE_RESERVATIONS = 16,
    /// App runs, keyed by the time at which their records become eligible for deletion.
    APP_RUN_EXPIRY = 17,
    /// The [bulk deletions](crate::BulkDeletion) for each table, keyed by table ID.
    BULK_DELETIONS = 18,
    /// A virtual table without rows. A tombstone with an [origin](crate::Origin) is retained for
    /// other cells until this table's horizon has passed it, in addition to that of its own table.
    REPLICATED_TOMBSTONES = 19,
    /// The [losing writes](crate::LosingWrite) in log entries. The store adds them to the origin
    /// index instead of creating rows.
    LOSING_WRITES = 20,
    /// Copies of the values that are too large for their trigger events.
    APP_CHANGED_VALUES = 21,
    /// The [records](crate::apps::RecordKey) of the app transactions that have written to a
    /// replication group.
    IDEMPOTENCY_RECORDS = 22,
    /// [Range operations](crate::RangeOp) in transactions and log entries. It has no stored rows.
    /// A scan returns the pending operations that change rows.
    RANGES = 23,
    /// The [writes](crate::ranges::StagedWrite) that wait for a range operation to apply them.
    STAGED_WRITES = 24,
    /// The [erasures](crate::erasure::Erasure) that this cell has committed.
    ERASURES = 25,
    /// The [progress](crate::erasure::ErasureStatus) of each erasure.
    ERASURE_PROGRESS = 26,
    /// The recent changes to the schema and to the catalog keys. They are rows only in backups.
    CATALOG_HISTORY = 28,
    /// The first ID of a [partitioned](crate::partition) table. These tables belong to users.
    FIRST_PARTITIONED = 0x2000_0000,
    /// The large-value chunks for the first partitioned table. Those for the others follow.
    FIRST_PARTITIONED_CHUNKS = 0x3000_0000,
    /// The large-value chunks for table 0. The chunk tables for other tables follow.
    FIRST_CHUNKS = 0x4000_0000,
    /// The first table of index entries. Index tables extend to the last reserved ID.
    FIRST_INDEX = 0x8000_0000,
}

impl TableId {
    /// Whether the table belongs to the server. The highest ID and partitioned tables do not.
    pub fn is_reserved(self) -> bool {
        FIRST <= self.0 && self.0 != u64::MAX && self.separator().is_none()
    }

    /// Whether the table holds the entries of an index.
    pub fn is_index(self) -> bool {
        FIRST_INDEX <= self && self.0 != u64::MAX
    }
}
