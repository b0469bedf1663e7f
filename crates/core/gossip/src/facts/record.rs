//! One peer's facts, stored in wire format.
//!
//! A record body is a sequence of entries in ascending key order:
//!
//! ```text
//! | key length u8 | key | counter varint | value length + 1, or 0 if retracted: varint | value |
//! ```

use super::forest::{Element, place_of};
use super::item::Item;
use super::version::Version;
use crate::addr::Addr;
use crate::wire::{DecodeError, Reader, Writer};
use bytes::{Buf as _, Bytes};
use skein_model::HostId;
use std::cmp::Ordering;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The maximum length of a fact's key, in bytes.
pub const KEY_BYTES_MAX: usize = 64;

/// The latest change to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The key.
    pub key: &'a str,
    /// The counter of the change that wrote the entry.
    pub counter: u64,
    /// The value; `None` when retracted.
    pub value: Option<&'a [u8]>,
}

/// An iterator over the entries in a validated body. On an unvalidated body, it stops at the first
/// malformed entry.
#[derive(Clone, Debug)]
pub struct Entries<'a> {
    left: &'a [u8],
}

/// Iterates over the entries of a body.
pub fn entries(body: &[u8]) -> Entries<'_> {
    Entries { left: body }
}

impl Entries<'_> {
    fn varint(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.left.try_get_u8().ok()?;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    fn next(&mut self) -> Option<Entry<'a>> {
        let length = self.left.try_get_u8().ok()?;
        let key = std::str::from_utf8(self.left.split_off(..usize::from(length))?).ok()?;
        let counter = self.varint()?;
        let value = match self.varint()?.checked_sub(1) {
            None => None,
            Some(length) => Some(self.left.split_off(..usize::try_from(length).ok()?)?),
        };
        Some(Entry { key, counter, value })
    }
}

/// Encodes an entry.
pub fn write(entry: Entry<'_>, body: &mut Writer) {
    body.u8(entry.key.len() as u8);
    body.raw(entry.key.as_bytes());
    body.varint(entry.counter);
    match entry.value {
        None => body.varint(0),
        Some(value) => {
            body.varint(value.len() as u64 + 1);
            body.raw(value);
        }
    }
}

/// Validates a record body at version `counter`. Entries must be complete, keys must be 1 to
/// [`KEY_BYTES_MAX`] bytes long and in ascending order, and counters must be between 1 and
/// `counter`.
pub fn check(body: &Bytes, counter: u64) -> Result<(), DecodeError> {
    let mut reader = Reader::over(body.clone());
    let mut last = Bytes::new();
    while reader.remaining() > 0 {
        let length = usize::from(reader.u8("a key's length")?);
        if length == 0 || length > KEY_BYTES_MAX {
            return Err(DecodeError::Range("a key's length"));
        }
        let key = reader.bytes(length, "a key")?;
        if std::str::from_utf8(&key).is_err() || key <= last {
            return Err(DecodeError::Range("a key"));
        }
        last = key;
        let written = reader.varint("an entry's counter")?;
        if written == 0 || written > counter {
            return Err(DecodeError::Range("an entry's counter"));
        }
        match reader.varint("a value's length")?.checked_sub(1) {
            None => {}
            Some(length) => {
                let length = usize::try_from(length).map_err(|_| DecodeError::Range("a value's length"))?;
                reader.bytes(length, "a value")?;
            }
        }
    }
    Ok(())
}

/// One peer's facts at one version.
///
/// A given version of a record is identical on all peers, because changes are applied without gaps
/// or not at all. As a result, the version alone determines what a peer lacks (as in van Renesse et
/// al., "Efficient Reconciliation and Flow Control for Anti-Entropy Protocols", 2008), and all
/// peers can discard a retraction at the same version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The owner of the record.
    pub host: HostId,
    /// The address on which the owner accepts gossip.
    pub addr: Addr,
    /// The version of the owner's latest change.
    pub version: Version,
    /// Retractions up to this counter have been discarded; a peer with an older version needs the
    /// whole record.
    pub floor: u64,
    fingerprint: u64,
    body: Box<[u8]>,
}

impl Record {
    /// Creates a record from a validated body.
    pub fn new(host: HostId, addr: Addr, version: Version, floor: u64, body: &[u8]) -> Self {
        let mut record = Self { host, addr, version, floor, fingerprint: 0, body: body.into() };
        record.fingerprint = record.hash();
        record
    }

    fn hash(&self) -> u64 {
        let mut about = [0_u8; 50];
        let mut rest = &mut about[..];
        for number in [place_of(self.host), self.version.incarnation, self.version.counter, self.floor] {
            let (front, back) = rest.split_at_mut(8);
            front.copy_from_slice(&number.to_le_bytes());
            rest = back;
        }
        rest.copy_from_slice(&self.addr.octets());
        // Never return 0, so that a single element's sum differs from the empty sum.
        xxh3_64_with_seed(&self.body, xxh3_64_with_seed(&about, 0)).max(1)
    }

