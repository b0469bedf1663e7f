//! Anti-entropy between two cells: finds the rows that differ with little traffic, by comparing
//! hashes of key ranges and then of buckets. The crate's `README.md` describes the protocol.

use super::listings::{DivergentWriteEntry, ListPage};
use crate::rules::bounded::at_most;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_api::geo::checks::DifferenceKind;
use skein_catalog::geo::watermarks::Watermarks;
use skein_model::{Conflict, ContentType, KeyRange, Origin, Ttl, TxClock, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;

/// The approximate number of rows per bucket.
const BUCKET_ROWS: usize = 100;
/// The maximum number of buckets in a span.
pub(crate) const BUCKETS_MAX: usize = 1 << 10;
/// The maximum number of versions per span in the requesting cell.
pub(crate) const SPAN_ROWS: usize = 100_000;

/// A request that a check or a listing sends to another cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CheckQuestion {
    /// Asks what, if anything, currently prevents the range at this index from being compared.
    Obstacle(usize),
    /// Requests a span's per-bucket checksums, unless the checksum of the whole span matches `sum`.
    Sums { span: SpanWanted, sum: u64 },
    /// Asks how the given buckets differ from the sender's buckets.
    Buckets {
        span: SpanWanted,
        #[serde(deserialize_with = "of_one_span")]
        known: Fingerprints,
    },
    /// Asks whether a range still has all tombstones after this timestamp.
    Remembers { range: usize, since: TxClock },
    /// Lists conflicts, starting at the given key in the conflict table.
    Conflicts(Bytes),
    /// Requests the number of conflicts since this timestamp.
    ConflictsSince(TxClock),
    /// Lists divergent writes and their resolution notes. `keys` applies to the part of the key
    /// after the group name, and must stay within one table if the cells' table IDs differ.
    DivergentWrites { keys: KeyRange, with_values: bool },
}

/// The response to the [`CheckQuestion`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CheckResponse {
    Obstacle(Option<String>),
    Sums { extent: SpanExtent, sums: Vec<[u8; 4]> },
    Buckets { extent: SpanExtent, difference: BucketDifference },
    Remembers(bool),
    Conflicts(ListPage<Conflict>),
    ConflictsSince(u64),
    DivergentWrites(ListPage<DivergentWriteEntry>),
}

/// The 32-bit row fingerprints for selected buckets. Byte arrays encode more compactly than
/// integers.
pub(crate) type Fingerprints = BTreeMap<usize, BTreeSet<[u8; 4]>>;

/// Deserialises fingerprints, and fails if there are more than one span can contain. The limit is
/// needed because they take many times their encoded size in memory.
fn of_one_span<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Fingerprints, D::Error> {
    let buckets: Vec<(usize, Vec<[u8; 4]>)> = at_most(BUCKETS_MAX, from)?;
    if SPAN_ROWS < buckets.iter().map(|(_, prints)| prints.len()).sum() {
        return Err(serde::de::Error::custom("the number of fingerprints exceeds the row limit of a span"));
    }
    Ok(buckets.into_iter().map(|(bucket, prints)| (bucket, prints.into_iter().collect())).collect())
}

/// A contiguous span of keys within a range, and the parameters for reading it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpanWanted {
    pub(crate) range: usize,
    pub(crate) keys: KeyRange,
    pub(crate) at: TxClock,
    pub(crate) rows_max: usize,
    pub(crate) buckets: usize,
    pub(crate) hashing: RowHashing,
}

/// The part of a span that a cell has read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpanExtent {
    /// The exclusive end key, if the cell stopped early.
    pub(crate) stop: Option<Bytes>,
    pub(crate) sum: u64,
}

/// The rows in the selected buckets that exist in only one of the two cells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BucketDifference {
    /// The rows that only the responding cell has.
    extra: Vec<(Bytes, SeenVersion)>,
    /// The rows that only the requesting cell has.
    #[serde(deserialize_with = "of_one_span")]
    lacking: Fingerprints,
}

