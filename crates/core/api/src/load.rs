//! Per-row and per-cohort load estimates reported by peers.

use serde::{Deserialize, Serialize};
use skein_model::TableId;
use std::collections::{BTreeMap, HashMap};

/// The maximum number of rows reported per cohort.
pub const ROWS_PER_COHORT: usize = 64;

/// Identifies a row by its table and its possibly truncated key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SeenRow {
    /// The table.
    pub table: TableId,
    /// The key, or its prefix if it was truncated.
    pub key: Vec<u8>,
    /// The hash of the row, if the key was truncated.
    pub clipped: Option<u32>,
}

impl SeenRow {
    const KEY_BYTES_MAX: usize = 256;

    /// Creates a row identifier, truncating the key to 256 bytes.
    pub fn new(table: TableId, key: &[u8]) -> SeenRow {
        let clipped = (Self::KEY_BYTES_MAX < key.len()).then(|| skein_model::row_hash(table, key));
        SeenRow { table, key: key[..key.len().min(Self::KEY_BYTES_MAX)].to_vec(), clipped }
    }
}

/// Rows read and written per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RowRates {
    /// Reads per second.
    pub reads: f64,
    /// Writes per second.
    pub writes: f64,
}

impl RowRates {
    /// Reads and writes per second.
    pub fn total(self) -> f64 {
        self.reads + self.writes
    }

    /// Adds `other` to these rates.
    pub fn add(&mut self, other: RowRates) {
        self.reads += other.reads;
        self.writes += other.writes;
    }

    /// Converts totals to per-second rates by dividing them by `seconds`.
    pub fn over(self, seconds: f64) -> RowRates {
        RowRates { reads: self.reads / seconds, writes: self.writes / seconds }
    }
}

/// The load measured over one time window.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// The read and write rates of each cohort, keyed by its position in the atlas.
    pub cohorts: BTreeMap<usize, RowRates>,
    /// Per-row rates, hottest first. Each entry starts with the atlas position of the row's cohort.
    pub rows: Vec<(usize, SeenRow, RowRates)>,
}

impl Load {
    /// Adds the load of another peer.
    pub fn merge(&mut self, other: Load) {
        for (cohort, rates) in other.cohorts {
            self.cohorts.entry(cohort).or_default().add(rates);
        }
        let mut rows: HashMap<SeenRow, (usize, RowRates)> = HashMap::new();
        for (cohort, row, rates) in self.rows.drain(..).chain(other.rows) {
            rows.entry(row).or_insert((cohort, RowRates::default())).1.add(rates);
        }
        self.rows = hottest(rows.into_iter().map(|(row, (cohort, rates))| (cohort, row, rates)).collect());
    }
}

/// The hottest [`ROWS_PER_COHORT`] rows of each cohort, hottest first.
pub fn hottest(mut rows: Vec<(usize, SeenRow, RowRates)>) -> Vec<(usize, SeenRow, RowRates)> {
    rows.sort_unstable_by(|a, b| b.2.total().total_cmp(&a.2.total()).then_with(|| a.1.cmp(&b.1)));
    let mut taken: HashMap<usize, usize> = HashMap::new();
    rows.retain(|(cohort, ..)| {
        *taken.entry(*cohort).and_modify(|it| *it += 1).or_insert(1) <= ROWS_PER_COHORT
    });
    rows
}
