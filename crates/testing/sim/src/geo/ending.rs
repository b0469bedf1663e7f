//! The final convergence check: once faults and clients have stopped, the cells must converge and
//! become quiescent.

use super::clients::scan;
use super::stage::{GROUP, OFFERS, Stage, TABLES, soon};
use bytes::{Buf, Bytes};
use skein_catalog::geo::group::GeoGroup;
use skein_cell::{RequestError, TxStatus};
use skein_check::{Asked, CallResult, Row};
use skein_geo::{Geo, GeoError};
use skein_model::system_tables::{CONFLICTS, DIVERGENT_WRITES};
use skein_model::{Conflict, KeyRange, Origin, Pick, SiteId, TableId, TxClock};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A version of a row in one cell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    pub time: TxClock,
    pub origin: Origin,
    pub value: Option<Bytes>,
}

/// The versions of each row, oldest first.
pub type HeldRows = BTreeMap<Row, Vec<Held>>;

/// The final contents of a cell.
pub struct Remains {
    pub region: usize,
    pub group: Arc<GeoGroup>,
    pub heads: HeldRows,
    /// `None` if the history is incomplete.
    pub versions: Option<HeldRows>,
    /// For each table, the last timestamp at which the cell reports skipped versions.
    pub gaps: BTreeMap<TableId, TxClock>,
    pub conflicts: Vec<Conflict>,
    /// The values of the divergent writes that the cell lists, keyed by origin and row key hash.
    pub divergent_writes: BTreeMap<(Origin, u64), Option<Bytes>>,
}

async fn rows(cell: &Geo, pick: Pick) -> Result<HeldRows, RequestError> {
    let mut rows = HeldRows::new();
    for table in TABLES {
        for row in scan(cell, table, pick).await?.1 {
            let (origin, value) =
                (cell.home().origin(row.info.origin, row.time), row.value.map(|it| it.bytes));
            rows.entry(Row { table, key: row.key }).or_default().push(Held { time: row.time, origin, value });
        }
    }
    rows.values_mut().for_each(|versions| versions.sort_by_key(|it| it.time));
    Ok(rows)
}

async fn remains(cell: Geo, region: usize) -> Result<Remains, GeoError> {
    let versions = match rows(&cell, Pick::Between).await {
        Err(RequestError::Gone { .. }) => None,
        versions => Some(versions?),
    };
    let conflicts = scan(&cell, CONFLICTS, Pick::Latest).await?.1.into_iter();
    let conflicts = conflicts.filter_map(|row| Conflict::decode(&row.key, row.value?.bytes));
    // As in a listing, a winner without a site was written here.
    let with_site =
        |it: Conflict| Conflict { winner: cell.home().origin(Some(it.winner), it.winner.time), ..it };
    let conflicts = conflicts.map(with_site).collect();
    let mut divergent_writes = BTreeMap::new();
    for row in scan(&cell, DIVERGENT_WRITES, Pick::Latest).await?.1 {
        let mut key = &row.key[GROUP.len() + 1..];
        let [_, hash, time, site] = [(); 4].map(|()| key.get_u64());
        // A divergent write's value is stored in a separate row with a longer key, which follows
        // the row that records the write.
        let value = row.value.filter(|_| !key.is_empty()).map(|it| it.bytes);
        divergent_writes.insert((Origin { time: TxClock(time), site: SiteId(site) }, hash), value);
    }
    let heads = rows(&cell, Pick::Latest).await?;
    let mut gaps = BTreeMap::new();
    for table in TABLES {
        gaps.insert(table, cell.last_history_gap(table, &KeyRange::ALL, None).await?);
    }
    Ok(Remains { region, group: cell.group(GROUP)?, heads, versions, gaps, conflicts, divergent_writes })
}

/// Resolves all writes with unknown outcomes, waits until the cells converge, and reads their
/// contents.
pub async fn conclude(stage: &Stage) -> Result<Vec<Remains>, String> {
    stage.pause(500).await;
    let writes = stage.writes.borrow().clone();
    for (number, write) in writes.into_iter().enumerate() {
        let (region, id) = (&stage.regions[write.region], write.id.clone());
        // Skip writes that are known to have committed, and writes to destroyed regions. The
        // history checkers need a final outcome for every other write, including rejected writes.
        if write.origin.is_some() || !region.exists.get() {
            continue;
        }
        let response = match write.is_open {
            false => CallResult::Aborted,
            true => match stage
                .insist("an outcome", write.region, async |cell| cell.tx_status(id, soon()).await)
                .await?
            {
                TxStatus::Committed(time) => CallResult::Committed(time),
                TxStatus::Aborted => CallResult::Aborted,
            },
        };
        let settled = &mut stage.writes.borrow_mut()[number];
        settled.is_open = false;
        if let CallResult::Committed(time) = response {
            settled.origin = region.site.get().map(|site| Origin { time, site });
        }
        if write.changes.keys().all(|row| row.table != OFFERS) {
            let mut history = region.history.borrow_mut();
            let call = history.begin(0, stage.micros(), Asked::Status { id: write.id });
            history.end(call, stage.micros(), response);
        }
    }
    stage.until("the cells to be equal and quiet", async || equal(stage).await).await?;
    let mut all = Vec::new();
    for region in stage.living() {
        all.push(stage.insist("all rows", region, async move |cell| remains(cell, region).await).await?);
    }
    Ok(all)
}

async fn equal(stage: &Stage) -> Result<(), String> {
    let mut statuses = Vec::new();
    for region in stage.living() {
        statuses.push(stage.linked(region).await);
    }
    let statuses: Vec<_> = statuses.into_iter().collect::<Result<_, _>>()?;
    for status in &statuses {
        let last_write = |from: &str| {
            let writes = stage.writes.borrow();
            let own = writes.iter().filter(|it| stage.regions[it.region].exists.get());
            own.filter(|it| stage.regions[it.region].name == from)
                .filter_map(|it| Some(it.origin?.time.0))
                .max()
        };
        let is_busy = status
            .links
            .iter()
            .any(|it| 0.0 < it.rows_per_second || it.complete_until < last_write(&it.from));
        if is_busy || status.ranges != statuses[0].ranges {
            return Err(format!("rows travel, or the writers differ: {status:?}"));
        }
    }
    equal_heads(stage).await.map(drop)
}

/// The newest version of each row in a region, without its local timestamp.
pub async fn heads(stage: &Stage, region: usize) -> Result<HeldRows, String> {
    let mut heads = stage.on(region, async |cell| rows(&cell, Pick::Latest).await).await?;
    heads.values_mut().flatten().for_each(|it| it.time = TxClock::ZERO);
    Ok(heads)
}

/// The [`heads`] of all regions, if they are the same.
pub async fn equal_heads(stage: &Stage) -> Result<HeldRows, String> {
    let mut first = None;
    for region in stage.living() {
        let heads = heads(stage, region).await?;
        let first = first.get_or_insert_with(|| heads.clone());
        if let Some(row) = first.keys().chain(heads.keys()).find(|row| first.get(row) != heads.get(row)) {
            let name = stage.regions[region].name;
            return Err(format!("{row:?} is {:?}, but in {name} {:?}", first.get(row), heads.get(row)));
        }
    }
    Ok(first.unwrap_or_default())
}