/// The row hashing parameters shared by both cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RowHashing {
    /// A random key, so that clients cannot craft rows whose hashes cancel out.
    pub(crate) secret: [u64; 2],
    /// Whether values are included in the hash.
    pub(crate) deep: bool,
    /// Values that expire at or before this timestamp are treated as deleted. This is the later of
    /// the two cuts, because each cell deletes expired values independently.
    pub(crate) live_at: TxClock,
}

/// The newest version of a row in one cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeenVersion {
    pub(crate) origin: Origin,
    /// `None` for a deletion, and for a value that has expired.
    pub(crate) hash: Option<u64>,
}

impl RowHashing {
    /// Hashes a version.
    pub(crate) fn see(
        &self,
        key: &[u8],
        origin: Origin,
        value: Option<&Value>,
        ttl: Option<Ttl>,
    ) -> SeenVersion {
        let value = value.filter(|_| ttl.is_none_or(|it| self.live_at < it.end(origin.time)));
        let hash = value.map(|value| {
            #[expect(deprecated, reason = "its successor takes no key, and may change between releases")]
            let mut hasher = std::hash::SipHasher::new_with_keys(self.secret[0], self.secret[1]);
            let (ttl, deadline) = ttl.map_or((0, 0), |ttl| (ttl.to_bits(), ttl.deadline.0));
            let sizes = (key.len() as u64) << 32 | u64::from(ttl);
            hasher
                .write([origin.time.0, origin.site.0, sizes, deadline].map(u64::to_le_bytes).as_flattened());
            hasher.write(key);
            if self.deep {
                if let ContentType::Other(name) | ContentType::Large(name) = &value.content_type {
                    hasher.write(name.as_bytes());
                }
                hasher.write(&[0xFF]);
                hasher.write(&value.bytes);
            }
            hasher.finish()
        });
        SeenVersion { origin, hash }
    }
}

/// The versions for a contiguous span of keys. The keys are copied to avoid pinning storage blocks.
#[derive(Debug, Default)]
pub(crate) struct KeySpan {
    keys: Vec<u8>,
    /// The versions, each with the byte range of its key.
    rows: Vec<(std::ops::Range<u32>, SeenVersion)>,
    /// The exclusive end key, if the span ends earlier than requested.
    pub(crate) stop: Option<Bytes>,
}

/// A row that may differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SuspectRow {
    pub(crate) key: Bytes,
    pub(crate) own: Option<SeenVersion>,
    /// The other cell's version, or `None` if it is not known yet.
    pub(crate) theirs: Option<SeenVersion>,
}

fn fingerprint(hash: u64, buckets: usize) -> (usize, [u8; 4]) {
    ((hash >> 32) as usize % buckets, (hash as u32).to_le_bytes())
}

impl KeySpan {
    /// Appends a row. Keys must be added in ascending order.
    pub(crate) fn push(&mut self, key: &[u8], version: SeenVersion) {
        let start = self.keys.len() as u32;
        self.keys.extend_from_slice(key);
        self.rows.push((start..self.keys.len() as u32, version));
    }

    /// The number of versions, and their total key size in bytes.
    pub(crate) fn size(&self) -> (usize, usize) {
        (self.rows.len(), self.keys.len())
    }

    fn key(&self, place: &std::ops::Range<u32>) -> &[u8] {
        &self.keys[place.start as usize..place.end as usize]
    }

    fn before(&self, key: &[u8]) -> usize {
        self.rows.partition_point(|(place, _)| self.key(place) < key)
    }

    /// The live rows and their hashes.
    fn live(&self) -> impl Iterator<Item = (&[u8], SeenVersion, u64)> {
        self.rows.iter().filter_map(|(place, version)| Some((self.key(place), *version, version.hash?)))
    }

    /// The number of live rows in the given key range.
    pub(crate) fn count(&self, from: &[u8], end: Option<&Bytes>) -> u64 {
        let rows = &self.rows[self.before(from)..end.map_or(self.rows.len(), |end| self.before(end))];
        rows.iter().filter(|(_, version)| version.hash.is_some()).count() as u64
    }

