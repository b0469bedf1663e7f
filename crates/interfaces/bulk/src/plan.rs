//! Hash partitioning of rows into batches. Partitioning is deterministic for a given file and
//! preserves the order of rows with the same key.
//!
//! A row's key hash determines its lane, and each lane sends its batches sequentially. Lanes run in
//! parallel, but rows with the same key are never reordered. A batch keeps every row for a key,
//! because an earlier row takes effect if the server rejects a later one.
//!
//! The same hash determines the row's cohort, and a single-cohort batch is much cheaper than a
//! multi-cohort batch. Each lane therefore fills a separate batch for each of its cohorts. If the
//! number of cohorts changes during the import, the batches remain correct but are more expensive.

use crate::seen::SeenKeys;
use crate::source::Row;
use skein_model::{TableId, TxId, row_hash};
use std::collections::HashMap;

/// The size limit for a lane's open batches, in bytes. It is well below the request size limit, so
/// that even servers with a small memory budget accept the batches. A row that exceeds the limit is
/// sent on its own.
const LANE_BYTES: usize = 1 << 20;
/// The maximum number of cohorts to partition by. Any more would make the batches too small.
const COHORTS_MAX: u32 = 256;
/// The approximate per-operation overhead in bytes, excluding the key and value.
const ROW_BYTES: usize = 64;

/// The parameters for partitioning rows into batches. A resumed run reuses the original parameters,
/// even if the cell has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Deal {
    /// The table ID used for hashing. Irrelevant if there is only one cohort.
    pub table: TableId,
    /// Number of cohorts at the start of the import; a power of two.
    pub cohorts: u32,
    /// Number of lanes; at least one.
    pub lanes: u16,
    /// Maximum number of rows per batch; at least one.
    pub batch: u32,
}

/// Rows that are written in one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The lane that sends the batch.
    pub lane: usize,
    /// The batch's 0-based sequence number within its lane.
    pub number: u64,
    /// The rows, in file order.
    pub rows: Vec<Row>,
    /// Indices of the rows whose key may also occur earlier, in this batch or in another.
    pub repeated: Vec<usize>,
}

impl Batch {
    /// Returns the last row for each key, because a transaction can write a key only once.
    pub fn last_rows(&self) -> Vec<&Row> {
        let last: HashMap<_, _> = self.repeated.iter().map(|at| (&self.rows[*at].key, *at)).collect();
        let is_last = |(at, row): &(usize, &Row)| last.get(&row.key).is_none_or(|last| last == at);
        self.rows.iter().enumerate().filter(is_last).map(|(_, row)| row).collect()
    }
}

/// Partitions rows into batches.
#[derive(Debug)]
pub struct Planner {
    table: TableId,
    cohorts: usize,
    /// Number of closed batches per lane.
    closed: Vec<u64>,
    /// The open batches. The length is a common multiple of the lane and cohort counts, so that
    /// each batch maps to exactly one cohort and one lane.
    open: Vec<Open>,
    rows_max: usize,
    bytes_max: usize,
    seen: SeenKeys,
}

#[derive(Debug, Default)]
struct Open {
    bytes: usize,
    rows: Vec<Row>,
    repeated: Vec<usize>,
}

fn size(row: &Row) -> usize {
    row.key.len() + row.value.bytes.len() + ROW_BYTES
}

impl Planner {
    /// Creates a planner with no open batches.
    pub fn new(deal: Deal, seen: SeenKeys) -> Planner {
        let lanes = usize::from(deal.lanes.max(1));
        let cohorts = deal.cohorts.clamp(1, COHORTS_MAX) as usize;
        // The least common multiple. This formula is valid because the number of cohorts is a power
        // of two.
        let open = lanes * (cohorts >> lanes.trailing_zeros().min(cohorts.trailing_zeros()));
        Planner {
            table: deal.table,
            cohorts,
            closed: vec![0; lanes],
            open: (0..open).map(|_| Open::default()).collect(),
            rows_max: deal.batch.max(1) as usize,
            bytes_max: LANE_BYTES * lanes / open,
            seen,
        }
    }

    /// The position of the open batch for a key. The rows of a partition share a hash, but should
    /// still use all of their cohort's lanes, because an export lists them together.
    fn position(&self, key: &[u8]) -> usize {
        let hash = row_hash(self.table, key) as usize;
        let spread = if self.table.separator().is_some() { row_hash(TableId(0), key) as usize } else { hash };
        (spread - spread % self.cohorts + hash % self.cohorts) % self.open.len()
    }

