//! The configuration document of a replication group, which names its cells and tables.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::schedule::TimeOfDay;
use skein_model::{CellId, KeyRange, Schema, TableId, Ttl};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The value of [`SharedTable::writer`] that lets every cell write.
pub const ALL_CELLS: &str = "all";
const CELLS_MAX: usize = 16;
/// The maximum number of ranges in a replication group.
pub const RANGES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
const KEEP_DEFAULT: Duration = Duration::from_secs(7 * 86_400);

/// A replication group's configuration, written by an administrator. The same document is applied
/// to every cell in the group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GeoDocument {
    /// The cells, by their names in the group.
    pub cells: BTreeMap<String, GeoMember>,
    /// The replicated tables or key ranges.
    pub tables: Vec<SharedTable>,
    /// How long history is retained for an unreachable cell, such as `7d`.
    pub keep: Option<String>,
    /// When the cells compare their rows, such as `daily 03:00`.
    pub check: Option<String>,
    /// The rate limit for each link, in bytes of row data per second.
    pub bytes_per_second: Option<std::num::NonZeroU64>,
}

/// A cell in a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GeoMember {
    /// The cell ID.
    pub cell: CellId,
    /// The data port URLs for some of the cell's peers.
    pub at: Vec<String>,
}

/// A replicated table or key range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedTable {
    /// The table's name.
    pub table: String,
    /// The start key of the range (inclusive).
    pub key: Option<String>,
    /// The end key of the range (exclusive).
    pub end: Option<String>,
    /// The cell that initially accepts writes, or [`ALL_CELLS`].
    pub writer: String,
}

/// A range from a group document, with the table name resolved to its ID in one cell.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Share {
    /// The table.
    pub table: TableId,
    /// The key range.
    pub keys: KeyRange,
    /// The table's name.
    pub name: String,
    /// The writer specified in the document. `None` if all cells accept writes.
    pub writer: Option<String>,
}

impl Share {
    /// Whether the two ranges overlap.
    pub fn overlaps(&self, other: &Share) -> bool {
        self.table == other.table && self.keys.overlaps(&other.keys)
    }
}

impl std::fmt::Display for Share {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.keys == KeyRange::ALL {
            true => f.write_str(&self.name),
            false => write!(f, "{} {}", self.name, self.keys),
        }
    }
}

/// Rejects a string that is not a valid group or cell name. These names appear in paths and
/// headers.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_word = name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match is_word && name.len() <= NAME_BYTES_MAX && ![ALL_CELLS, "quorum"].contains(&name) {
        true => Ok(()),
        false => Err(format!(
            "invalid name {name:?}: use up to {NAME_BYTES_MAX} letters, digits and underscores, \
             starting with a letter; \"all\" and \"quorum\" are reserved"
        )),
    }
}

impl GeoDocument {
    /// How long history is retained for an unreachable cell.
    pub fn kept_for(&self) -> Duration {
        self.keep.as_deref().and_then(parse_keep).unwrap_or(KEEP_DEFAULT)
    }

    /// The time of the daily check, if there is one.
    pub fn checked_at(&self) -> Result<Option<TimeOfDay>, String> {
        let parse = |text: &String| {
            let time = text.strip_prefix("daily ").and_then(|time| time.parse().ok());
            time.ok_or_else(|| {
                format!("\"check\" must be a time in UTC such as \"daily 03:00\", but got {text:?}")
            })
        };
        self.check.as_ref().map(parse).transpose()
    }

    /// The name of a cell in the group.
    pub fn name_of(&self, cell: CellId) -> Result<&str, String> {
        let found = self.cells.iter().find(|(_, member)| member.cell == cell);
        found
            .map(|(name, _)| &name[..])
            .ok_or_else(|| format!("the group document does not list the cell {cell}"))
    }