    /// Truncates the span at the key where the other cell stopped.
    pub(crate) fn shorten(&mut self, stop: Option<Bytes>) {
        if let Some(stop) = stop {
            self.rows.truncate(self.before(&stop));
            self.stop = Some(stop);
        }
    }

    /// The span's end key and checksum.
    pub(crate) fn extent(&self) -> SpanExtent {
        let sum = self.rows.iter().filter_map(|(_, version)| version.hash).fold(0, u64::wrapping_add);
        SpanExtent { stop: self.stop.clone(), sum }
    }

    /// The number of buckets to use for a span of this size.
    pub(crate) fn buckets(&self) -> usize {
        (self.rows.len() / BUCKET_ROWS).clamp(1, BUCKETS_MAX)
    }

    /// The sum of the fingerprints in each bucket.
    pub(crate) fn sums(&self, buckets: usize) -> Vec<[u8; 4]> {
        let mut sums = vec![0u32; buckets];
        for (bucket, print) in self.live().map(|(.., hash)| fingerprint(hash, buckets)) {
            sums[bucket] = sums[bucket].wrapping_add(u32::from_le_bytes(print));
        }
        sums.into_iter().map(u32::to_le_bytes).collect()
    }

    /// The fingerprints of the buckets whose sums differ in the other cell.
    pub(crate) fn fingerprints(&self, theirs: &[[u8; 4]]) -> Fingerprints {
        let own = self.sums(theirs.len());
        let differing = (0..own.len()).filter(|bucket| own[*bucket] != theirs[*bucket]);
        let mut known: Fingerprints = differing.map(|bucket| (bucket, BTreeSet::new())).collect();
        for (bucket, print) in self.live().map(|(.., hash)| fingerprint(hash, own.len())) {
            if let Some(prints) = known.get_mut(&bucket) {
                prints.insert(print);
            }
        }
        known
    }

    /// Compares some buckets with the requesting cell's fingerprints.
    pub(crate) fn difference(&self, buckets: usize, known: &Fingerprints) -> BucketDifference {
        let (mut extra, mut lacking) = (Vec::new(), known.clone());
        for (key, version, hash) in self.live() {
            let (bucket, print) = fingerprint(hash, buckets);
            if lacking.get_mut(&bucket).is_some_and(|prints| !prints.remove(&print)) {
                extra.push((Bytes::copy_from_slice(key), version));
            }
        }
        lacking.retain(|_, prints| !prints.is_empty());
        BucketDifference { extra, lacking }
    }

    /// Returns the rows whose hashes differ between the two cells, in key order. Returns `None` if
    /// those rows do not account for the other cell's checksum, which indicates a fingerprint
    /// collision.
    pub(crate) fn suspects(
        &self,
        buckets: usize,
        difference: BucketDifference,
        their_sum: u64,
    ) -> Option<Vec<SuspectRow>> {
        let (mut sum, mut suspects) = (0u64, Vec::new());
        for (key, theirs) in difference.extra {
            sum = sum.wrapping_add(theirs.hash?);
            let own = self.rows.get(self.before(&key)).filter(|(place, _)| self.key(place) == key);
            suspects.push(SuspectRow { own: own.map(|(_, own)| *own), theirs: Some(theirs), key });
        }
        for (key, own, hash) in self.live() {
            let (bucket, print) = fingerprint(hash, buckets);
            if difference.lacking.get(&bucket).is_some_and(|prints| prints.contains(&print)) {
                suspects.push(SuspectRow { key: Bytes::copy_from_slice(key), own: Some(own), theirs: None });
            } else {
                sum = sum.wrapping_add(hash);
            }
        }
        // Use a stable sort, so that deduplication keeps the first entry for each key, which has
        // both cells' versions.
        suspects.sort_by(|a, b| a.key.cmp(&b.key));
        suspects.dedup_by(|a, b| a.key == b.key);
        (sum == their_sum).then_some(suspects)
    }
}

