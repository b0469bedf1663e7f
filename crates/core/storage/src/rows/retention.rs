//! MVCC garbage collection thresholds (*horizons*): the oldest readable timestamps, and therefore
//! which versions compaction may drop.

use super::codec::{
    decode_stamp, decode_time, has_origin, made_at, split_end_key, split_head_key, split_past_key,
    split_past_prefix,
};
use super::garbage::{CLIENT_OUTCOMES, Recount, lock};
use super::origins::{IndexEntry, LOSER};
use super::outcomes::Lifetime;
use crate::engine::{DropFilter, FilterUse, Keyspace};
use skein_model::system_tables::{ERASURES, REPLICATED_TOMBSTONES};
use skein_model::{TableId, TableState, TxClock};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, ThreadId};

/// The oldest readable timestamps. They only increase.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Horizons {
    /// The horizon for tables that are not in `tables`. It also ends the [`Lifetime`] of
    /// transaction outcomes.
    pub default: TxClock,
    /// Per-table horizons.
    pub tables: HashMap<TableId, TxClock>,
    /// The states of all tables that have ever been emptied, dropped or purged.
    pub states: BTreeMap<TableId, Arc<TableState>>,
}

impl Horizons {
    /// The oldest readable timestamp of a table.
    pub fn of(&self, table: TableId) -> TxClock {
        let horizon = self.tables.get(&table).copied().unwrap_or(self.default);
        self.states
            .get(&table)
            .map_or(horizon, |state| horizon.max(state.purged()).max(state.erased().horizon))
    }

    /// The timestamp up to which all erased versions have left the disks of all peers.
    pub(super) fn scrubbed(&self) -> TxClock {
        self.states.get(&ERASURES).map_or(TxClock::ZERO, |state| state.erased().scrubbed)
    }

    /// The timestamp up to which a table's erased ranges need not be remembered. The conditions of
    /// clients must notice an erasure for as long as they would notice a deletion.
    pub(super) fn erasures_end(&self, table: TableId) -> TxClock {
        if table.is_reserved() { self.scrubbed() } else { self.scrubbed().min(self.of(table)) }
    }

