//! The error type for backup operations.

use crate::source::SourceError;

/// Why a job failed. Existing backups are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    /// The key or the choice of cell is wrong. The message includes the remedy.
    #[error("{0}")]
    Config(String),
    /// The backup is intact, but needs another release. The message names it.
    #[error("{0}")]
    OtherRelease(String),
    /// The target's address or configuration is invalid.
    #[error("cannot use {target} for backups: {why}")]
    WrongTarget {
        /// The target address, omitted if it may contain a secret.
        target: String,
        /// A description of the problem.
        why: String,
    },
    /// The target contains no backups, or none for the requested cell.
    #[error("{0}")]
    NoBackups(String),
    /// The target did not respond, or rejected the request.
    #[error("the target {target} failed: {why}")]
    Target {
        /// The target address.
        target: String,
        /// The error from the target.
        why: String,
        /// Whether the error is transient, so that a retry may succeed.
        passing: bool,
    },
    /// A backup file is missing or corrupt.
    #[error("{file} is damaged: {why}")]
    Damaged {
        /// The file name within the target.
        file: String,
        /// A description of the problem.
        why: String,
    },
    /// No backup covers the requested point in time.
    #[error("{0}")]
    NoSuchMoment(String),
    /// The cell did not respond, or rejected the request.
    #[error(transparent)]
    Source(#[from] SourceError),
    /// The target previously contained backups of this cell, but no longer does. Nothing was
    /// written.
    #[error(
        "{0} previously contained backups of this cell, but is empty now; mount its disk or, if the \
         backups were deleted on purpose, start again with `skein backup create {0} --full`"
    )]
    Emptied(String),
    /// The target contains a backup that this cell did not write. Extending it would mix the
    /// histories of two cells.
    #[error(
        "this cell did not write the backup {0}: either this cell is running on a copied directory, a \
         copy of this cell is writing to the same target, or the target is outdated or damaged; use a \
         separate target for each cell, and check this one with `skein backup verify`"
    )]
    Foreign(String),
}

impl BackupError {
    pub(crate) fn damaged(file: &str, why: impl ToString) -> BackupError {
        BackupError::Damaged { file: file.to_owned(), why: why.to_string() }
    }
}
