//! `/admin/tables` lists the tables, and `/admin/tables/{table}/reclaim` frees the disk space used
//! by a table's deleted data. `skein table` parses the responses with the same types.

pub(crate) mod erasure;

use crate::Tables;
use http::StatusCode;
use skein_api::status::PeerReclaim;
use skein_api::tables::{PeerReclaimBody, ReclaimBody, TableLine};
use skein_cell::{Cell, RequestError, ScanRequest, TableInfo};
use skein_model::{HostId, Retain, TableId, TxClock};
use skein_server::View;
use skein_server::http::params::{flag, parameter};
use skein_server::http::problem::{HttpResult, json_response};
use skein_values::{IndexState, Values};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a list request waits for the cohorts. This is enough to count the rows in small tables.
const QUICKLY: Duration = Duration::from_secs(1);
/// The time limit for counting the rows of all tables, when a count is requested.
const COUNT_FOR: Duration = Duration::from_secs(30);

/// Lists the schema's tables, dropped tables, and unnamed tables with rows on this peer. If `only`
/// is set, lists just that table. Row counting has a short time limit, which the `count` parameter
/// extends.
pub(crate) async fn list(view: &View<'_>, only: Option<TableId>, query: Option<&str>) -> HttpResult {
    let insists = flag("count", parameter(query, "count"))?;
    let schema = view.schema();
    let mut settings = schema.settings();
    let empty = || TableLine { history_bytes: Some(0), ..TableLine::default() };
    let mut tables: BTreeMap<TableId, TableLine> = only.map(|id| (id, empty())).into_iter().collect();
    for (name, table) in schema.tables() {
        let line = tables.entry(table.id).or_insert_with(empty);
        (line.name, line.settings) = (Some(name.to_owned()), settings.remove(name).unwrap_or_default());
        line.oldest = table.retain.oldest_readable(view.now()).0;
    }
    let mut purged = Vec::new();
    for TableInfo { id, oldest, disk_bytes, history_bytes, was_purged, .. } in
        view.cell()?.monitor().tables().await?
    {
        purged.extend(was_purged.then(|| id.to_string()));
        let line = tables.entry(id).or_insert_with(empty);
        (line.oldest, line.disk_bytes, line.history_bytes) = (oldest.0, disk_bytes, history_bytes);
    }
    // If the cohorts are unavailable, the list shows this peer's local state, in which dropped
    // tables have no name.
    for table in
        Tables(view.cell()?.admin()).dropped_tables(Instant::now() + QUICKLY).await.unwrap_or_default()
    {
        let line = tables.entry(table.id).or_insert_with(empty);
        (line.name, line.settings, line.dropped) = (table.name, table.settings, Some(table.time.0));
        line.restorable_until = table.kept.readable_until(table.time).map(|time| time.0);
    }
    tables.retain(|id, _| only.is_none_or(|only| only == *id));
    tables.iter_mut().for_each(|(id, line)| line.id = id.to_string());
    let until = Instant::now() + QUICKLY;
    for (id, line) in tables.iter_mut().filter(|(id, _)| schema.indexes(**id).next().is_some()) {
        let (states, may_show_keys) =
            (Values::new(view.cell()?).index_states(*id, until).await, view.check_may_read_all(*id).is_ok());
        for (name, index) in schema.indexes(*id) {
            let state = match states.as_ref().map(|states| states.get(index)) {
                Ok(Some(IndexState::Ready)) => "ready".to_owned(),
                Ok(Some(state)) => state.describe(may_show_keys),
                Ok(None) => "is about to be built".to_owned(),
                Err(_) => "has an unknown state".to_owned(),
            };
            line.indexes.insert(name.to_owned(), state);
        }
    }
    let until = Instant::now() + if insists { COUNT_FOR } else { QUICKLY };
    let mut smallest_first: Vec<_> = tables.iter_mut().collect();
    smallest_first.sort_by_key(|(_, line)| line.disk_bytes);
    for (id, line) in smallest_first {
        match timeout_at(until, count_rows(&view.cell()?, view.deadline(), *id)).await {
            Ok(Ok(rows)) => line.rows = Some(rows),
            Ok(Err(RequestError::TableDropped { .. } | RequestError::MemoryTable { .. })) => {}
            Ok(Err(error)) if insists => return Err(error.into()),
            Ok(Err(_)) | Err(_) => break,
        }
    }
    // Check whether the table was purged, because remnants of a purged table stay on disk until the
    // next compaction.
    let is_purged =
        |line: &TableLine| line.name.is_none() && line.rows == Some(0) && purged.contains(&line.id);
    match only {
        Some(id) => json_response(&tables.get(&id)),
        None => json_response(&tables.into_values().filter(|line| !is_purged(line)).collect::<Vec<_>>()),
    }
}

/// Reclaims as much space as possible. Returns 202 if that takes longer than the request timeout.
pub(crate) async fn reclaim(view: &View<'_>, table: TableId) -> HttpResult {
    let peers = view.cell()?.admin().reclaim(table, view.deadline()).await;
    let body = body(table, view.schema().retain(table), peers);
    let mut response = json_response(&body)?;
    if body.running {
        *response.status_mut() = StatusCode::ACCEPTED;
    }
    Ok(response)
}

/// Reports the progress of a reclaim, without side effects.
pub(crate) async fn reclaim_progress(view: &View<'_>, table: TableId) -> HttpResult {
    let peers = view.cell()?.admin().reclaim_progress(table).await;
    json_response(&body(table, view.schema().retain(table), peers))
}

fn body(table: TableId, retain: Retain, peers: BTreeMap<HostId, PeerReclaim>) -> ReclaimBody {
    let sum = |bytes: fn(&PeerReclaim) -> u64| peers.values().map(bytes).sum();
    let superseded_until = peers.values().map(|it| it.superseded_until).max().unwrap_or_default();
    let readable_until =
        retain.readable_until(superseded_until).filter(|_| superseded_until != TxClock::ZERO);
    ReclaimBody {
        table: table.to_string(),
        running: peers.values().any(|it| it.running),
        freed_bytes: sum(|it| it.freed_bytes),
        left_bytes: sum(|it| it.left_bytes),
        readable_bytes: peers.values().map(|it| it.readable_bytes).sum(),
        readable_until: readable_until.map(|time| time.0),
        peers: peers
            .into_iter()
            .map(|(host, peer)| PeerReclaimBody {
                host: host.to_string(),
                running: peer.running,
                freed_bytes: peer.freed_bytes,
                trouble: peer.trouble,
            })
            .collect(),
    }
}

async fn count_rows(cell: &Cell, deadline: Instant, table: TableId) -> Result<u64, RequestError> {
    cell.scan(ScanRequest::keys(table, Default::default(), None), deadline).await?.count().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peers_are_added_up_and_the_retention_says_when_the_rest_is_free() {
        let peer = |running, until| PeerReclaim {
            running,
            freed_bytes: 10,
            readable_bytes: Some(5),
            superseded_until: TxClock(until),
            ..PeerReclaim::default()
        };
        let peers = || BTreeMap::from([(HostId(1), peer(false, 100)), (HostId(2), peer(true, 200))]);
        let body = |retain| super::body(TableId(3), retain, peers());
        let sum = body(Retain::Micros(7));
        assert_eq!((sum.running, sum.freed_bytes, sum.readable_bytes), (true, 20, Some(10)));
        assert_eq!(sum.readable_until, Some(207));
        assert_eq!(body(Retain::Forever).readable_until, None);
        assert_eq!(super::body(TableId(3), Retain::Micros(7), BTreeMap::new()).readable_until, None);
    }
}
