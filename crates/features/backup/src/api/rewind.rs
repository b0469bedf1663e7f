//! In-place point-in-time recovery: restores rows to an earlier state with ordinary writes, using
//! either the table's history or a backup. Only differences are written, so a request can be
//! retried, and can itself be rewound.

use crate::api::{message, not_from_skein};
use crate::block;
use crate::source::Replacement;
use futures_util::{StreamExt, stream};
use skein_api::tables::RewindBody;
use skein_cell::{ScanRequest, ScanRow, ScanWindow, TxOutcome, codec};
use skein_model::large::{CHUNK_BYTES, LARGE_BYTES_MAX};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::system_tables::BULK_DELETIONS;
use skein_model::{
    Attachment, BulkDeletion, ContentType, Expect, KeyRange, Pick, Refusal, RowOp, TableId, Ttl, TxClock,
    Value, WriteOp,
};
use skein_server::View;
use skein_server::handlers::row::{aborted, unchanged};
use skein_server::handlers::table_names;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::params::{Place, encode, flag, key_bytes, parameter, parameters, time};
use skein_server::http::problem::{HttpResult, Problem, json_response};
use skein_server::http::request_body::RequestBody;
use skein_server::http::rows::RowName;
use skein_server::http::value::{checked_value, content_type_of};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The size limits for each transaction and each scan chunk.
const ROWS_AT_ONCE: usize = 1000;
const BYTES_AT_ONCE: usize = 256 << 10;
/// The number of old values read concurrently.
const READS_AT_ONCE: usize = 16;
/// The time budget for one request.
const GO_ON_FOR: Duration = Duration::from_secs(10);

/// The cell's clock is considered correct if it is less than this far ahead of the wall clock.
const LEAD_MICROS_MAX: u64 = 2_000_000;

/// Restores rows that have changed since the timestamp `to` to their values at that timestamp. With
/// `expired`, only repairs TTLs that were shortened by a jump in the cell's clock. `name` is a path
/// segment.
pub(crate) async fn rewind(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let table = table_names::newest_id(view, name).await?;
    let [to, key, expired] = parameters(query, ["to", "key", "expired"]);
    let (only_expired, wall) = (flag("expired", expired)?, view.cell()?.wall());
    let to = match (to.map(|to| time("to", to)).transpose()?, only_expired) {
        (Some(to), false) if to != TxClock::ZERO => to,
        (None, true) => wall,
        _ => {
            return Err(Problem::bad_request(
                "A rewind requires either the `to` parameter, with a timestamp in the past, or the \
                 `expired` parameter. Nothing changed.",
            ));
        }
    };
    let key = key_bytes("the `key` parameter", key.unwrap_or_default(), Place::Query)?;
    view.await_timestamp(to).await?;
    view.check_name_held(table, table_names::name_in(name).and(Some(to)).filter(|_| !only_expired))?;
    let range = KeyRange { start: key.clone(), end: None };
    view.check_written_here(table, range.clone()).await?;
    // Unchanged rows may also have a TTL that needs repair.
    let pick = if only_expired { Pick::Through } else { Pick::Between };
    let window = ScanWindow { pick, since: to, until: None };
    let mut scan =
        view.scan(ScanRequest { window, keys_only: false, ..ScanRequest::keys(table, key, None) }).await?;
    let (mut writer, until, mut last) =
        (Differences::new(view, table, scan.until(), query)?, Instant::now() + GO_ON_FOR, None);
    if only_expired && writer.wall == writer.now {
        return writer.finish(None).await;
    }
    match only_expired {
        true => writer.load_bulk_deletions().await?,
        false => writer.record_deletion(&range, to).await?,
    }
    loop {
        let mut changed = scan.next(ROWS_AT_ONCE, BYTES_AT_ONCE).await?;
        if changed.is_empty() {
            return writer.finish(None).await;
        }
        let has_progressed = last.is_some();
        // The first version of each row is its current one.
        changed.retain(|row| last.replace(row.key.clone()).as_ref() != Some(&row.key));
        if let Some(next) = changed.first().filter(|_| has_progressed && until <= Instant::now()) {
            return writer.finish(Some(encode(&next.key).to_string())).await;
        }
        changed.retain(|row| !only_expired || row.value.is_none() || row.info.ends(row.time).is_some());
        let read =
            |row: ScanRow| async move { (view.read_row(table, row.key.clone(), Some(to), false).await, row) };
        let mut rows = stream::iter(changed).map(read).buffered(READS_AT_ONCE);
        while let Some((old, present)) = rows.next().await {
            let old = old?;
            let old = ScanRow { key: present.key.clone(), time: old.time, value: old.value, info: old.info };
            match only_expired {
                true => writer.repair_ttl(old, present).await?,
                false => writer.put(old, Some(present)).await?,
            }
        }
    }
}