    /// Whether an entry belongs to an erased version. `None` if it belongs to no table that has
    /// erased ranges.
    pub(super) fn is_erased(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Option<bool> {
        let erased = |table| self.states.get(&table).map(|state| state.erased()).filter(|it| it.has_ranges());
        let (time, until) = match keyspace {
            Keyspace::Head => {
                let (table, row) = split_head_key(key)?;
                (decode_time(value)?, erased(table)?.until(table, row))
            }
            Keyspace::Past => {
                let (erased, (prefix, time)) = (erased(split_head_key(key)?.0)?, split_past_key(key)?);
                let (table, row) = split_past_prefix(prefix)?;
                (time, erased.until(table, &row))
            }
            Keyspace::Tx if let Some(IndexEntry { time, table, key, .. }) = IndexEntry::of_stored(key) => {
                (time, erased(table)?.until(table, key))
            }
            Keyspace::Tx => {
                let (_, table, row) = split_end_key(key)?;
                (decode_time(value)?, erased(table)?.until(table, row))
            }
            Keyspace::Meta => return None,
        };
        Some(until != TxClock::ZERO && time <= until)
    }

    /// The timestamp after which a table's tombstones are retained if they have an origin. Only
    /// replication between cells sees those that are older than the table's horizon.
    pub(super) fn of_replicated_tombstones(&self, table: TableId) -> TxClock {
        self.of(table).min(self.of(REPLICATED_TOMBSTONES))
    }

    /// The table's floor: the timestamp of its latest truncation that the horizon has passed.
    /// Earlier versions are not visible at any readable timestamp.
    pub(super) fn floor(&self, table: TableId) -> TxClock {
        self.states.get(&table).map_or(TxClock::ZERO, |state| state.emptied_by(self.of(table)))
    }

    /// If an entry's version was deleted by a table truncation, returns the table and the timestamp
    /// of the truncation.
    pub(super) fn emptied(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Option<(TableId, TxClock)> {
        if self.states.is_empty() {
            return None;
        }
        let (table, time) = match keyspace {
            Keyspace::Head => (split_head_key(key)?.0, decode_time(value)?),
            Keyspace::Past => (split_head_key(key)?.0, split_past_key(key)?.1),
            Keyspace::Tx => (split_end_key(key)?.1, decode_time(value)?),
            Keyspace::Meta => return None,
        };
        Some((table, self.states.get(&table)?.emptied_after(time)?))
    }

    /// Whether an entry belongs to a version before the [floor](Horizons::floor) of its table.
    pub(super) fn is_below_floor(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> bool {
        self.emptied(keyspace, key, value).is_some_and(|(table, emptied)| emptied <= self.of(table))
    }

    /// Whether an entry that was superseded, deleted or decided at `at` can be dropped.
    pub(super) fn frees(&self, keyspace: Keyspace, table: TableId, at: TxClock) -> bool {
        match keyspace {
            Keyspace::Head | Keyspace::Past => at <= self.of(table),
            Keyspace::Tx if table == CLIENT_OUTCOMES => at < Lifetime::ClientId.kept_from(self.default),
            Keyspace::Tx => at < self.default,
            Keyspace::Meta => false,
        }
    }

    /// Advances the given table's own horizon, creating it if necessary, or the default horizon if
    /// `table` is `None`.
    pub(super) fn raise(&mut self, table: Option<TableId>, to: TxClock) {
        match table {
            None => self.default = to.max(self.default),
            Some(table) => {
                let to = to.max(self.tables.get(&table).copied().unwrap_or(self.default));
                self.tables.insert(table, to);
            }
        }
    }

    /// Whether this entry can be dropped without affecting reads at any readable timestamp.
    ///
    /// A superseded version can be dropped once its successor's timestamp is at or before the
    /// horizon. A tombstone can be dropped once its own timestamp is at or before the horizon,
    /// unless another cell may still need it. An undecodable entry is kept, so that a read can
    /// report the corruption.
    pub(super) fn has_passed(&self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> bool {
        if self.is_below_floor(keyspace, key, value) || self.is_erased(keyspace, key, value) == Some(true) {
            return true;
        }
        let frees_tombstone = |table, time| match has_origin(value) {
            true => time <= self.of_replicated_tombstones(table),
            false => time <= self.of(table),
        };
        match keyspace {
            Keyspace::Head => match (split_head_key(key), decode_stamp(value)) {
                (Some((table, _)), Ok((time, live))) => !live && frees_tombstone(table, time),
                _ => false,
            },
            Keyspace::Past => match (split_head_key(key), split_past_key(key), decode_stamp(value)) {
                (Some((table, _)), Some((_, time)), Ok((superseded_at, live))) => {
                    superseded_at <= self.of(table) || !live && frees_tombstone(table, time)
                }
                _ => false,
            },
            Keyspace::Tx if key.first() == Some(&LOSER) => IndexEntry::of_stored(key)
                .is_some_and(|it| it.time < self.default || it.time <= self.of(it.table)),
            Keyspace::Tx => {
                made_at(key, value).is_some_and(|(time, life)| time < life.kept_from(self.default))
            }
            Keyspace::Meta => false,
        }
    }
}

/// Whether a version is a tombstone that the horizon has passed. Readers ignore it, so that results
/// do not depend on when compaction runs.
pub(super) fn is_forgotten_tombstone(time: TxClock, live: bool, horizon: TxClock) -> bool {
    !live && time <= horizon
}

/// A horizon update for one table, or for the default horizon if the table is `None`.
pub(super) type Raise = (Option<TableId>, TxClock);

/// The horizons used by compactions. Only durable horizons are used, so a crash cannot roll them
/// back.
pub(super) struct Retention {
    state: Mutex<State>,
}

struct State {
    durable: Arc<Horizons>,
    /// Horizon updates at positions that may not be durable yet, in order of position.
    pending: VecDeque<(u64, Raise)>,
    /// Like `pending`, but for table state updates.
    pending_states: VecDeque<(u64, TableId, Arc<TableState>)>,
    /// The thread that is running a full compaction, and the count of the entries that it retains.
    recount: Option<(ThreadId, Arc<Mutex<Recount>>)>,
}

impl State {
    /// Adopts the updates that have become durable.
    fn advance(&mut self, durable_position: u64) {
        while let Some((_, (table, to))) = self.pending.pop_front_if(|it| it.0 <= durable_position) {
            Arc::make_mut(&mut self.durable).raise(table, to);
        }
        while let Some((_, table, new)) = self.pending_states.pop_front_if(|it| it.0 <= durable_position) {
            Arc::make_mut(&mut self.durable).states.insert(table, new);
        }
    }
}

impl Retention {
    pub(super) fn new(durable: Horizons) -> Retention {
        let state = State {
            durable: Arc::new(durable),
            pending: VecDeque::new(),
            pending_states: VecDeque::new(),
            recount: None,
        };
        Retention { state: Mutex::new(state) }
    }

    /// Records horizon updates that are written at `position`.
    pub(super) fn note(&self, position: u64, raises: &[Raise]) {
        self.lock().pending.extend(raises.iter().map(|raise| (position, *raise)));
    }

    /// Records a table state that is written at `position`.
    pub(super) fn note_state(
        &self,
        position: u64,
        table: TableId,
        new: Arc<TableState>,
        durable_position: u64,
    ) {
        let mut state = self.lock();
        // This bounds the queue even if no compaction runs.
        state.advance(durable_position);
        state.pending_states.push_back((position, table, new));
    }

    /// Makes this thread's compaction count the entries that it retains. Background compactions do
    /// not count, because they see only a part of the keyspace.
    pub(super) fn count_with(&self, recount: Option<Arc<Mutex<Recount>>>) {
        self.lock().recount = recount.map(|recount| (thread::current().id(), recount));
    }

    /// The filter for one compaction, given the engine's durable position.
    pub(super) fn rule(&self, keyspace: Keyspace, durable_position: u64, used_for: FilterUse) -> DropFilter {
        let (horizons, recount) = {
            let mut state = self.lock();
            state.advance(durable_position);
            (state.durable.clone(), state.recount.clone())
        };
        let recount = recount
            .filter(|(owner, _)| used_for == FilterUse::Compaction && *owner == thread::current().id());
        Arc::new(move |key, value| {
            let drops = horizons.has_passed(keyspace, key, value.bytes);
            if let (false, Some((_, recount))) = (drops, &recount) {
                lock(recount).keep(key, value, &horizons);
            }
            drops
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}
