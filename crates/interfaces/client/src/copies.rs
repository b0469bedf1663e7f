//! Write concern: writes that wait for acknowledgements from other cells in a replication group.

use crate::error::Error;
use crate::response::HttpResponse;
use std::collections::BTreeMap;
use std::time::Duration;

/// The cells that must commit a write before it is acknowledged. See [`Client::with_copies`].
///
/// [`Client::with_copies`]: crate::Client::with_copies
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Copies {
    /// More than half of the group's cells.
    Quorum,
    /// All of the group's cells.
    All,
    /// The given number of cells, including the cell that accepts the write.
    Count(usize),
    /// The named cells.
    Cells(Vec<String>),
}

impl Copies {
    /// The value of the `Copies` header.
    pub(crate) fn header(&self, within: Duration) -> Result<String, Error> {
        let is_name =
            |it: &String| !it.is_empty() && it.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let cells = match self {
            Copies::Quorum => "quorum".to_owned(),
            Copies::All => "all".to_owned(),
            Copies::Count(count) => count.to_string(),
            Copies::Cells(names) if names.iter().all(is_name) => names.join(", "),
            Copies::Cells(names) => {
                return Err(Error::Invalid {
                    what: "copies",
                    why: format!("{names:?} are not valid cell names"),
                });
            }
        };
        Ok(format!("{cells}; within={}ms", within.as_millis()))
    }
}

/// The replication status of a write in one cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyStatus {
    /// The cell has committed the write.
    Written,
    /// The cell has not confirmed the write yet. Contains the cell's replication lag, if known.
    Behind(Option<Duration>),
    /// The cell is not responding.
    Unreachable,
    /// The cell has been unresponsive for longer than the replication group's retention period.
    BeyondRetention,
    /// A failover excluded the write, so it has no effect in that cell.
    Divergent,
}

/// Reports which cells have acknowledged a write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopyReport {
    /// Whether the write requested acknowledgements from other cells and received them. The write
    /// has committed either way.
    pub reached: bool,
    /// The status of each cell in the group, keyed by name. Empty if the write did not request
    /// copies, or if its outcome is known only from `/tx-status`.
    pub cells: BTreeMap<String, CopyStatus>,
}

impl CopyReport {
    pub(crate) fn of(response: &HttpResponse) -> CopyReport {
        let Some(list) = response.header("copies") else { return CopyReport::default() };
        let status = |text: &str| match text {
            "written" => CopyStatus::Written,
            "unreachable" => CopyStatus::Unreachable,
            "lapsed" => CopyStatus::BeyondRetention,
            "stray" => CopyStatus::Divergent,
            _ => CopyStatus::Behind(text.strip_prefix("behind;lag=").and_then(millis)),
        };
        let entries = list.split(',').filter_map(|entry| entry.trim().split_once('='));
        let cells = entries.map(|(cell, text)| (cell.to_owned(), status(text))).collect();
        CopyReport { reached: response.status == 200, cells }
    }
}

/// Parses a millisecond duration such as `250ms`.
pub(crate) fn millis(text: &str) -> Option<Duration> {
    text.strip_suffix("ms")?.parse().ok().map(Duration::from_millis)
}
