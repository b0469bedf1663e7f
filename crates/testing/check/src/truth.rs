//! The ground truth for the checkers: every version of every row, as read from the cell at the end.

use super::{Row, Violation};
use bytes::Bytes;
use skein_model::{Slice, TableId, TxClock};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The versions of each row by timestamp; `None` is a tombstone.
#[derive(Debug, Clone, Default)]
pub struct Truth {
    rows: BTreeMap<Row, BTreeMap<TxClock, Option<Bytes>>>,
    /// Whether retention may have dropped tombstones, so that a deleted row looks like one that was
    /// never written.
    pub(super) forgets: bool,
}

impl Truth {
    /// Adds a version of a row. Two versions with the same timestamp are an error.
    pub fn add(&mut self, row: Row, time: TxClock, value: Option<Bytes>) -> Result<(), Violation> {
        match self.rows.entry(row.clone()).or_default().insert(time, value) {
            None => Ok(()),
            Some(_) => Err(Violation(format!("row {row:?} has two versions at {time}"))),
        }
    }

    /// All versions of all rows.
    pub fn versions(&self) -> impl Iterator<Item = (&Row, TxClock, Option<&Bytes>)> {
        self.rows.iter().flat_map(|(row, versions)| {
            versions.iter().map(move |(time, value)| (row, *time, value.as_ref()))
        })
    }

    /// All rows that were ever written.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.rows.keys()
    }

    /// The newest version of a row at or before a timestamp; timestamp 0 if there is none.
    pub fn at(&self, row: &Row, time: TxClock) -> (TxClock, Option<&Bytes>) {
        let newest = self.rows.get(row).and_then(|versions| versions.range(..=time).next_back());
        newest.map_or((TxClock::ZERO, None), |(time, value)| (*time, value.as_ref()))
    }

    /// The expected result of a scan at a timestamp: the slice's live rows, in key order.
    pub fn scan(
        &self,
        table: TableId,
        slice: Slice,
        time: TxClock,
    ) -> impl Iterator<Item = (&Bytes, TxClock, &Bytes)> {
        let first = Row { table, key: Bytes::new() };
        self.rows
            .range((Bound::Included(first), Bound::Unbounded))
            .take_while(move |(row, _)| row.table == table)
            .filter(move |(row, _)| slice.contains(table, &row.key))
            .filter_map(move |(row, versions)| {
                let (time, value) = versions.range(..=time).next_back()?;
                Some((&row.key, *time, value.as_ref()?))
            })
    }
}