/// The result of comparing one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RowVerdict {
    Same,
    /// A version of the row is still being replicated to the other cell.
    InTransit,
    Differs(DifferenceKind),
}

/// A range's watermarks in the local and remote cells, each as of that cell's cut.
#[derive(Debug, Clone)]
pub(crate) struct BothMarks {
    pub(crate) own: Watermarks,
    pub(crate) theirs: Watermarks,
}

impl BothMarks {
    /// Compares the versions of a row.
    pub(crate) fn judge(&self, own: Option<SeenVersion>, theirs: Option<SeenVersion>) -> RowVerdict {
        let is_common = |it: &SeenVersion| self.own.cover(it.origin) && self.theirs.cover(it.origin);
        let rank = |it: SeenVersion| (it.origin, it.hash.is_none());
        RowVerdict::Differs(match (own, theirs) {
            _ if own.and_then(|it| it.hash) == theirs.and_then(|it| it.hash) => return RowVerdict::Same,
            _ if own.map(rank) == theirs.map(rank) => DifferenceKind::Damaged,
            _ if !own.iter().chain(&theirs).all(is_common) => return RowVerdict::InTransit,
            (None, _) => DifferenceKind::MissingHere,
            (_, None) => DifferenceKind::MissingThere,
            _ if own.map(rank) < theirs.map(rank) => DifferenceKind::OlderHere,
            _ => DifferenceKind::OlderThere,
        })
    }
}

