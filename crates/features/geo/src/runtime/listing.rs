//! Lists the conflicts and divergent writes of all cells in a replication group, and reapplies or
//! drops divergent writes.

use super::full_sync::DIVERGENT_WRITES_KEPT;
use super::source::CHUNK_BYTES;
use super::{Geo, GeoError};
use crate::rules::compare::{CheckQuestion, CheckResponse};
use crate::rules::findings::{escape, named_row, row_name, unescape};
use crate::rules::full_sync::DivergentWriteRecord;
use crate::rules::intervals::BYTES_MAX;
use crate::rules::listings::{
    DivergentWriteEntry, ListPage, listed_conflict, listed_divergent_write, open_divergent_writes,
};
use crate::rules::messages::{LinkResponse, Question};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use skein_api::geo::listings::{
    DecidedDivergentWrite, DivergentWriteDecision, GeoListing, ListedConflict, ListedDivergentWrite,
};
use skein_catalog::geo::group::GeoGroup;
use skein_cell::codec::to_value;
use skein_cell::{ScanRequest, codec, step_deadline};
use skein_cohort::RequestError;
use skein_model::system_tables::{CONFLICTS, DIVERGENT_WRITES};
use skein_model::{Conflict, KeyRange, Refusal, RowOp, TableId, Ttl, TxClock, WriteOp};
use skein_values::LargeRow;
use std::collections::BTreeMap;

/// How many rows of a system table one cell examines for a page.
const PAGE_ROWS: usize = 1_000;
/// How many tables' divergent writes are requested concurrently.
const TABLES_AT_ONCE: usize = 8;
/// The TTL of a resolution note. It is longer than the TTL of the divergent write, because another
/// cell may record that write much later.
const NOTES_KEPT: Ttl = Ttl::fixed(2 * DIVERGENT_WRITES_KEPT.seconds);

/// The cells that did not respond, with the reasons.
type SilentCells = BTreeMap<String, String>;

