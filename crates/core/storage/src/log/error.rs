//! Log errors, and the state of the log after each.

use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The reason that a log operation failed. Cheap to clone, because one failed sync is reported to
/// many callers.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// An I/O error occurred while the log was being opened, read or closed. Nothing was changed by
    /// this call.
    #[error("cannot {doing} {file}")]
    Io {
        /// The failed operation, as a verb.
        doing: &'static str,
        /// The file's display path.
        file: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// Durable data has been corrupted, so the log cannot be opened or the entry cannot be read.
    /// This replica must be repaired from other replicas or from a backup.
    #[error("{file} is damaged at byte {offset}: expected {expected}, found {found}")]
    Corrupt {
        /// The corrupt file.
        file: String,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The expected contents.
        expected: String,
        /// The actual contents.
        found: String,
    },
    /// A file that the log needs is missing. The log cannot be opened.
    #[error("{file} is missing: {why}")]
    Missing {
        /// The missing file.
        file: String,
        /// Why the file must exist.
        why: String,
    },
    /// A later version of Skein wrote this file. The log cannot be opened, and nothing was changed.
    #[error("{file} has format version {found}; this release supports versions up to {supported}")]
    NewerFormat {
        /// The file with the unsupported format.
        file: String,
        /// The file's format version.
        found: u32,
        /// The newest version that this release reads.
        supported: u32,
    },
    /// The drive is full. Nothing was written. The log continues, and accepts appends again once
    /// there is space.
    #[error("the log's drive is full: the next log segment needs {needed} bytes, but only {free} are free")]
    Full {
        /// The space required for the next segment, in bytes.
        needed: u64,
        /// The free space on the drive, in bytes.
        free: u64,
    },
    /// The next segment is not ready, because the disk is not responding. Nothing was written. The
    /// log accepts appends again once the disk responds.
    #[error("the log's drive has not responded for {waited:.1?}, so no log segment can be prepared")]
    Stalled {
        /// A lower bound on how long the log has been waiting.
        waited: Duration,
    },
    /// One record would not fit in a segment. Nothing was written.
    #[error("a log record is {bytes} bytes; the limit is {max}")]
    TooLarge {
        /// The requested size, in bytes.
        bytes: u64,
        /// The maximum size in bytes, which depends on the segment size.
        max: u64,
    },
    /// The entry's index does not follow the previous index. Nothing was written.
    #[error("the log of group {group} continues at index {expected}, not at {index}")]
    OutOfOrder {
        /// The Raft group.
        group: u64,
        /// The index that the caller supplied.
        index: u64,
        /// The expected index.
        expected: u64,
    },
    /// There are too many groups for their states to fit at the start of a segment. Nothing was
    /// written.
    #[error("this log has space for only {max} groups; larger segments allow more")]
    TooManyGroups {
        /// The maximum number of groups.
        max: usize,
    },
    /// A write or a sync failed, so the disk's contents beyond the last durable record are unknown.
    /// The log accepts no more writes; recovery at the next restart determines what survived.
    #[error("the log has stopped, because it could not {doing} {file}")]
    Failed {
        /// The failed operation, as a verb.
        doing: &'static str,
        /// The file's display path.
        file: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// The log's directory was removed, moved or taken over by another process. Later writes may be
    /// lost, so they are not acknowledged. The log accepts no more writes.
    #[error("the log has stopped, because its directory no longer belongs to this server: {why}")]
    Displaced {
        /// The check that detected the problem.
        why: String,
    },
    /// The log was closed. Nothing was written.
    #[error("the log is closed")]
    Closed,
    /// An option is invalid. Nothing was opened.
    #[error("{option} {problem}")]
    Options {
        /// The option name.
        option: &'static str,
        /// A description of the problem, with a suggestion for a valid value.
        problem: String,
    },
}

impl LogError {
    pub(super) fn io(doing: &'static str, file: String) -> impl FnOnce(io::Error) -> LogError {
        move |error| LogError::Io { doing, file, source: Arc::new(error) }
    }

    /// Whether the error indicates on-disk corruption.
    pub fn is_damage(&self) -> bool {
        matches!(self, LogError::Corrupt { .. } | LogError::Missing { .. })
    }

    /// Whether the error is transient, so that retrying the append may succeed without a restart.
    pub fn is_passing(&self) -> bool {
        matches!(self, LogError::Full { .. } | LogError::Stalled { .. })
    }

    /// Wraps this error in an [`io::Error`] with the closest matching kind.
    pub fn into_io(self) -> io::Error {
        let kind = match &self {
            LogError::Io { source, .. } | LogError::Failed { source, .. } => source.kind(),
            LogError::Corrupt { .. } => io::ErrorKind::InvalidData,
            LogError::Missing { .. } | LogError::Displaced { .. } => io::ErrorKind::NotFound,
            LogError::NewerFormat { .. } => io::ErrorKind::Unsupported,
            LogError::Full { .. } => io::ErrorKind::StorageFull,
            LogError::Stalled { .. } => io::ErrorKind::TimedOut,
            LogError::TooLarge { .. } | LogError::OutOfOrder { .. } | LogError::Options { .. } => {
                io::ErrorKind::InvalidInput
            }
            LogError::TooManyGroups { .. } => io::ErrorKind::QuotaExceeded,
            LogError::Closed => io::ErrorKind::BrokenPipe,
        };
        io::Error::new(kind, self)
    }
}

impl From<LogError> for io::Error {
    fn from(error: LogError) -> io::Error {
        error.into_io()
    }
}
