//! Errors from opening, reading or changing the catalog.

use crate::command::Refusal;
use crate::file::FileError;
use crate::known::TwoBootstraps;
use skein_cohort::RequestError;
use skein_model::HostId;
use skein_raft::GroupError;

/// An error reading or changing the catalog.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogError {
    /// The catalog rejected the command. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The catalog's leader was not reached in time. Nothing changed.
    #[error("the catalog's leader did not respond in time: {why}")]
    NotLed {
        /// The last error encountered.
        why: String,
    },
    /// The command timed out after it was sent. It may have taken effect, or may do so later. Read
    /// the affected item again to find out.
    #[error("it is unknown whether the catalog was changed: {why}")]
    Unknown {
        /// Why the wait ended.
        why: String,
    },
    /// The cell is not bootstrapped yet, and the host that should bootstrap it is unable to.
    /// Nothing changed.
    #[error("only {host}, the first host of cohort 0, can create the cell, but that host {why}")]
    NoFounder {
        /// The host responsible for the bootstrap.
        host: HostId,
        /// The reason.
        why: String,
    },
    /// This peer will not bootstrap a cell, because a cell with the same ID exists, or may exist,
    /// and this peer is not a member of it. Nothing changed.
    #[error("this peer will not create a cell, because a cell with the same ID may exist: {why}")]
    NotAdmitted {
        /// The evidence that the cell already exists.
        why: String,
    },
    /// Cohort leaders still need this host's directory. Nothing changed.
    #[error("host {host} cannot be forgotten now: {why}")]
    StillNeeded {
        /// The host.
        host: HostId,
        /// The reason, and what to do.
        why: String,
    },
    /// Another host is currently bootstrapping the cell. This peer made no changes; try again.
    #[error("host {host} is creating the cell; try again in a few seconds")]
    BeingFounded {
        /// The host that is bootstrapping the cell.
        host: HostId,
    },
    /// This peer has detected another cell with the same ID.
    #[error(transparent)]
    TwoBootstraps(#[from] TwoBootstraps),
    /// The catalog could not be saved to this peer's disk.
    #[error("cannot save the catalog: {detail}")]
    Disk {
        /// The file name and the operating system's error message.
        detail: String,
    },
}

impl From<FileError> for CatalogError {
    fn from(error: FileError) -> CatalogError {
        CatalogError::Disk { detail: error.to_string() }
    }
}

/// Why the catalog could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenCatalogError {
    /// One of the catalog's files could not be opened.
    #[error(transparent)]
    File(#[from] FileError),
    /// The catalog's Raft group could not be opened.
    #[error("open the catalog's replica")]
    Group(#[from] GroupError),
    /// The catalog's log and its file have different bootstrap IDs, which means that one of them
    /// was copied from elsewhere.
    #[error(transparent)]
    TwoBootstraps(#[from] TwoBootstraps),
}

/// Converts a catalog error into the error returned to the client.
impl From<CatalogError> for RequestError {
    fn from(error: CatalogError) -> RequestError {
        let detail = error.to_string();
        match error {
            CatalogError::Refused(Refusal::NotBootstrapped) => RequestError::NoAtlas,
            CatalogError::Disk { .. } => RequestError::DiskFailed { detail },
            _ => RequestError::Catalog { detail },
        }
    }
}
