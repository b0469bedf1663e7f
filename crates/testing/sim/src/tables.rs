//! The workload and checks for a table that is truncated, dropped, restored and purged while
//! clients use it, and for an in-memory table.

use super::shared::Shared;
use super::system::{Peer, Trouble};
use super::workload::{Client, author_of};
use bytes::Bytes;
use skein_check::{CallResult, Row, When};
use skein_model::{
    ContentType, Patch, RowOp, Slice, TableEvent, TableId, Transaction, TxClock, TxId, Value, WriteOp,
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The table that undergoes lifecycle events.
pub const SHELF: TableId = TableId(10);
/// The in-memory table.
const CACHE: TableId = TableId(11);

/// The schema definitions for the two tables.
pub fn schema(retain: &str) -> String {
    let (shelf, cache) = (SHELF.0, CACHE.0);
    format!(
        "table shelf {{ id: {shelf}; retain: {retain}; }}; table cache {{ id: {cache}; keep: memory; size: 1m; }};"
    )
}

#[derive(Debug, Clone)]
enum Deed {
    Put(BTreeSet<Bytes>),
    Create(Bytes),
    Event(TableEvent),
}

/// The keys of a table, each with the timestamp of its value.
type Contents = BTreeMap<Bytes, TxClock>;

/// What clients did to the two tables, and what they saw.
#[derive(Debug, Default)]
pub struct Tables {
    /// Transactions whose outcome is not known yet.
    open: BTreeMap<TxId, Deed>,
    committed: Vec<(TxClock, Deed)>,
    /// The results of scans, with their timestamps.
    pub(super) seen: Vec<(TxClock, Contents)>,
    /// The timestamp of the latest event that was acknowledged.
    last_event: TxClock,
    /// The number of increments sent to the in-memory counter, and their timestamps.
    additions: u64,
    addition_times: BTreeSet<TxClock>,
}

impl Tables {
    fn settle(&mut self, id: &TxId, answer: &CallResult) {
        if let (Some(deed), CallResult::Committed(time)) = (self.open.remove(id), answer) {
            if let Deed::Event(_) = deed {
                self.last_event = self.last_event.max(*time);
            }
            self.committed.push((*time, deed));
        }
    }

    /// Computes the table's contents at `until` by replaying the committed transactions. Fails if
    /// the transactions are inconsistent, for example if a write committed while the table was
    /// dropped.
    fn replay(&self, until: TxClock) -> Result<Contents, String> {
        let (mut rows, mut dropped) = (Contents::new(), false);
        for (time, deed) in self.committed.iter().filter(|(time, _)| *time <= until) {
            match deed {
                Deed::Event(TableEvent::Restored) => dropped = false,
                Deed::Event(TableEvent::Purged) => (rows, dropped) = (Contents::new(), false),
                Deed::Event(
                    TableEvent::Fenced | TableEvent::Triggered | TableEvent::Configured | TableEvent::Erased,
                ) => {}
                _ if dropped => return Err(format!("{deed:?} was committed at {time} in a dropped table")),
                Deed::Event(TableEvent::Dropped) => dropped = true,
                Deed::Event(TableEvent::Emptied) => rows.clear(),
                Deed::Put(keys) => rows.extend(keys.iter().map(|key| (key.clone(), *time))),
                Deed::Create(key) => {
                    if let Some(before) = rows.insert(key.clone(), *time) {
                        return Err(format!("{key:?} was created at {time}, and exists since {before}"));
                    }
                }
            }
        }
        Ok(rows)
    }
}

impl<P: Peer> Client<P> {
    /// Makes one request to one of the two tables.
    pub(super) async fn use_tables(&mut self) {
        use TableEvent::*;
        let mut key = || Bytes::from(format!("item-{}", self.rng.below(16)));
        let (first, keys) = (key(), BTreeSet::from([key(), key(), key()]));
        let deed = match self.rng.below(30) {
            0..=6 => Deed::Put(keys),
            7..=9 => Deed::Create(first.clone()),
            10..=12 => Deed::Event(Emptied),
            13 => Deed::Event(Dropped),
            14..=18 => Deed::Event(Restored),
            19 => Deed::Event(Purged),
            20..=22 => return self.add_in_memory().await,
            _ => return self.scan_shelf().await,
        };
        let (id, deadline) = (self.id(&Row { table: SHELF, key: first }), self.deadline());
        let value = Value { content_type: ContentType::Json, bytes: Bytes::from(format!("\"{id}.\"")) };
        let ops = match &deed {
            Deed::Put(keys) => keys
                .iter()
                .map(|key| RowOp::new(SHELF, key.clone(), WriteOp::Update(value.clone())))
                .collect(),
            Deed::Create(key) => vec![RowOp::new(SHELF, key.clone(), WriteOp::Create(value))],
            Deed::Event(event) => match self.peer.table_event(id.clone(), SHELF, *event, deadline).await {
                Some(tx) if self.shared.phase.get() == super::shared::Phase::Chaos => tx.ops,
                _ => return,
            },
        };
        let what =
            if let Deed::Event(_) = deed { "events of tables" } else { "writes between events of tables" };
        self.shared.tables.borrow_mut().open.insert(id.clone(), deed);
        let author = Some(author_of(&id.to_string()));
        let tx = Transaction { id: id.clone(), id_from_client: true, condition: None, author, ops };
        if let Ok(answer) = self.peer.write(tx, deadline).await {
            self.shared.tables.borrow_mut().settle(&id, &answer);
            self.shared.count(what);
        }
    }

    async fn scan_shelf(&mut self) {
        let deadline = self.deadline();
        if let Err(Trouble::Broken(why)) = scan_shelf(&self.shared, &*self.peer, deadline).await {
            self.shared.break_with(why);
        }
    }

    /// Adds to an in-memory counter. The counter may be reset, but never applies an addition twice
    /// and never reuses a timestamp.
    async fn add_in_memory(&mut self) {
        let row = Row { table: CACHE, key: Bytes::from_static(b"hits") };
        let (id, deadline) = (self.id(&row), self.deadline());
        let patch = Patch::Add { by: 1, min: None, max: None, at: String::new(), create: false };
        let ops = vec![RowOp::new(row.table, row.key, WriteOp::Change(patch))];
        let tx = Transaction { id, id_from_client: false, condition: None, author: None, ops };
        self.shared.tables.borrow_mut().additions += 1;
        let Some((time, sum)) = self.peer.add_in_memory(tx, deadline).await else { return };
        let mut tables = self.shared.tables.borrow_mut();
        if tables.additions < sum || !tables.addition_times.insert(time) {
            self.shared.break_with(format!(
                "a counter in memory is {sum} at {time}, after {} additions",
                tables.additions
            ));
        }
        self.shared.count("additions in memory");
    }
}

/// Records the current rows.
async fn scan_shelf<P: Peer>(shared: &Shared, peer: &P, deadline: Instant) -> Result<(), Trouble> {
    let last_event = shared.tables.borrow().last_event;
    let mut scan = peer.scan(SHELF, Slice::ALL, When::Present, false, deadline).await?;
    if scan.until() < last_event {
        return Err(Trouble::Broken(format!("a scan at {} misses the event at {last_event}", scan.until())));
    }
    let mut rows = Vec::new();
    while let chunk @ [_, ..] = &scan.next().await?[..] {
        rows.extend(chunk.iter().map(|(key, time, _)| (key.clone(), *time)));
    }
    if !rows.is_sorted_by(|one, next| next.0 < one.0) {
        return Err(Trouble::Broken(format!("a descending scan has {rows:?}")));
    }
    shared.tables.borrow_mut().seen.push((scan.until(), rows.into_iter().collect()));
    shared.count("scans between events of tables");
    Ok(())
}

/// Compares all scans with the committed transactions. `deadline` returns the deadline of the next
/// request. An error other than [`Trouble::Broken`] means that the request should be retried.
pub async fn check_tables<P: Peer>(
    shared: &Shared,
    peer: &P,
    deadline: impl Fn() -> Instant,
) -> Result<(), Trouble> {
    let open: Vec<TxId> = shared.tables.borrow().open.keys().cloned().collect();
    for id in open {
        let answer = peer.status(id.clone(), deadline()).await?;
        shared.tables.borrow_mut().settle(&id, &answer);
    }
    // The scan fails if the table has been dropped.
    if P::OVER_COHORTS
        && let Err(broken @ Trouble::Broken(_)) = scan_shelf(shared, peer, deadline()).await
    {
        return Err(broken);
    }
    let mut tables = shared.tables.borrow_mut();
    tables.committed.sort_by_key(|(time, _)| *time);
    for (time, seen) in &tables.seen {
        let rows = tables.replay(*time).map_err(Trouble::Broken)?;
        if *seen != rows {
            return Err(Trouble::Broken(format!("a scan at {time} has {seen:?} instead of {rows:?}")));
        }
    }
    tables.replay(TxClock::MAX).map(drop).map_err(Trouble::Broken)
}
