//! Batching for the bulk load of a table: decides which rows share a request.
//!
//! Rows are batched by cohort, because a transaction spanning hundreds of cohorts is slower than a
//! few sequential requests. If the table is specified by name, its ID is unknown, so rows cannot be
//! mapped to cohorts. In that case, batches are kept small.

use crate::request::Key;
use skein_model::{TableId, row_hash};
use std::ops::Range;

/// Maximum number of rows per request. Enough to make the overhead of a request negligible.
const ROWS_MAX: u64 = 500;
/// Maximum size of the values in a request, in bytes. Well below the server's limit for a batch.
const BYTES_MAX: u64 = 4 << 20;
/// Maximum number of cohorts in one transaction.
const COHORTS_MAX: u64 = 16;

/// The table to fill, and how its rows are distributed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fill {
    table: Option<TableId>,
    /// Number of cohorts in the cell; 1 until known.
    pub(crate) cohorts: u64,
}

impl Fill {
    /// Takes a table ID or a table name.
    pub(crate) fn of(table: &str) -> Fill {
        Fill { table: table.parse().ok(), cohorts: 1 }
    }

    /// Maximum number of rows per request, for values of this size in bytes.
    pub(crate) fn batch_rows_max(&self, value_bytes: usize) -> u64 {
        let few = self.table.is_none() && COHORTS_MAX < self.cohorts;
        (BYTES_MAX / (value_bytes as u64).max(1)).clamp(1, if few { COHORTS_MAX } else { ROWS_MAX })
    }

    /// The number of rows that a client takes at a time, given `batch` rows per request. The rows
    /// are then grouped by cohort, so the number grows with the cohort count if the table ID is
    /// known.
    pub(crate) fn rows_max(&self, batch: u64) -> u64 {
        if self.table.is_some() { batch * self.cohorts.div_ceil(4) } else { batch }
    }

    /// Divides rows into requests of at most `batch` rows.
    pub(crate) fn batches(&self, keys: Range<u64>, batch: u64) -> Vec<Vec<u64>> {
        let mut cohorts = vec![Vec::new(); self.cohorts as usize];
        for key in keys {
            let hash = self.table.map_or(0, |table| row_hash(table, &Key::Spread(key).spell()));
            cohorts[hash as usize % self.cohorts as usize].push(key);
        }
        cohorts.iter().flat_map(|rows| rows.chunks(batch.max(1) as usize)).map(<[u64]>::to_vec).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_goes_into_one_request_with_rows_of_its_cohort() {
        let fill = Fill { cohorts: 256, ..Fill::of("0xBE7C") };
        let batch = fill.batch_rows_max(100);
        assert_eq!((batch, fill.rows_max(batch)), (500, 32_000));
        let batches = fill.batches(1000..33_000, batch);
        assert_eq!(batches.len(), 256);
        for rows in &batches {
            let cohort = |key: &u64| row_hash(TableId(0xBE7C), &Key::Spread(*key).spell()) % 256;
            assert!(rows.iter().all(|key| cohort(key) == cohort(&rows[0])));
        }
        let mut all = batches.concat();
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(1000..33_000));
    }

    #[test]
    fn large_values_and_tables_with_a_name_take_smaller_requests() {
        let fill = Fill::of("0x1");
        assert_eq!([100, 1 << 20, 16 << 20].map(|bytes| fill.batch_rows_max(bytes)), [500, 4, 1]);
        let named = Fill { cohorts: 256, ..Fill::of("fruit") };
        assert_eq!((named.batch_rows_max(100), named.rows_max(16)), (16, 16));
        assert_eq!(named.batches(0..40, 16).len(), 3);
    }
}
