//! Gives the changes to the schema and to the keys under `/catalog` timestamps, by writing each to
//! a row before its response. Point-in-time recovery reads these rows from the backups.

use skein_catalog::backups::CatalogChange;
use skein_cell::{Cell, PutSchemaError, codec, step_deadline};
use skein_model::system_tables::CATALOG_HISTORY;
use skein_model::{Attachment, CellVersion, RowOp, Ttl, WriteOp};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a response waits for its record. The catalog must stay usable without the cohorts.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The TTL of a key's record. Backups find it in the table's history afterwards.
const KEY_KEPT: Ttl = Ttl::fixed(3600);

/// Records a change that the catalog has applied.
pub(crate) async fn record(cell: &Cell, change: CatalogChange) {
    if !cell.state().has(CellVersion::V0_10) {
        return;
    }
    let (key, ttl, attached) = match &change {
        // A schema change may be what frees a full disk.
        CatalogChange::Schema { .. } => ("schema".to_owned(), None, vec![Attachment::Upkeep]),
        CatalogChange::Key { key, .. } => (format!("key/{key}"), Some(KEY_KEPT), Vec::new()),
    };
    let update = RowOp::new(CATALOG_HISTORY, key.into(), WriteOp::Update(codec::to_value(&change)));
    let cell = cell.clone();
    let write = tokio::spawn(async move {
        // A restore detects a missing record.
        let _ = cell.write_ops(vec![RowOp { ttl, attached, ..update }], step_deadline()).await;
    });
    let _ = timeout(WAIT_MAX, write).await;
}

/// Like [`skein_cell::Admin::put_schema`], but also records the change.
pub(crate) async fn put_schema(
    cell: &Cell,
    text: &str,
    if_version: Option<u64>,
    deadline: Instant,
) -> Result<u64, PutSchemaError> {
    let version = cell.admin().put_schema(text, if_version, deadline).await?;
    record(cell, CatalogChange::Schema { version, text: text.to_owned() }).await;
    Ok(version)
}