impl Geo {
    /// A page of the conflicts in all cells, oldest first.
    pub fn group_conflicts<'a>(
        &'a self,
        name: &'a str,
        from: Option<&'a str>,
    ) -> BoxFuture<'a, Result<GeoListing<ListedConflict>, GeoError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let (group, from) = (self.group(name)?, unescape(from.unwrap_or_default()));
            let own = self.own_conflicts(&group, &from).await?;
            let page = |answer| if let CheckResponse::Conflicts(page) = answer { Some(page) } else { None };
            let (mut pages, missing) = self.ask_others(&group, CheckQuestion::Conflicts(from), page).await;
            pages.push(own);
            let ListPage { entries, next } = ListPage::join(pages);
            let entries = entries.iter().map(|(_, conflict)| listed_conflict(&group, conflict)).collect();
            Ok(GeoListing { entries, next: next.as_deref().map(escape), missing })
        })
    }

    /// A page of the unresolved divergent writes in all cells. A row's writes are never split
    /// across pages.
    pub fn group_divergent_writes<'a>(
        &'a self,
        name: &'a str,
        from: Option<&'a str>,
    ) -> BoxFuture<'a, Result<GeoListing<ListedDivergentWrite>, GeoError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let (group, keys) =
                (self.group(name)?, KeyRange { start: unescape(from.unwrap_or_default()), end: None });
            let (ListPage { entries, next }, missing) = self.all_divergent_writes(&group, keys, true).await?;
            let entries = open_divergent_writes(entries)
                .iter()
                .flatten()
                .map(|entry| listed_divergent_write(&group, entry))
                .collect();
            Ok(GeoListing { entries, next: next.as_deref().map(escape), missing })
        })
    }

    /// Reapplies or drops a page of unresolved divergent writes. Reapplying commits each row's
    /// latest divergent write as an ordinary write. The resolution note is committed in the same
    /// transaction, so each write is reapplied only once.
    pub fn decide_divergent_writes<'a>(
        &'a self,
        name: &'a str,
        decision: DivergentWriteDecision,
    ) -> BoxFuture<'a, Result<GeoListing<DecidedDivergentWrite>, GeoError>> {
        Box::pin(async move {
            // Refresh the catalog to learn whether this cell is the current writer. If so, it has
            // all resolution notes from previous writers.
            self.refresh(step_deadline()).await?;
            let group = self.group(name)?;
            let only = decision.row.as_ref().map(|row| {
                let (position, key) = named_row(&group, row).ok_or_else(|| {
                    GeoError::Refused(format!(
                        "group {name} has no row {row}; specify the row as TABLE/KEY, as shown in the list"
                    ))
                })?;
                Ok::<_, GeoError>((group.ranges[position].share.table, key))
            });
            let only = only.transpose()?;
            let keys = match &only {
                Some((table, key)) => KeyRange::of_prefix(&DivergentWriteRecord::row_prefix(*table, key)),
                None => KeyRange { start: unescape(decision.from.as_deref().unwrap_or_default()), end: None },
            };
            let (ListPage { entries, next }, missing) =
                self.all_divergent_writes(&group, keys, decision.take).await?;
            if let Some((cell, why)) = missing.first_key_value().filter(|_| decision.take) {
                return Err(GeoError::Refused(format!(
                    "{cell} is not responding ({why}), and may have newer divergent writes or may \
                     already have applied these writes; wait for that cell, or remove it from the group"
                )));
            }
            let (mut decided, mut pending, mut bytes) = (Vec::new(), Vec::new(), 0);
            for DivergentWriteEntry { record, value, .. } in
                open_divergent_writes(entries).into_iter().filter_map(|mut row| row.pop())
            {
                if only.as_ref().is_some_and(|(_, key)| *key != record.key) {
                    continue;
                }
                let refused = self.refusal_to_take(&group, &record).filter(|_| decision.take);
                if refused.is_none() {
                    let key = [&record.row_key(name)[..], &[DivergentWriteRecord::NOTE]].concat();
                    let note = RowOp::new(DIVERGENT_WRITES, key.into(), WriteOp::Create(to_value(&record)));
                    pending.push((decided.len(), RowOp { ttl: Some(NOTES_KEPT), ..note }));
                    bytes += 2 * record.key.len() + value.as_ref().map_or(0, |value| value.bytes.len());
                    let ttl = record.ttl.filter(|_| value.is_some());
                    let write = RowOp::new(
                        record.table,
                        record.key.clone(),
                        value.map_or(WriteOp::Delete, WriteOp::Update),
                    );
                    pending.extend(decision.take.then_some((decided.len(), RowOp { ttl, ..write })));
                }
                decided.push(DecidedDivergentWrite {
                    row: row_name(&group, record.table, &record.key),
                    refused,
                });
                if BYTES_MAX <= bytes || 2 * PAGE_ROWS <= pending.len() {
                    bytes = 0;
                    self.commit_divergent_writes(&group, std::mem::take(&mut pending), &mut decided).await?;
                }
            }
            self.commit_divergent_writes(&group, pending, &mut decided).await?;
            Ok(GeoListing { entries: decided, next: next.as_deref().map(escape), missing })
        })
    }

    /// Commits the values of divergent writes as new writes. The chunks of a large value are
    /// available from any cell that replaced the value.
    ///
    /// Each operation is paired with its row's position in `decided`. If an index rejects a row,
    /// the row is marked in `decided` and skipped.
    async fn commit_divergent_writes(
        &self,
        group: &GeoGroup,
        mut pending: Vec<(usize, RowOp)>,
        decided: &mut [DecidedDivergentWrite],
    ) -> Result<(), GeoError> {
        let fetch = |row: LargeRow, upload, number| -> BoxFuture<'_, Result<Bytes, GeoError>> {
            Box::pin(async move {
                let mut chunk = self.values.stored_chunk(&row, upload, number).await.map_err(GeoError::from);
                for other in group.others() {
                    if chunk.is_err() {
                        chunk = self.fetch_chunk(group, other, &row, upload, number).await;
                    }
                }
                chunk
            })
        };
        while !pending.is_empty() {
            let mut ops = pending.iter().map(|(_, op)| op.clone()).collect();
            self.values.gather_chunks(&mut ops, &fetch).await?;
            match self.try_commit(ops).await? {
                Ok(_) => break,
                Err(Refusal::Change { op, why }) if let Some(&(row, _)) = pending.get(op as usize) => {
                    decided[row].refused = Some(why.to_string());
                    pending.retain(|(other, _)| *other != row);
                }
                Err(_) => return Err(GeoError::Changed),
            }
        }
        Ok(())
    }

    fn refusal_to_take(&self, group: &GeoGroup, record: &DivergentWriteRecord) -> Option<String> {
        let Some(range) = group.position(record.table, &record.key).map(|at| &group.ranges[at]) else {
            return Some("it is not in the group".to_owned());
        };
        match range.writer() {
            Some(writer) if writer != group.me => {
                Some(format!("{writer} is the row's writer; run this command in that cell"))
            }
            _ if range.is_opening(&group.me) => Some("the writer is changing; try again".to_owned()),
            _ if self.schema().is_read_only(record.table) => Some("the row's table is read-only".to_owned()),
            _ => None,
        }
    }

    /// Counts the conflicts since a timestamp and the unresolved divergent writes, in all cells
    /// that respond.
    pub(super) async fn count_listed(
        &self,
        group: &GeoGroup,
        since: TxClock,
    ) -> Result<(u64, u64), GeoError> {
        let (mut conflicts, mut divergent_writes) = (0, 0);
        if group.ranges.iter().any(|range| range.epochs.is_none()) {
            let count =
                |answer| if let CheckResponse::ConflictsSince(count) = answer { Some(count) } else { None };
            let (counts, _) = self.ask_others(group, CheckQuestion::ConflictsSince(since), count).await;
            conflicts =
                counts.into_iter().fold(self.count_conflicts(group, since).await?, u64::saturating_add);
        }
        // Without a failover, only a cell that has joined as a replica can have set rows aside.
        let may_exist = group.ranges.iter().any(|range| !range.divergent_spans().is_empty())
            || !self.own_divergent_writes(group, &KeyRange::ALL, false).await?.entries.is_empty();
        let mut from = may_exist.then(Bytes::new);
        while let Some(start) = from {
            let (page, _) =
                self.all_divergent_writes(group, KeyRange { start: start.clone(), end: None }, false).await?;
            divergent_writes +=
                open_divergent_writes(page.entries).iter().map(|row| row.len() as u64).sum::<u64>();
            from = page.next.filter(|next| start < *next);
        }
        Ok((conflicts, divergent_writes))
    }

    async fn ask_others<T>(
        &self,
        group: &GeoGroup,
        question: CheckQuestion,
        content: fn(CheckResponse) -> Option<T>,
    ) -> (Vec<T>, SilentCells) {
        self.ask_each(group, group.others().collect(), question, content).await
    }

    async fn ask_each<T>(
        &self,
        group: &GeoGroup,
        others: Vec<&String>,
        question: CheckQuestion,
        content: fn(CheckResponse) -> Option<T>,
    ) -> (Vec<T>, SilentCells) {
        let replies = join_all(others.iter().map(|cell| self.ask_other(group, cell, &question))).await;
        let (mut answers, mut missing) = (Vec::new(), SilentCells::new());
        for (cell, reply) in others.into_iter().zip(replies) {
            match reply.and_then(|answer| content(answer).ok_or_else(|| GeoError::wrong_response(cell))) {
                Ok(answer) => answers.push(answer),
                Err(GeoError::Link { why, .. }) => drop(missing.insert(cell.clone(), why)),
                Err(error) => drop(missing.insert(cell.clone(), error.to_string())),
            }
        }
        (answers, missing)
    }

    async fn ask_other(
        &self,
        group: &GeoGroup,
        cell: &str,
        question: &CheckQuestion,
    ) -> Result<CheckResponse, GeoError> {
        let question = || Question::Check(question.clone());
        let reply = match self.ask_cell(group, cell, question(), 0, step_deadline()).await {
            Err(GeoError::Changed) => {
                self.ask_cell(&*self.group(&group.name)?, cell, question(), 0, step_deadline()).await
            }
            reply => reply,
        };
        match reply?.answer {
            LinkResponse::Check(answer) => Ok(answer),
            _ => Err(GeoError::wrong_response(cell)),
        }
    }

    /// Returns a page of the group's conflicts that were resolved in favour of this cell's writes.
    pub(super) async fn own_conflicts(
        &self,
        group: &GeoGroup,
        from: &Bytes,
    ) -> Result<ListPage<Conflict>, RequestError> {
        let request = ScanRequest { keys_only: false, ..ScanRequest::keys(CONFLICTS, from.clone(), None) };
        let (mut scan, mut entries, mut examined) =
            (self.scan(request, step_deadline()).await?, Vec::new(), 0);
        while let chunk = scan.next(PAGE_ROWS + 1, CHUNK_BYTES).await?
            && !chunk.is_empty()
        {
            for row in chunk {
                if examined == PAGE_ROWS {
                    return Ok(ListPage { entries, next: Some(row.key) });
                }
                examined += 1;
                let conflict = row.value.and_then(|value| Conflict::decode(&row.key, value.bytes));
                let Some(mut conflict) = conflict.filter(|it| group.position(it.table, &it.key).is_some())
                else {
                    continue;
                };
                conflict.winner = self.home().origin(Some(conflict.winner), conflict.winner.time);
                entries.push((row.key, conflict));
            }
        }
        Ok(ListPage { entries, next: None })
    }

    /// Counts the conflicts that this cell's writes have won since a timestamp.
    pub(super) async fn count_conflicts(
        &self,
        group: &GeoGroup,
        since: TxClock,
    ) -> Result<u64, RequestError> {
        let from = Bytes::copy_from_slice(&since.0.to_be_bytes());
        let request = ScanRequest { keys_only: false, ..ScanRequest::keys(CONFLICTS, from, None) };
        let (mut scan, mut count) = (self.scan(request, step_deadline()).await?, 0);
        while let chunk = scan.next(usize::MAX, CHUNK_BYTES).await?
            && !chunk.is_empty()
        {
            let conflicts = chunk.into_iter().filter_map(|row| Conflict::decode(&row.key, row.value?.bytes));
            count += conflicts.filter(|it| group.position(it.table, &it.key).is_some()).count() as u64;
        }
        Ok(count)
    }

    async fn all_divergent_writes(
        &self,
        group: &GeoGroup,
        keys: KeyRange,
        with_values: bool,
    ) -> Result<(ListPage<DivergentWriteEntry>, SilentCells), GeoError> {
        let own = self.own_divergent_writes(group, &keys, with_values).await?;
        let page = |answer| if let CheckResponse::DivergentWrites(page) = answer { Some(page) } else { None };
        // Ask for each table separately, because other cells may sort the tables differently.
        let of_table = |table: TableId| KeyRange::of_prefix(&table.0.to_be_bytes()).intersection(&keys);
        let parts = Vec::from_iter(group.tables().into_iter().filter_map(of_table));
        let (mut pages, mut missing) = (Vec::new(), SilentCells::new());
        for parts in parts.chunks(TABLES_AT_ONCE) {
            let entries: usize =
                pages.iter().map(|it: &ListPage<DivergentWriteEntry>| it.entries.len()).sum();
            if PAGE_ROWS <= entries {
                pages.push(ListPage { entries: Vec::new(), next: Some(parts[0].start.clone()) });
                break;
            }
            let others = Vec::from_iter(group.others().filter(|cell| !missing.contains_key(*cell)));
            let ask = |keys: &KeyRange| {
                let question = CheckQuestion::DivergentWrites { keys: keys.clone(), with_values };
                self.ask_each(group, others.clone(), question, page)
            };
            for (found, silent) in join_all(Vec::from_iter(parts.iter().map(ask))).await {
                pages.extend(found);
                missing.extend(silent);
            }
        }
        pages.push(own);
        Ok((ListPage::join(pages), missing))
    }

    /// Returns a page of this cell's divergent writes and resolution notes. Keys omit the group
    /// name.
    pub(super) async fn own_divergent_writes(
        &self,
        group: &GeoGroup,
        keys: &KeyRange,
        with_values: bool,
    ) -> Result<ListPage<DivergentWriteEntry>, RequestError> {
        let key =
            |separator: u8, rest: &[u8]| Bytes::from([group.name.as_bytes(), &[separator], rest].concat());
        let end = keys.end.as_ref().map_or_else(|| key(1, &[]), |end| key(0, end));
        let request = ScanRequest {
            keys_only: false,
            ..ScanRequest::keys(DIVERGENT_WRITES, key(0, &keys.start), Some(end))
        };
        let mut scan = self.scan(request, step_deadline()).await?;
        let mut page = ListPage::<DivergentWriteEntry> { entries: Vec::new(), next: None };
        let (mut examined, mut bytes, mut last_row) = (0, 0, Bytes::new());
        'scan: while let chunk = scan.next(PAGE_ROWS, CHUNK_BYTES).await?
            && !chunk.is_empty()
        {
            for row in chunk {
                let key = row.key.slice(group.name.len() + 1..);
                let (Some(value), Some(suffix)) = (row.value, key.get(DivergentWriteRecord::KEY_BYTES..))
                else {
                    continue;
                };
                let of_row = key.slice(..DivergentWriteRecord::PREFIX_BYTES);
                if of_row != last_row && (PAGE_ROWS <= examined || BYTES_MAX <= bytes) {
                    page.next = Some(of_row);
                    break 'scan;
                }
                (examined, bytes, last_row) = (examined + 1, bytes + value.bytes.len(), of_row);
                if suffix == [DivergentWriteRecord::VALUE] {
                    let entry = page.entries.last_mut().filter(|(of, _)| with_values && key.starts_with(of));
                    entry.into_iter().for_each(|(_, entry)| entry.value = Some(value.clone()));
                    continue;
                }
                let record: DivergentWriteRecord = codec::decode("divergent write", &value.bytes)
                    .map_err(|error| RequestError::Damaged { detail: error.to_string() })?;
                if group.position(record.table, &record.key).is_some() {
                    let is_note = suffix == [DivergentWriteRecord::NOTE];
                    page.entries.push((key, DivergentWriteEntry { record, value: None, is_note }));
                }
            }
        }
        // If values were requested, drop entries whose value is missing, so that they are not
        // mistaken for deletions.
        page.entries
            .retain(|(_, it)| !with_values || it.is_note || it.record.is_deletion || it.value.is_some());
        Ok(page)
    }
}