    /// The encoded entries.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// The entries in ascending key order, including retractions.
    pub fn entries(&self) -> Entries<'_> {
        entries(&self.body)
    }

    /// The facts in ascending key order.
    pub fn facts(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.entries().filter_map(|entry| entry.value.map(|value| (entry.key, value)))
    }

    /// The value of a fact.
    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.facts().find(|(its, _)| *its == key).map(|(_, value)| value)
    }

    /// Returns the record with `changes` applied. `changes` must be a validated body that includes
    /// at least every change made since this record's version.
    pub fn after(&self, version: Version, floor: u64, changes: &[u8]) -> Record {
        let mut body = Writer::bare(self.body.len() + changes.len());
        let (mut ours, mut theirs) = (self.entries().peekable(), entries(changes).peekable());
        loop {
            let order = match (ours.peek(), theirs.peek()) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(a), Some(b)) => a.key.cmp(b.key),
            };
            let entry = match order {
                Ordering::Less => ours.next(),
                Ordering::Greater => theirs.next(),
                Ordering::Equal => {
                    let (a, b) = (ours.next(), theirs.next());
                    if b.map(|it| it.counter) < a.map(|it| it.counter) { a } else { b }
                }
            };
            match entry {
                Some(it) if it.value.is_some() || it.counter > floor => write(it, &mut body),
                _ => {}
            }
        }
        Record::new(self.host, self.addr, version, floor, &body.finish())
    }

    /// Returns a copy in which every fact is rewritten at `version`. A peer with any older version
    /// must then fetch the full record.
    pub fn restated(&self, addr: Addr, version: Version) -> Record {
        let mut body = Writer::bare(self.body.len() + 8);
        for (key, value) in self.facts() {
            write(Entry { key, counter: version.counter, value: Some(value) }, &mut body);
        }
        Record::new(self.host, addr, version, version.counter, &body.finish())
    }

    /// Breaks a tie between different bodies with the same version. The rule is arbitrary, but must
    /// be the same on all peers.
    pub fn beats(&self, other: &Record) -> bool {
        (&self.body, self.addr, self.floor) > (&other.body, other.addr, other.floor)
    }
}

impl Element for Record {
    fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    fn version(&self) -> Version {
        self.version
    }

    fn item(&self, since: Version) -> Item {
        let Record { host, addr, version, floor, .. } = *self;
        if since.incarnation != version.incarnation || since.counter < floor || since >= version {
            let body = Bytes::copy_from_slice(&self.body);
            return Item::Whole { host, addr, version, floor, body };
        }
        let mut changes = Writer::bare(64);
        self.entries().filter(|it| it.counter > since.counter).for_each(|it| write(it, &mut changes));
        Item::Changes { host, version, base: since.counter, floor, changes: changes.finish() }
    }

    fn heap_bytes(&self) -> usize {
        self.body.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    pub fn addr() -> Addr {
        SocketAddr::from(([127, 0, 0, 1], 7000)).into()
    }

    fn body(entries: &[(&str, u64, Option<&str>)]) -> Bytes {
        let mut body = Writer::bare(0);
        for (key, counter, value) in entries {
            write(Entry { key, counter: *counter, value: value.map(str::as_bytes) }, &mut body);
        }
        body.finish()
    }

    fn version(counter: u64) -> Version {
        Version { incarnation: 9, counter }
    }

    #[test]
    fn changes_since_a_version_bring_its_record_to_the_owners() {
        let then =
            Record::new(HostId(1), addr(), version(2), 0, &body(&[("a", 1, Some("x")), ("b", 2, Some("y"))]));
        let now = then.after(version(5), 0, &body(&[("a", 5, None), ("c", 4, Some("z"))]));
        let Item::Changes { base: 2, changes, .. } = now.item(version(2)) else {
            panic!("not the changes alone")
        };
        assert_eq!(changes, body(&[("a", 5, None), ("c", 4, Some("z"))]));
        assert_eq!(then.after(version(5), 0, &changes), now);
        assert_eq!(now.facts().collect::<Vec<_>>(), [("b", &b"y"[..]), ("c", &b"z"[..])]);
    }

    #[test]
    fn who_is_behind_the_forgotten_retractions_gets_the_whole() {
        let then =
            Record::new(HostId(1), addr(), version(2), 0, &body(&[("a", 1, Some("x")), ("b", 2, Some("y"))]));
        let now = then.after(version(6), 5, &body(&[("a", 5, None), ("d", 6, Some("new"))]));
        assert_eq!(now.entries().map(|it| it.key).collect::<Vec<_>>(), ["b", "d"]);
        assert!(matches!(now.item(version(4)), Item::Whole { .. }));
        assert!(matches!(now.item(version(5)), Item::Changes { .. }));
        assert!(matches!(now.item(Version { incarnation: 8, counter: 6 }), Item::Whole { .. }));
    }

    #[test]
    fn what_differs_in_anything_differs_in_its_fingerprint() {
        let record = |host, counter, floor, text| {
            Record::new(HostId(host), addr(), version(counter), floor, &body(&[("a", 1, Some(text))]))
                .fingerprint()
        };
        let one = record(1, 2, 0, "x");
        assert_eq!(one, record(1, 2, 0, "x"));
        for other in [record(2, 2, 0, "x"), record(1, 3, 0, "x"), record(1, 2, 1, "x"), record(1, 2, 0, "y")]
        {
            assert_ne!(one, other);
        }
    }

    #[test]
    fn bodies_that_no_owner_writes_are_refused() {
        assert_eq!(check(&body(&[("a", 1, Some("")), ("b", 7, None)]), 7), Ok(()));
        assert!(check(&body(&[("a", 8, None)]), 7).is_err(), "written after the version");
        assert!(check(&body(&[("a", 0, None)]), 7).is_err(), "counter 0");
        assert!(check(&body(&[("b", 1, None), ("a", 1, None)]), 7).is_err(), "keys out of order");
        assert!(check(&body(&[("a", 1, None), ("a", 1, None)]), 7).is_err(), "a key twice");
        assert!(check(&body(&[("", 1, None)]), 7).is_err(), "an empty key");
        assert!(check(&body(&[(&"k".repeat(65), 1, None)]), 7).is_err(), "a long key");
        assert!(check(&Bytes::from_static(&[1, 0xFF, 1, 0]), 7).is_err(), "not UTF-8");
        let whole = body(&[("key", 3, Some("value"))]);
        for cut in 1..whole.len() {
            assert!(check(&whole.slice(..cut), 7).is_err(), "cut at {cut}");
        }
    }
}
