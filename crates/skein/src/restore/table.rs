//! `skein restore --table`: sends one table's rows from a backup to a running cell.

use super::changes::Changes;
use crate::backup::{Report, cannot, find};
use bytes::Bytes;
use http::Method;
use serde_json::json;
use skein_api::format::moment;
use skein_backup::source::{self, Replacement};
use skein_backup::{Snapshot, block};
use skein_cell::ScanRow;
use skein_cli::admin::{connection, request};
use skein_cli::args::backups::RestoreArgs;
use skein_cli::error::{CliError, Exit};
use skein_cli::output;
use skein_cli::table::{Wish, about, with_wish};
use skein_model::large::{LargeManifest, SavedChunk};
use skein_model::{KeyRange, TableId};

/// The uncompressed size of a batch of rows, excluding its last row.
const BATCH_BYTES: usize = 256 << 10;

pub(super) async fn into_cell(args: &RestoreArgs, table: &str) -> Result<Report, CliError> {
    let what = &format!("cannot restore table {table}");
    let failed = |why: String| CliError::new(Exit::Failed, what).because(why);
    let keys = args.range.keys().ok_or_else(|| failed("the key range is empty".to_owned()))?;
    let opened = async { find(&args.repository).await?.snapshot_of_table(table, args.at).await };
    let (snapshot, id) = opened.await.map_err(cannot("restore"))?;
    let (cell, others) = (snapshot.repository.cell(), snapshot.repository.about_earlier_cells());
    if !others.is_empty() {
        output::err(format_args!("using the backups of cell {cell}{others}"));
    }
    let schema = snapshot.schema().map_err(cannot("restore"))?;
    if args.name.is_some() && snapshot.retained_history().map_err(cannot("restore"))?.contains_key(&id) {
        output::err(
            "note: a running cell cannot add versions to its past, so the new table has no earlier \
             history; to read that, restore the whole cell into a directory",
        );
    }
    let mut admin = connection(&args.admin, what)?;
    // A new table is renamed into place at the end, so that it appears atomically.
    let into = args.name.as_ref().map_or(table.to_owned(), |name| format!("{name}$restoring"));
    if let Some(name) = &args.name {
        if !skein_model::is_table_name(name) {
            return Err(failed(format!("{name:?} is not a valid table name"))
                .because(skein_model::table_name_fault(name)));
        }
        if admin.call(about(Method::GET, name, "")).await.is_ok_and(|response| response.status.is_success()) {
            return Err(failed(format!("the table {name} already exists"))
                .next("choose another name, or use --replace"));
        }
        let settings = schema.name_of(id).and_then(|name| schema.settings().remove(name)).unwrap_or_default();
        let kept = settings.into_iter().filter(|(field, _)| {
            matches!(
                field.split(' ').next(),
                Some("audit" | "expire" | "retain" | "compress" | "index" | "unique")
            )
        });
        let partition =
            id.separator().map(|separator| ("partition".to_owned(), char::from(separator).to_string()));
        let spec = kept.chain(partition).map(|(field, value)| (field, Some(value))).collect();
        request(&mut admin, &args.admin, what, with_wish(Method::PUT, &into, &spec)).await?;
    }
    let copy = TableCopy { snapshot: &snapshot, id, keys, into: &into, what };
    // A new table is replaced as a whole, because an interrupted restore may have left rows in it.
    let range = args.replace.then_some(&args.range);
    let changes = |is_dry_run| Changes::new(&args.admin, args.overwrite, range, is_dry_run);
    if args.replace && !args.overwrite.yes {
        let mut preview = changes(true)?;
        copy.send(args.replace, &mut preview).await?;
        if let Some(report) = preview.confirm(table, Some(snapshot.at), args.overwrite)? {
            return Ok(report);
        }
    }
    let mut changes = changes(false)?;
    let rows =
        changes.cancellably(&into, what, async |changes| copy.send(args.replace, changes).await).await?;
    let Some(name) = &args.name else { return Ok(changes.report(table, snapshot.at)) };
    let rename = with_wish(Method::PATCH, &into, &Wish::from([("name".to_owned(), Some(name.clone()))]));
    request(&mut admin, &args.admin, what, rename).await?;
    let text = format!(
        "restored {} from table {table} as of {} into the new table {name}",
        output::count(rows as usize, "row"),
        moment(snapshot.at)
    );
    Ok(Report(text, json!({"rows": rows, "time": snapshot.at.0})))
}