/// Replaces a key range in a table with the rows in the request body.
pub(crate) async fn replace(
    view: &View<'_>,
    table: TableId,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let Replacement { start, end, blocks, chunk } = message(view, headers, body).await?;
    if let Some(chunk) = chunk
        && !flag("dry-run", parameter(query, "dry-run"))?
    {
        RowName { table, key: chunk.key.clone() }.check()?;
        if CHUNK_BYTES < chunk.bytes.len() || LARGE_BYTES_MAX <= u64::from(chunk.number) * CHUNK_BYTES as u64
        {
            return Err(not_from_skein());
        }
        skein_values::restore_chunk(view, table, chunk).await?;
    }
    let range = KeyRange { start: start.clone(), end: end.clone() };
    view.check_written_here(table, range.clone()).await?;
    let mut memory = view.config().memory.try_reserve(0).ok_or_else(Problem::no_memory_for_answer)?;
    let mut wanted = BTreeMap::new();
    for block in blocks {
        for mut row in block::decode(&block).ok_or_else(not_from_skein)? {
            RowName { table, key: row.key.clone() }.check()?;
            let Value { content_type, bytes } =
                row.value.filter(|it| it.bytes.len() <= VALUE_BYTES_MAX).ok_or_else(not_from_skein)?;
            if !memory.try_grow(size_of::<ScanRow>() + row.key.len() + bytes.len()) {
                return Err(Problem::no_memory_for_answer());
            }
            if let ContentType::Other(name) | ContentType::Large(name) = &content_type {
                content_type_of(name)?;
            }
            row.value =
                Some(checked_value(content_type, bytes)?).filter(|value| value.large_size() != Some(0));
            row.value.as_ref().ok_or_else(not_from_skein)?;
            wanted.insert(row.key.clone(), row);
        }
    }
    let mut scan =
        view.scan(ScanRequest { keys_only: false, ..ScanRequest::keys(table, start, end) }).await?;
    let mut writer = Differences::new(view, table, scan.until(), query)?;
    writer.record_deletion(&range, TxClock::ZERO).await?;
    while let rows @ [_, ..] = &scan.next(ROWS_AT_ONCE, BYTES_AT_ONCE).await?[..] {
        for present in rows {
            let old =
                wanted.remove(&present.key).unwrap_or_else(|| ScanRow { value: None, ..present.clone() });
            writer.put(old, Some(present.clone())).await?;
        }
    }
    for old in wanted.into_values() {
        writer.put(old, None).await?;
    }
    writer.finish(None).await
}

/// Writes the rows that differ from the desired state, in batches.
struct Differences<'a> {
    view: &'a View<'a>,
    table: TableId,
    now: TxClock,
    /// The wall-clock time, which is earlier than `now` if the cell's clock has jumped ahead.
    wall: TxClock,
    ops: Vec<RowOp>,
    bytes: usize,
    is_dry_run: bool,
    skips_triggers: bool,
    result: RewindBody,
    /// The bulk deletions since the clock jumped, with their timestamps.
    bulk_deletions: Vec<(TxClock, BulkDeletion)>,
}

