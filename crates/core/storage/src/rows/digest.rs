//! A checksum of a whole store, for consistency checks between replicas.

use super::transfer::is_left_behind;
use super::{Rows, RowsError, codec, meta, retention::Horizons};
use crate::engine::{ENGINE_KEY, Keyspace, View};
use bytes::Bytes;
use skein_model::{TableId, TxClock};
use std::fmt;
use std::ops::Bound;
use xxhash_rust::xxh3::Xxh3;

/// A hash of the state that is identical on replicas that have applied the same entries: current
/// and superseded versions, transaction outcomes, undecided transactions, the ceiling and the
/// horizons. Entries behind the horizons are excluded, because each replica drops them at a
/// different time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Digest {
    /// The sum of the per-entry hashes.
    pub hash: u128,
    /// The number of entries.
    pub entries: u64,
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x} over {} entries", self.hash, self.entries)
    }
}

impl Rows {
    /// Computes the digest of everything applied so far. Blocks while reading the entire store.
    pub fn digest(&self) -> Result<Digest, RowsError> {
        let view = self.engine().view()?;
        let (meta, _) = meta::load(&*view)?;
        of(&*view, &meta.horizons)
    }
}

/// A superseded version that records the wrong timestamp for its successor. Retention would drop it
/// too early or too late.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misdated {
    /// The row's table and key.
    pub row: (TableId, Bytes),
    /// The version's timestamp.
    pub time: TxClock,
    /// The recorded and actual successor timestamps.
    pub superseded: (TxClock, TxClock),
}

impl fmt::Display for Misdated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Misdated { row: (table, key), time, superseded: (said, found) } = self;
        write!(
            f,
            "version {time} of {key:?} in {table} has the wrong end timestamp: {said} instead of \
             {found}"
        )
    }
}

impl Rows {
    /// Finds the first superseded version with an incorrect successor timestamp, if any. Blocks
    /// while reading the entire history.
    pub fn misdated(&self) -> Result<Option<Misdated>, RowsError> {
        let view = self.engine().view()?;
        let (meta, _) = meta::load(&*view)?;
        // The successor version. A row's versions are read newest first.
        let mut after: Option<(Bytes, TxClock)> = None;
        for entry in view.range(Keyspace::Past, Bound::Unbounded, Bound::Unbounded) {
            let (past_key, value) = entry?;
            let damaged = |error| RowsError::undecodable(Keyspace::Past, &past_key, error);
            let (said, _) = codec::decode_stamp(&value).map_err(damaged)?;
            let Some((prefix, time)) = codec::split_past_key(&past_key) else { continue };
            let Some((table, key)) = codec::split_past_prefix(prefix) else { continue };
            let found = match &after {
                Some((row, time)) if row[..] == *prefix => Some(*time),
                _ => {
                    let head = view.get(Keyspace::Head, &codec::head_key(table, &key))?;
                    head.map(|head| codec::decode_stamp(&head))
                        .transpose()
                        .map_err(damaged)?
                        .map(|(time, _)| time)
                }
            };
            // Do not check a version outside the retention window, because its successor may
            // already have been garbage-collected.
            let passed = is_left_behind(&meta.horizons, Keyspace::Past, &past_key, &value);
            if let Some(found) = found.filter(|found| *found != said && !passed) {
                let row = (table, Bytes::copy_from_slice(&key));
                return Ok(Some(Misdated { row, time, superseded: (said, found) }));
            }
            after = Some((past_key.slice_ref(prefix), time));
        }
        Ok(None)
    }
}

/// The digest of a view with these horizons.
pub(super) fn of(view: &dyn View, horizons: &Horizons) -> Result<Digest, RowsError> {
    let mut digest = Digest::default();
    for keyspace in Keyspace::ALL {
        let from: &[u8] = if keyspace == Keyspace::Meta { &[ENGINE_KEY + 1] } else { &[] };
        for entry in view.range(keyspace, Bound::Included(from), Bound::Unbounded) {
            let (key, value) = entry?;
            let counts = match keyspace {
                Keyspace::Meta => meta::is_replicated(&key),
                _ => !is_left_behind(horizons, keyspace, &key, &value),
            };
            if counts {
                let value = match keyspace {
                    Keyspace::Head | Keyspace::Past => {
                        codec::plain(value).map_err(|e| RowsError::undecodable(keyspace, &key, e))?
                    }
                    Keyspace::Tx | Keyspace::Meta => value,
                };
                let mut hash = Xxh3::new();
                update(&mut hash, keyspace, &key, &value);
                // Combine the hashes by addition, which is order-independent. XOR is also
                // order-independent, but duplicate entries would cancel out.
                digest.hash = digest.hash.wrapping_add(hash.digest128());
                digest.entries += 1;
            }
        }
    }
    Ok(digest)
}

/// Adds an entry to a hash. Including the lengths makes the encoding unambiguous.
pub(super) fn update(hash: &mut Xxh3, keyspace: Keyspace, key: &[u8], value: &[u8]) {
    hash.update(&[keyspace.slot() as u8]);
    hash.update(&(key.len() as u64).to_le_bytes());
    hash.update(key);
    hash.update(&(value.len() as u64).to_le_bytes());
    hash.update(value);
}
