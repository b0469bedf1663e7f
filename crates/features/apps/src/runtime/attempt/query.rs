//! Index queries within a handler's transaction, merged with its buffered writes.

use super::{Attempt, Found, Stop, failed, rows_wanted, too_large};
use crate::rules::error::AppError;
use crate::rules::protocol::QueryRequest;
use bytes::Bytes;
use serde_json::value::RawValue;
use skein_cell::IndexQuery;
use skein_model::access::{Action, TableRef};
use skein_model::index::{Index, IndexKey};
use skein_model::limits::{BATCH_OPS_MAX, VALUE_BYTES_MAX};
use skein_model::{KeyRange, Order, TableId, TxClock, row_hash};
use skein_values::Values;
use std::collections::BTreeMap;

fn index_key(json: Option<&RawValue>) -> Result<Option<IndexKey>, Stop> {
    let invalid = || failed("`is`, `from` and `to` must be strings, numbers or booleans");
    json.map(|json| IndexKey::of(json.get()).ok_or_else(invalid)).transpose()
}

/// The range of index entries that a query covers.
fn entry_range(request: &QueryRequest, is: Option<&IndexKey>) -> Result<KeyRange, Stop> {
    match (is, index_key(request.from.as_deref())?, index_key(request.to.as_deref())?) {
        (Some(is), None, None) => Ok(is.keys()),
        (Some(_), ..) => Err(failed("`is` cannot be combined with `from` or `to`")),
        (_, Some(from), Some(to)) if from.type_name() != to.type_name() => {
            Err(failed("`from` and `to` must have the same type"))
        }
        (_, from, to) => {
            let KeyRange { start, end } = IndexKey::keys_between(from.as_ref(), to.as_ref());
            Ok(KeyRange { end: end.map(|end| end.max(start.clone())), start })
        }
    }
}

fn size(row: &Found) -> usize {
    row.value.as_ref().map_or(0, |value| value.bytes.len())
}