    /// Adds a row. If the row does not fit in its open batch, closes and returns that batch.
    pub fn push(&mut self, row: Row) -> Option<Batch> {
        let at = self.position(&row.key);
        let bytes = size(&row);
        let open = &mut self.open[at];
        let full =
            self.rows_max <= open.rows.len() || !open.rows.is_empty() && self.bytes_max < open.bytes + bytes;
        let closed = if full { self.close(at) } else { None };
        let open = &mut self.open[at];
        if self.seen.add(&row.key) {
            open.repeated.push(open.rows.len());
        }
        open.bytes += bytes;
        open.rows.push(row);
        closed
    }

    /// Adds a row that cannot share a batch. Closes the open batch that would have taken it, and
    /// returns that batch, if any, and then the row's own.
    pub fn push_alone(&mut self, row: Row) -> (Option<Batch>, Batch) {
        let at = self.position(&row.key);
        let earlier = self.close(at);
        self.push(row);
        (earlier, self.close(at).expect("the batch has a row"))
    }

    /// Returns the batches that are still open at the end of the file.
    pub fn finish(mut self) -> Vec<Batch> {
        (0..self.open.len()).filter_map(|at| self.close(at)).collect()
    }

    fn close(&mut self, at: usize) -> Option<Batch> {
        let Open { rows, repeated, .. } = std::mem::take(&mut self.open[at]);
        if rows.is_empty() {
            return None;
        }
        let lane = at % self.closed.len();
        let number = self.closed[lane];
        self.closed[lane] += 1;
        Some(Batch { lane, number, rows, repeated })
    }
}

/// A random ID from which all of an import's transaction IDs are derived. A resumed run reuses it.
///
/// The ID is not derived from the file, because a deliberate second import of the same file must
/// write the rows again. If it reused the transaction IDs, the server would treat its writes as
/// retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RunId(pub u128);