    /// Checks the document, and returns its ranges in ascending order.
    pub fn shares(&self, schema: &Schema) -> Result<Vec<Share>, String> {
        self.check_cells()?;
        self.checked_at()?;
        if let Some(keep) = self.keep.as_deref().filter(|keep| parse_keep(keep).is_none()) {
            return Err(format!("\"keep\" must be a duration such as \"7d\" or \"12h\", but got {keep:?}"));
        }
        if !(1..=RANGES_MAX).contains(&self.tables.len()) {
            return Err(format!(
                "a group must have 1 to {RANGES_MAX} tables or ranges, but has {}",
                self.tables.len()
            ));
        }
        let mut shares =
            self.tables.iter().map(|it| self.share(it, schema)).collect::<Result<Vec<_>, _>>()?;
        shares.sort();
        match shares.windows(2).find(|pair| pair[0].overlaps(&pair[1])) {
            Some(pair) => {
                Err(format!("{} and {} overlap; each row may belong to only one range", pair[0], pair[1]))
            }
            None => Ok(shares),
        }
    }

    fn check_cells(&self) -> Result<(), String> {
        if !(2..=CELLS_MAX).contains(&self.cells.len()) {
            return Err(format!("a group must have 2 to {CELLS_MAX} cells, but has {}", self.cells.len()));
        }
        let mut ids = BTreeSet::new();
        for (name, member) in &self.cells {
            check_name(name)?;
            if !ids.insert(member.cell) {
                return Err(format!("cell {} has two names; each cell needs its own ID", member.cell));
            }
            if member.at.is_empty() {
                return Err(format!(
                    "the \"at\" field of {name} is empty; list the URLs of that cell's data ports"
                ));
            }
        }
        Ok(())
    }

    fn share(&self, entry: &SharedTable, schema: &Schema) -> Result<Share, String> {
        let SharedTable { table: name, key, end, writer } = entry;
        let table =
            schema.table(name).ok_or_else(|| format!("this cell has no table {name}; create it first"))?;
        if table.is_managed {
            return Err(format!(
                "table {name} is maintained by the server, so it cannot be replicated to other cells"
            ));
        }
        if table.memory.is_some() {
            return Err(format!(
                "table {name} is kept in memory only, so it cannot be replicated to other cells"
            ));
        }
        if table.expire.is_some_and(|ttl| ttl.sliding) {
            return Err(format!("table {name} has a sliding TTL; {NO_IDLE}"));
        }
        if writer != ALL_CELLS && !self.cells.contains_key(writer) {
            return Err(format!(
                "invalid writer {writer:?} for {name}; specify one of the cells, or \"all\""
            ));
        }
        let bytes = |text: &String| Bytes::from(text.clone());
        let keys =
            KeyRange { start: key.as_ref().map(bytes).unwrap_or_default(), end: end.as_ref().map(bytes) };
        if !keys.contains(&keys.start) {
            return Err(format!("the range {name} {keys} is empty; \"end\" must sort after \"key\""));
        }
        let writer = Some(writer.clone()).filter(|writer| writer != ALL_CELLS);
        Ok(Share { table: table.id, keys, name: name.clone(), writer })
    }
}

/// The error message explaining why rows in a replication group cannot have a sliding TTL.
pub const NO_IDLE: &str = "groups require a fixed TTL, because a read would extend the TTL in only one cell";

fn parse_keep(text: &str) -> Option<Duration> {
    let ttl = Ttl::parse(text)?.filter(|it| !it.sliding)?;
    Some(Duration::from_secs(ttl.seconds.into()))
}

/// The part of the document on which two cells must agree before they replicate rows. Only the IDs
/// of the tables may differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// The IDs of the cells, by name.
    pub cells: BTreeMap<String, CellId>,
    /// The replicated key ranges.
    pub shares: Vec<Share>,
}

impl Layout {
    /// Describes how another cell's layout differs from this one.
    pub fn difference(&self, other: &Layout, cell: &str) -> String {
        let what = if self.cells == other.cells { "tables" } else { "cells" };
        format!("the group document in {cell} lists different {what}; apply the same document to all cells")
    }
}