impl<'a> Differences<'a> {
    fn new(
        view: &'a View<'a>,
        table: TableId,
        now: TxClock,
        query: Option<&str>,
    ) -> HttpResult<Differences<'a>> {
        let [dry_run, skip_triggers] = parameters(query, ["dry-run", "skip-triggers"]);
        let (is_dry_run, skips_triggers) = (flag("dry-run", dry_run)?, flag("skip-triggers", skip_triggers)?);
        let apps = view.catalog().apps.clone();
        let triggers = apps.triggers.iter().filter(|it| it.table == table && it.is_on && !skips_triggers);
        let triggers = triggers
            .filter_map(|it| apps.owner(it.queue))
            .map(|(app, handler)| format!("{}@{handler}", app.name));
        let wall = Some(view.cell()?.wall())
            .filter(|wall| wall.0.saturating_add(LEAD_MICROS_MAX) < now.0)
            .unwrap_or(now);
        Ok(Differences {
            view,
            table,
            now,
            wall,
            ops: Vec::new(),
            bytes: 0,
            is_dry_run,
            skips_triggers,
            result: RewindBody { before: now.0, triggers: triggers.collect(), ..RewindBody::default() },
            bulk_deletions: Vec::new(),
        })
    }

    async fn record_deletion(&self, range: &KeyRange, kept_until: TxClock) -> HttpResult<()> {
        match self.is_dry_run {
            true => self.view.check_writable(self.table),
            false => self.view.record_deletion(self.table, range, kept_until).await,
        }
    }

    async fn load_bulk_deletions(&mut self) -> HttpResult<()> {
        let KeyRange { start, end } = KeyRange::of_prefix(&BulkDeletion::key(self.table));
        let window = ScanWindow { pick: Pick::Between, since: self.wall, until: Some(self.now) };
        let request =
            ScanRequest { window, keys_only: false, ..ScanRequest::keys(BULK_DELETIONS, start, end) };
        for row in self.view.cell()?.scan(request, self.view.deadline()).await?.collect().await? {
            if let Some(value) = row.value {
                self.bulk_deletions.push((row.time, codec::from_value("bulk deletion", &value)?));
            }
        }
        Ok(())
    }

    /// Restores a row's true remaining TTL if its expiry was set before the clock jumped. `old` is
    /// the row's version as of the current wall-clock time.
    async fn repair_ttl(&mut self, old: ScanRow, present: ScanRow) -> HttpResult<()> {
        let (Some(stored), Some(Some(ttl))) =
            (old.info.absolute_ttl(old.time), self.restored_ttl(&old, false))
        else {
            return Ok(());
        };
        let end = stored.deadline;
        if self.wall < stored.extended_at() {
            return Ok(());
        }
        let (value, expect) = if present.is_live_at(self.now) {
            let is_unchanged = present.info.ends(present.time) == Some(end);
            (present.value.filter(|_| is_unchanged), Expect::VersionIn(vec![present.time]))
        } else {
            let read = |time| self.view.read_row(self.table, old.key.clone(), Some(time), false);
            // Check that no client has written the row since it expired. If none has, a read just
            // before the deletion returns the expiry timestamp.
            if end <= self.now && read(present.time.prev().max(end)).await?.time == end {
                // Read the last version before expiry, because a patch may have changed the value
                // while keeping the TTL.
                let last = read(end.prev()).await?;
                let mut later = self.bulk_deletions.iter().filter(|(time, _)| end <= *time);
                let is_deleted = later.any(|(_, deletion)| deletion.covers(&old.key, last.time));
                (last.value.filter(|_| !is_deleted && last.info.ends(last.time) == Some(end)), Expect::Absent)
            } else {
                (None, Expect::Absent)
            }
        };
        let Some(value) = value else { return Ok(()) };
        let op = RowOp::new(self.table, old.key, WriteOp::Update(value));
        self.result.created += u64::from(expect == Expect::Absent);
        self.push(RowOp { ttl: Some(ttl), expect: vec![expect], ..op }).await
    }

    /// The TTL to give a restored version, or `None` if the version has already expired.
    fn restored_ttl(&self, old: &ScanRow, is_in_use: bool) -> Option<Option<Ttl>> {
        let Some(ttl) = old.info.absolute_ttl(old.time) else { return Some(None) };
        // A value written before the clock jumped ahead keeps its remaining wall-clock TTL.
        let lead = if old.time <= self.wall { self.now.0 - self.wall.0 } else { 0 };
        let deadline = TxClock(ttl.deadline.0.saturating_add(lead));
        match (ttl.sliding, self.now < deadline) {
            // Restart the sliding TTL of a row that is still in use. This version's deadline is
            // outdated, because reads have only extended later versions.
            (true, _) if is_in_use => Some(Some(ttl.restarted())),
            (true, true) => Some(Some(Ttl { deadline, ..ttl })),
            (false, true) => Some(Some(Ttl::until(deadline))),
            (_, false) => None,
        }
    }

    /// Restores a row to an earlier version.
    async fn put(&mut self, old: ScanRow, present: Option<ScanRow>) -> HttpResult<()> {
        let present = present.filter(|row| row.is_live_at(self.now));
        let restored = old.value.clone().zip(self.restored_ttl(&old, present.is_some()));
        // Reads advance the deadline of a sliding TTL, so compare only its duration.
        let comparable = |ttl: Ttl| if ttl.sliding { ttl.restarted() } else { Ttl::until(ttl.deadline) };
        let wanted = restored.as_ref().map(|(value, ttl)| (Some(value), ttl.map(comparable)));
        if wanted
            == present
                .as_ref()
                .map(|row| (row.value.as_ref(), row.info.absolute_ttl(row.time).map(comparable)))
        {
            return Ok(());
        }
        self.result.created += u64::from(present.is_none());
        self.result.deleted += u64::from(restored.is_none());
        let (op, ttl) =
            restored.map_or((WriteOp::Delete, None), |(value, ttl)| (WriteOp::Update(value), ttl));
        self.push(RowOp { ttl, ..RowOp::new(self.table, old.key, op) }).await
    }

    async fn push(&mut self, mut op: RowOp) -> HttpResult<()> {
        self.result.rows += 1;
        if self.is_dry_run {
            return Ok(());
        }
        op.attached.extend(self.skips_triggers.then_some(Attachment::NoTriggers));
        self.bytes += op.key.len() + if let WriteOp::Update(value) = &op.op { value.bytes.len() } else { 0 };
        self.ops.push(op);
        if ROWS_AT_ONCE <= self.ops.len() || BYTES_AT_ONCE <= self.bytes {
            self.flush().await
        } else {
            Ok(())
        }
    }

    /// Commits the operations. A conditional operation is skipped if a client has written its row
    /// or has taken its unique value.
    async fn flush(&mut self) -> HttpResult<()> {
        let mut ops = std::mem::take(&mut self.ops);
        self.bytes = 0;
        let mut problem = loop {
            let (refusal, rest) = match self.view.commit_apart(&ops).await {
                Ok(None) => return Ok(()),
                Ok(Some((TxOutcome::Refused(refusal), rest))) => (refusal, rest),
                Ok(Some(_)) => break aborted(),
                Err(problem) => break problem,
            };
            let (Refusal::Stale { op, .. } | Refusal::Change { op, .. }) = refusal else { break aborted() };
            let Some(refused) = rest.get(op as usize) else { break aborted() };
            let is_unconditional = refused.expect.is_empty();
            match refusal {
                Refusal::Change { why, .. } if is_unconditional => {
                    let row = RowName { table: self.table, key: refused.key.clone() };
                    let mut problem = unchanged(self.view, &row, why);
                    problem.detail.push_str(
                        " Some rows may already have been written. Remove the unique index, retry the \
                         request, and add the index again.",
                    );
                    return Err(problem);
                }
                Refusal::Change { .. } => self.result.duplicates.push(encode(&refused.key).to_string()),
                _ if is_unconditional => break aborted(),
                _ => {}
            }
            self.result.created -= u64::from(refused.expect.contains(&Expect::Absent));
            ops = [&rest[..op as usize], &rest[op as usize + 1..]].concat();
            self.result.rows -= 1;
        };
        problem
            .detail
            .push_str(" Some rows may already have been written. Retry the request to write the rest.");
        Err(problem)
    }

    async fn finish(mut self, next: Option<String>) -> HttpResult {
        self.flush().await?;
        json_response(&RewindBody { next, ..self.result })
    }
}