/// Given two cells with the watermarks `ahead` and `behind`, returns the timestamp after which the
/// first may have deletions that the second has not received. If a row is missing from the first
/// cell, it may have been either lost or deleted. It can be considered lost only if that cell still
/// has all tombstones after this timestamp.
pub(crate) fn unsent_after(ahead: &Watermarks, behind: &Watermarks) -> Option<TxClock> {
    ahead.0.iter().filter(|(site, time)| behind.of(**site) < **time).map(|(site, _)| behind.of(*site)).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::messages::{QUESTION_BYTES_MAX, VERSION, pack, unpack};
    use proptest::prelude::*;
    use skein_api::geo::checks::DifferenceKind::*;
    use skein_model::SiteId;

    const HASHING: RowHashing = RowHashing { secret: [1, 2], deep: true, live_at: TxClock(5_000_000) };

    fn see(key: &[u8], time: u64, value: Option<&'static str>) -> SeenVersion {
        let value = value.map(|it| Value { content_type: ContentType::Json, bytes: it.into() });
        HASHING.see(key, Origin { time: TxClock(time), site: SiteId(1) }, value.as_ref(), None)
    }

    /// Builds a span from numbered rows, each with a timestamp and a flag for whether it has a
    /// value.
    fn span(rows: impl IntoIterator<Item = (u32, (u64, bool))>) -> KeySpan {
        let mut span = KeySpan::default();
        for (key, (time, is_live)) in rows {
            span.push(&key.to_be_bytes(), see(&key.to_be_bytes(), time, is_live.then_some("1")));
        }
        span
    }

    /// Returns the keys of the suspect rows, and the number of bytes transferred.
    fn exchange(own: &KeySpan, theirs: &KeySpan) -> (Vec<Bytes>, usize) {
        let sums = theirs.sums(own.buckets());
        let known = own.fingerprints(&sums);
        let difference = theirs.difference(sums.len(), &known);
        let bytes =
            pack(VERSION, &sums).len() + pack(VERSION, &known).len() + pack(VERSION, &difference).len();
        let sum = theirs.extent().sum;
        assert_eq!(own.suspects(sums.len(), difference.clone(), sum ^ 1), None);
        (own.suspects(sums.len(), difference, sum).unwrap().into_iter().map(|it| it.key).collect(), bytes)
    }

    proptest! {
        #[test]
        fn exactly_the_rows_with_other_values_are_suspects(
            base in prop::collection::btree_map(0..600u32, (1..3u64, any::<bool>()), 0..500),
            changes in prop::collection::btree_map(0..600u32, prop::option::of((1..3u64, any::<bool>())), 0..20),
        ) {
            let mut other = base.clone();
            for (key, change) in changes {
                _ = match change {
                    Some(version) => other.insert(key, version),
                    None => other.remove(&key),
                };
            }
            let differs = |key: &u32| base.get(key).filter(|it| it.1) != other.get(key).filter(|it| it.1);
            let expected: Vec<Bytes> = (0..600).filter(differs).map(|it| it.to_be_bytes().to_vec().into()).collect();
            prop_assert_eq!(exchange(&span(base), &span(other)).0, expected);
        }
    }

    /// A table with 100 million rows consists of 1,000 spans of this size.
    #[test]
    fn ten_differences_in_a_full_span_cost_less_than_14_kb() {
        let rows =
            |changed| (0..100_000).map(move |key| (key, (if key % 10_000 == 7 { changed } else { 1 }, true)));
        let (suspects, bytes) = exchange(&span(rows(1)), &span(rows(2)));
        assert_eq!(suspects.len(), 10);
        assert!(bytes < 14_000, "{bytes}");
    }

    #[test]
    fn a_question_with_more_fingerprints_than_a_span_has_is_refused() {
        let is_decoded = |buckets: usize, prints: u32| {
            let known = (0..buckets).map(|it| (it, (0..prints).map(u32::to_le_bytes).collect())).collect();
            let (keys, at) = (KeyRange::ALL, TxClock(1));
            let span = SpanWanted { range: 0, keys, at, rows_max: 1, buckets: 1, hashing: HASHING };
            let question = CheckQuestion::Buckets { span, known };
            unpack(&pack(VERSION, &question), QUESTION_BYTES_MAX) == Ok(question)
        };
        assert!(is_decoded(BUCKETS_MAX, 1) && is_decoded(1_000, 100));
        assert!(!is_decoded(BUCKETS_MAX + 1, 1) && !is_decoded(1_000, 101));
    }

    #[test]
    fn only_versions_that_both_cells_should_have_differ() {
        let marks = |time| Watermarks::default().with(SiteId(1), TxClock(time));
        let both = BothMarks { own: marks(20), theirs: marks(10) };
        let [value, deletion] = [Some("1"), None].map(|it| move |time| Some(see(b"k", time, it)));
        for (own, theirs, verdict) in [
            (value(5), value(5), RowVerdict::Same),
            (deletion(5), None, RowVerdict::Same),
            (deletion(5), deletion(6), RowVerdict::Same),
            (value(11), value(5), RowVerdict::InTransit),
            (deletion(11), value(5), RowVerdict::InTransit),
            (value(11), None, RowVerdict::InTransit),
            (value(10), None, RowVerdict::Differs(MissingThere)),
            (None, value(5), RowVerdict::Differs(MissingHere)),
            (value(5), deletion(5), RowVerdict::Differs(OlderHere)),
            (value(6), deletion(5), RowVerdict::Differs(OlderThere)),
            (value(11), Some(see(b"k", 11, Some("2"))), RowVerdict::Differs(Damaged)),
        ] {
            assert_eq!(both.judge(own, theirs), verdict, "{own:?} {theirs:?}");
        }
        assert_eq!(unsent_after(&both.own, &both.theirs), Some(TxClock(10)));
        assert_eq!(unsent_after(&both.theirs, &both.own), None);
    }

    #[test]
    fn a_value_that_expires_by_the_later_cut_counts_as_deleted() {
        let value = Value { content_type: ContentType::Json, bytes: "1".into() };
        let ttl = Some(Ttl::fixed(4));
        let see =
            |time| HASHING.see(b"k", Origin { time: TxClock(time), site: SiteId(1) }, Some(&value), ttl);
        assert!(see(1_000_000).hash.is_none() && see(1_000_001).hash.is_some());
    }
}
