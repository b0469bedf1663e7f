//! Errors of the log, and the state in which each leaves it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Why the log could not do something. Cheap to clone, because one failed sync answers many
/// callers.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogError {
    /// The disk refused while the log was being opened, read or closed. Nothing was changed by this
    /// call.
    #[error("cannot {doing} {file}")]
    Io {
        /// What was being done, as a verb.
        doing: &'static str,
        /// The file, as the disk describes it.
        file: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// Bytes that were once durable differ from what was written. The log refuses to open (or to
    /// read the entry). This replica has to be repaired from the others or from a backup.
    #[error("{file} is damaged at byte {offset}: expected {expected}, found {found}")]
    Corrupt {
        /// The damaged file.
        file: String,
        /// Where in it, in bytes.
        offset: u64,
        /// What should be there.
        expected: String,
        /// What is there.
        found: String,
    },
    /// A file that the log needs is missing. The log refuses to open.
    #[error("{file} is missing: {why}")]
    Missing {
        /// The file that should be there.
        file: String,
        /// Why the file must exist.
        why: String,
    },
    /// A later version of Skein wrote this file. The log refuses to open and has changed nothing.
    #[error("{file} has format version {found}; this release supports versions up to {supported}")]
    NewerFormat {
        /// The file.
        file: String,
        /// Its version.
        found: u32,
        /// The newest version that this release reads.
        supported: u32,
    },
    /// The drive is full. Nothing was written. The log continues, and accepts appends again once
    /// there is space.
    #[error("the log's drive is full: the next log segment needs {needed} bytes, but only {free} are free")]
    Full {
        /// Bytes the next segment needs.
        needed: u64,
        /// Bytes the drive has.
        free: u64,
    },
    /// The next segment is not ready, because the disk does not answer. Nothing was written. The
    /// log accepts appends again once the disk answers.
    #[error("the log's drive has not responded for {waited:.1?}, so no log segment can be prepared")]
    Stalled {
        /// How long the log has waited, at least.
        waited: Duration,
    },
    /// One record would not fit in a segment. Nothing was written.
    #[error("a log record has {bytes} bytes; the limit is {max}")]
    TooLarge {
        /// Bytes asked for.
        bytes: u64,
        /// Bytes possible, from the segment size.
        max: u64,
    },
    /// Entries have to follow one another. Nothing was written.
    #[error("the log of group {group} continues at index {expected}, not at {index}")]
    OutOfOrder {
        /// The Raft group.
        group: u64,
        /// The index given.
        index: u64,
        /// The index wanted.
        expected: u64,
    },
    /// More groups than the state at the start of a segment has room for. Nothing was written.
    #[error("this log has space for only {max} groups; larger segments allow more")]
    TooManyGroups {
        /// The most there can be.
        max: usize,
    },
    /// A write or a sync failed, so what is on the disk after the last durable record is unknown.
    /// The log accepts nothing more; a restart finds out what survived.
    #[error("the log has stopped, because it could not {doing} {file}")]
    Failed {
        /// What was being done, as a verb.
        doing: &'static str,
        /// The file, as the disk describes it.
        file: String,
        /// The operating system's error.
        source: Arc<io::Error>,
    },
    /// The log's directory was removed, moved or given to another process. Writes since then may be
    /// lost, so none of them is acknowledged. The log accepts nothing more.
    #[error("the log has stopped, because its directory is no longer this server's: {why}")]
    Displaced {
        /// The evidence.
        why: String,
    },
    /// The log was closed. Nothing was written.
    #[error("the log is closed")]
    Closed,
    /// An option makes no sense. Nothing was opened.
    #[error("{option} {problem}")]
    Options {
        /// The option.
        option: &'static str,
        /// What is wrong with it, and a valid value.
        problem: String,
    },
}

impl LogError {
    pub(super) fn io(doing: &'static str, file: String) -> impl FnOnce(io::Error) -> LogError {
        move |error| LogError::Io { doing, file, source: Arc::new(error) }
    }

    /// Whether what is on the disk is not what was written.
    pub fn is_damage(&self) -> bool {
        matches!(self, LogError::Corrupt { .. } | LogError::Missing { .. })
    }

    /// Whether the same append may work later, without a restart.
    pub fn is_passing(&self) -> bool {
        matches!(self, LogError::Full { .. } | LogError::Stalled { .. })
    }

    /// The same error as an [`io::Error`], with the kind that fits best and this error inside.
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