impl RunId {
    /// Returns the transaction ID for a batch, or for one of its rows sent individually. The ID is
    /// deterministic, so a batch that is sent twice is applied once. `aborted` is the number of
    /// times that the batch has been aborted. The first row's cohort is the anchor, which saves a
    /// round trip if all rows are in that cohort.
    pub fn transaction(self, deal: Deal, batch: &Batch, alone: Option<usize>, aborted: u8) -> TxId {
        let mut bytes = [0u8; 32];
        bytes[..16].copy_from_slice(&self.0.to_be_bytes());
        // The lane and batch numbers fit in one `u64`, because there are at most 256 lanes and far
        // fewer than 2^56 batches.
        bytes[16..24].copy_from_slice(&(batch.number << 8 | batch.lane as u64).to_be_bytes());
        // A batch has at most 10,000 rows, so the row number fits in three bytes. Zero denotes the
        // whole batch.
        bytes[24..27].copy_from_slice(&alone.map_or(0, |row| row as u32 + 1).to_be_bytes()[1..]);
        bytes[27] = aborted;
        let first = &batch.rows[alone.unwrap_or(0)];
        TxId::from_be_bytes(&bytes).with_anchor(row_hash(deal.table, &first.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use skein_model::{ContentType, Value};
    use std::collections::{HashMap, HashSet};

    fn row(key: &str, value: usize) -> Row {
        let value = Value { content_type: ContentType::Json, bytes: value.to_string().into() };
        Row { line: 1, key: key.to_owned().into(), value, ttl: None, part: None }
    }

    fn deal(lanes: u16, cohorts: u32, batch: u32) -> Deal {
        Deal { table: TableId(7), cohorts, lanes, batch }
    }

    fn plan(deal: Deal, keys: &[String]) -> Vec<Batch> {
        let mut planner = Planner::new(deal, SeenKeys::new(1));
        let closed = Vec::from_iter(keys.iter().enumerate().filter_map(|(i, key)| planner.push(row(key, i))));
        [closed, planner.finish()].concat()
    }

    #[test]
    fn a_partition_stays_in_its_cohort_and_uses_several_lanes() {
        let deal = Deal { table: TableId::partitioned(b'/', 0).unwrap(), ..deal(8, 2, 500) };
        let batches = plan(deal, &Vec::from_iter((0..400).map(|n| format!("{}/{n}", n % 5))));
        for batch in &batches {
            let home = RunId(1).transaction(deal, batch, None, 0).anchor() % 2;
            assert!(batch.rows.iter().all(|row| row_hash(deal.table, &row.key) % 2 == home));
        }
        assert_eq!(
            batches.iter().filter(|it| it.rows.iter().any(|row| row.key.starts_with(b"0/"))).count(),
            4
        );
    }

    proptest! {
        #[test]
        fn the_last_row_of_each_key_goes_in_last_with_others_of_its_cohort_and_repeated_keys_are_known(
            keys in prop::collection::vec("[a-e]{1,2}", 0..120), lanes in 1u16..7, rows_max in 1u32..9, cohorts in 0u32..5,
        ) {
            let deal = deal(lanes, 1 << cohorts, rows_max);
            let mut batches = plan(deal, &keys);
            prop_assert_eq!(&batches, &plan(deal, &keys));
            batches.sort_by_key(|b| (b.lane, b.number));
            let mut by_key: HashMap<Bytes, (usize, Vec<usize>)> = HashMap::new();
            let mut next = HashMap::new();
            for batch in &batches {
                let number = next.entry(batch.lane).or_insert(0);
                prop_assert_eq!(batch.number, *number);
                *number += 1;
                prop_assert!((1..=rows_max as usize).contains(&batch.rows.len()));
                let distinct: HashSet<_> = batch.rows.iter().map(|row| &row.key).collect();
                prop_assert_eq!(distinct.len(), batch.last_rows().len());
                for last in batch.last_rows() {
                    prop_assert_eq!(Some(last), batch.rows.iter().rfind(|row| row.key == last.key));
                }
                let cohort = |hash: u32| hash % deal.cohorts;
                let home = cohort(RunId(1).transaction(deal, batch, None, 0).anchor());
                for (at, row) in batch.rows.iter().enumerate() {
                    prop_assert_eq!(cohort(row_hash(deal.table, &row.key)), home);
                    let (lane, values) = by_key.entry(row.key.clone()).or_insert((batch.lane, Vec::new()));
                    prop_assert_eq!(*lane, batch.lane);
                    prop_assert!(values.is_empty() || batch.repeated.contains(&at));
                    values.push(std::str::from_utf8(&row.value.bytes).unwrap().parse::<usize>().unwrap());
                }
            }
            let sent: usize = by_key.values().map(|(_, values)| values.len()).sum();
            prop_assert_eq!(sent, keys.len());
            for (key, (_, values)) in &by_key {
                prop_assert!(values.is_sorted());
                prop_assert_eq!(values.last().copied(), (0..keys.len()).rfind(|i| keys[*i] == *key));
            }
        }
    }

    #[test]
    fn all_senders_have_work_whatever_their_number() {
        for (lanes, cohorts) in [(1, 1), (3, 1), (6, 4), (8, 2), (2, 16), (5, 16), (256, 256), (255, 1 << 16)]
        {
            let planner = Planner::new(deal(lanes, cohorts, 500), SeenKeys::new(1));
            assert_eq!(planner.open.len() % usize::from(lanes), 0);
            assert_eq!(planner.open.len() % cohorts.min(COHORTS_MAX) as usize, 0);
            assert!(planner.open.len() * planner.bytes_max <= usize::from(lanes) * LANE_BYTES);
        }
    }

    #[test]
    fn a_batch_closes_before_it_grows_past_its_bytes_and_a_large_row_travels_alone() {
        let big = |key: &str| {
            let value =
                Value { content_type: ContentType::Json, bytes: vec![b' '; LANE_BYTES * 3 / 4].into() };
            Row { value, ..row(key, 1) }
        };
        let rows = |closed: Option<Batch>| closed.unwrap().rows.len();
        let mut planner = Planner::new(deal(1, 1, 100), SeenKeys::new(1));
        assert_eq!(planner.push(big("a")), None);
        assert_eq!(rows(planner.push(big("b"))), 1);
        assert_eq!(planner.push(row("c", 1)), None);
        assert_eq!(rows(planner.push(big("c"))), 2, "the new row has no room beside the other");
        let last = planner.finish();
        assert_eq!((last[0].rows.len(), &last[0].repeated), (1, &vec![0]));
    }

    #[test]
    fn transaction_ids_differ_between_batches_and_runs_and_repeat_for_the_same_batch() {
        let deal = deal(2, 1, 500);
        let rows = || vec![row("a", 1), row("b", 2)];
        let batch = |lane, number| Batch { lane, number, rows: rows(), repeated: Vec::new() };
        let (a, b) = (RunId(1 << 100), RunId(1 << 101));
        let ids = [
            a.transaction(deal, &batch(0, 0), None, 0),
            a.transaction(deal, &batch(0, 1), None, 0),
            a.transaction(deal, &batch(1, 0), None, 0),
            a.transaction(deal, &batch(0, 0), Some(0), 0),
            a.transaction(deal, &batch(0, 0), Some(1), 0),
            a.transaction(deal, &batch(0, 0), None, 1),
            b.transaction(deal, &batch(0, 0), None, 0),
        ];
        assert_eq!(ids.iter().collect::<HashSet<_>>().len(), ids.len());
        assert_eq!(ids[1], a.transaction(deal, &batch(0, 1), None, 0));
    }
}