impl Attempt<'_> {
    pub(super) async fn query(&mut self, request: QueryRequest) -> Result<Bytes, Stop> {
        let table = self.scope.table(&request.table)?;
        self.scope.check(Action::Read { table: TableRef::Table(table), start: b"", end: None })?;
        self.scope.begin_read(table, || KeyRange::ALL)?;
        let (index, is) = (self.index(table, &request).await?, index_key(request.is.as_deref())?);
        let keys = entry_range(&request, is.as_ref())?;
        self.check_is_first()?;
        let order = if request.reverse { Order::Descending } else { Order::Ascending };
        let query = IndexQuery { table, index, keys, also: Vec::new(), order, at: self.scope.snapshot };

        let (mut entries, time) = self.stored_entries(&query, &request).await?;
        self.add_own_entries(&query, &mut entries)?;
        let mut rows: Vec<Found> = entries.into_values().collect();
        if request.reverse {
            rows.reverse();
        }
        rows.truncate(rows_wanted(request.limit));
        if BATCH_OPS_MAX < rows.len() {
            return Err(too_large("rows in the result of a query", BATCH_OPS_MAX));
        }

        // As long as the row that holds a unique value is unchanged, no other row can get that
        // value. Such a query is as safe as a read of the row.
        let unique_value = is.filter(|_| query.index.is_unique);
        let is_point_read = unique_value.is_some() && rows.iter().any(|row| row.time.is_some());
        if !is_point_read {
            self.draft.scans += 1;
            match unique_value {
                _ if request.phantoms.as_deref() == Some("allowed") => {}
                Some(value) => {
                    self.draft
                        .absent_values
                        .entry((table, query.index))
                        .or_default()
                        .entry(value)
                        .or_insert(time);
                }
                None => self.draft.has_strict_scan = true,
            }
        }
        self.count_scanned(rows.iter().map(size).sum())?;
        let known = self.draft.reads.len();
        let response = self.return_rows(table, &rows, request.limit)?;
        self.draft.scanned += if is_point_read { 0 } else { self.draft.reads.len() - known };
        Ok(response)
    }

    /// Returns whether the transaction writes every value that it did not find in a unique index.
    /// The index then rejects the commit if another row has gained the value. It does not notice
    /// this for rows that the transaction overwrites, so those rows join the read set.
    pub(super) async fn claim_absent_values(&mut self) -> Result<bool, Stop> {
        for ((table, index), absent) in std::mem::take(&mut self.draft.absent_values) {
            let mut unclaimed = absent.clone();
            let writes = Vec::from_iter(self.draft.writes_to(table).map(|(key, value)| (key.clone(), value)));
            for (key, value) in writes {
                index.index_keys(value.as_ref()).iter().flatten().for_each(|it| _ = unclaimed.remove(it));
                let read =
                    self.apps.read(table, key.clone(), self.scope.snapshot, self.scope.deadline).await?;
                let is_phantom = |value| absent.get(value).is_some_and(|queried| *queried < read.time);
                let stored = index.index_keys(read.value.as_ref()).unwrap_or_default();
                if stored.iter().any(is_phantom) {
                    return Err(Stop::Again);
                }
                self.saw(&(table, key), (read.time, read.value.is_some()))?;
            }
            if !unclaimed.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn index(&mut self, table: TableId, request: &QueryRequest) -> Result<Index, Stop> {
        let (apps, name) = (self.apps, &request.index);
        let find = || apps.state().schema.indexes(table).find(|it| it.0 == name).map(|it| it.1.clone());
        let found = apps.find_or_refresh(find, self.scope.deadline).await?;
        let table = &request.table;
        found.ok_or_else(|| {
            failed(format!(
                "table {table} has no index {name:?}; add it with `skein table set {table} --index`"
            ))
        })
    }

    /// Reads the matching rows that the transaction has not overwritten, keyed by index entry.
    /// Stops once there are enough rows, or too many bytes. Also returns the read timestamp.
    async fn stored_entries(
        &mut self,
        query: &IndexQuery,
        request: &QueryRequest,
    ) -> Result<(BTreeMap<Bytes, Found>, TxClock), Stop> {
        let values = Values::new(self.apps.0.cell.clone());
        let mut scan = values.query_index(query.clone(), self.scope.deadline).await?.map_err(|state| {
            let state = state.map_or_else(|| "is about to be built".to_owned(), |it| it.describe(false));
            AppError::IndexBuilding(format!("the index {} of table {} {state}", request.index, request.table))
        })?;
        let (mut entries, mut bytes, wanted) = (BTreeMap::new(), 0, rows_wanted(request.limit));
        while entries.len() < wanted && bytes <= VALUE_BYTES_MAX {
            let page = scan.next(wanted - entries.len(), 1 << 20).await?;
            if page.is_empty() {
                break;
            }
            for (entry, row) in page {
                let row = Found::from(row);
                if self.draft.writes.contains_key(&(query.table, row.key.clone())) {
                    self.draft.read_bytes += size(&row);
                } else {
                    bytes += size(&row);
                    entries.insert(entry, row);
                }
            }
            self.check_limits()?;
        }
        Ok((entries, scan.until()))
    }

    /// Adds the matching rows that the transaction has written.
    fn add_own_entries(
        &mut self,
        query: &IndexQuery,
        entries: &mut BTreeMap<Bytes, Found>,
    ) -> Result<(), Stop> {
        let mut bytes = 0;
        for (key, value) in self.draft.writes_to(query.table) {
            bytes += value.as_ref().map_or(0, |value| value.bytes.len());
            for index_key in query.index.index_keys(value.as_ref()).unwrap_or_default() {
                if query.keys.contains(&index_key.keys().start) {
                    let entry = query.index.key(&index_key, key, row_hash(query.table, key));
                    entries.insert(entry, Found { key: key.clone(), time: None, value: value.clone() });
                }
            }
            if 2 * BATCH_OPS_MAX + 1 < entries.len() {
                return Err(too_large("index entries of its own in the range of a query", BATCH_OPS_MAX));
            }
        }
        self.draft.read_bytes += bytes;
        Ok(())
    }
}