/// A key range of table `id` in a snapshot, and the table that gets its rows.
struct TableCopy<'a> {
    snapshot: &'a Snapshot,
    id: TableId,
    keys: KeyRange,
    into: &'a str,
    what: &'a str,
}

impl TableCopy<'_> {
    /// Replaces the key range, or else the whole table. Returns the number of restored rows.
    async fn send(&self, only_range: bool, changes: &mut Changes<'_>) -> Result<u64, CliError> {
        let KeyRange { mut start, end } = if only_range { self.keys.clone() } else { KeyRange::ALL };
        let nothing_at = |key: &Bytes| Replacement {
            start: key.clone(),
            end: Some(key.clone()),
            blocks: Vec::new(),
            chunk: None,
        };
        self.put(changes, nothing_at(&start)).await?;
        let (mut reader, mut rows) = (self.snapshot.read(self.id, self.keys.clone()), 0);
        while let Some(found) = reader.next().await.map_err(cannot("restore"))? {
            for row in &found {
                self.send_chunks(row, &nothing_at(&start), changes).await?;
            }
            let mut bytes = 0;
            let ends_batch = |row: &ScanRow| {
                bytes =
                    bytes % BATCH_BYTES + row.key.len() + row.value.as_ref().map_or(0, |it| it.bytes.len());
                BATCH_BYTES <= bytes
            };
            for batch in found.split_inclusive(ends_batch) {
                let next: Bytes = [&batch[batch.len() - 1].key[..], &[0]].concat().into();
                let blocks = block::encode(batch).map_err(|error| self.failed(error))?.0;
                self.put(changes, Replacement { start, end: Some(next.clone()), blocks, chunk: None })
                    .await?;
                (start, rows) = (next, rows + batch.len() as u64);
            }
        }
        self.put(changes, Replacement { start, end, blocks: Vec::new(), chunk: None }).await?;
        changes.finish(self.into, self.what, "").await?;
        Ok(rows.saturating_sub(changes.erased))
    }

    /// Sends the chunks of a row's large value, each with the `empty` replacement.
    async fn send_chunks(
        &self,
        row: &ScanRow,
        empty: &Replacement,
        changes: &mut Changes<'_>,
    ) -> Result<(), CliError> {
        let value = row.value.as_ref().filter(|_| !changes.is_dry_run);
        for extent in value.and_then(LargeManifest::of).unwrap_or_default().0 {
            let (chunks, keys) = skein_values::keys_of_chunks(self.id, row.key.clone(), &extent)
                .map_err(|error| self.failed(error))?;
            let (mut reader, mut numbers) = (self.snapshot.read(chunks, keys), extent.chunks());
            while let Some(saved) = reader.next().await.map_err(cannot("restore"))? {
                for (value, number) in saved.into_iter().filter_map(|it| it.value).zip(&mut numbers) {
                    let chunk = SavedChunk {
                        key: row.key.clone(),
                        upload: extent.upload,
                        number,
                        bytes: value.bytes,
                    };
                    self.put(changes, Replacement { chunk: Some(chunk), ..empty.clone() }).await?;
                }
            }
            if !numbers.is_empty() {
                return Err(self.failed("the backup is missing part of a large value"));
            }
        }
        Ok(())
    }

    async fn put(&self, changes: &mut Changes<'_>, part: Replacement) -> Result<(), CliError> {
        let (cell, table, at) = (self.snapshot.repository.cell(), self.id, self.snapshot.at);
        let path = format!("/rows?source={cell},{table},{at}&{}", changes.query());
        let call = about(Method::PUT, self.into, &path);
        changes.send(self.what, call.body(source::encode(&part))).await
    }

    fn failed(&self, why: impl std::fmt::Display) -> CliError {
        CliError::new(Exit::Failed, self.what).because(why)
    }
}
