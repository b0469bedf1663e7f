//! Builds responses in an anti-entropy exchange (range-based set reconciliation). Each response
//! depends only on the incoming message and local data, so no per-neighbour state is kept, and a
//! lost message only delays repair until the next exchange.

use super::forest::{DEPTH_MAX, Element, Forest, Prefix, short};
use super::item::Item;
use super::message::{FactsMessage, List, Range, Set};
use super::version::Version;

/// The maximum size of the ranges, lists and versions in one response, in bytes.
const TALK_BYTES_MAX: usize = 48 << 10;

/// A response under construction. Anything that does not fit is omitted, and `more` is set.
#[derive(Debug)]
pub struct FactsResponse<'a, E> {
    forest: &'a Forest<E>,
    set: Set,
    salt: u16,
    list_max: usize,
    ranges: Vec<Range>,
    lists: Vec<List>,
    have: Vec<(u64, Version)>,
    /// Items that the other side lacks.
    pub items: Vec<Item>,
    more: bool,
    talk: usize,
    room: usize,
}

impl<'a, E: Element> FactsResponse<'a, E> {
    /// An empty response with room for `room` bytes of items.
    pub fn new(forest: &'a Forest<E>, set: Set, salt: u16, list_max: usize, room: usize) -> Self {
        let (ranges, lists, have, items) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        Self {
            forest,
            set,
            salt,
            list_max,
            ranges,
            lists,
            have,
            items,
            more: false,
            talk: TALK_BYTES_MAX,
            room,
        }
    }

    fn talks(&mut self, bytes: usize) -> bool {
        let fits = bytes <= self.talk;
        self.talk = self.talk.saturating_sub(if fits { bytes } else { 0 });
        self.more |= !fits;
        fits
    }

    /// Adds an item if there is room.
    pub fn give(&mut self, item: Item) -> bool {
        let bytes = item.bytes_about();
        if bytes > self.room {
            self.more = true;
            return false;
        }
        self.room -= bytes;
        self.items.push(item);
        true
    }

    fn have(&mut self, place: u64, version: Version) {
        if self.talks(28) {
            self.have.push((place, version));
        }
    }

    /// Responds to a range whose sums differ.
    pub fn differ(&mut self, prefix: Prefix, theirs_is_empty: bool) {
        if theirs_is_empty {
            for (_, element) in self.forest.range(prefix) {
                if !self.give(element.item(Version::NONE)) {
                    break;
                }
            }
        } else if prefix.depth == DEPTH_MAX || self.forest.at_most(prefix, self.list_max) {
            let salt = self.salt;
            let elements: Vec<_> =
                self.forest.range(prefix).map(|(place, it)| (place, short(it.fingerprint(), salt))).collect();
            if self.talks(12 + 11 * elements.len()) {
                self.lists.push(List { prefix, elements });
            }
        } else if self.talks(60) {
            let subranges =
                self.forest.subranges(prefix).map(|sum| (sum != 0).then(|| short(sum, self.salt)));
            self.ranges.push(Range { prefix, subranges });
        }
    }

    /// Responds to the sums of a range's sixteen subranges. The sender shortened each sum to a
    /// digest using `salt`.
    pub fn compare(&mut self, range: &Range, salt: u16) {
        let ours = self.forest.subranges(range.prefix).map(|sum| (sum != 0).then(|| short(sum, salt)));
        for (at, (ours, theirs)) in ours.into_iter().zip(range.subranges).enumerate() {
            if let (true, Some(child)) = (ours != theirs, range.prefix.child(at)) {
                self.differ(child, theirs.is_none());
            }
        }
    }

    /// Responds to a complete list of the other side's elements in a range. `gone` returns the
    /// tombstone of a departed peer.
    pub fn check(&mut self, list: &List, salt: u16, gone: impl Fn(u64) -> Option<Item>) {
        let mut theirs = list.elements.iter().copied().peekable();
        let lacking = |response: &mut Self, place| match gone(place) {
            Some(item) => drop(response.give(item)),
            None => response.have(place, Version::NONE),
        };
        for (place, element) in self.forest.range(list.prefix) {
            while let Some((before, _)) = theirs.next_if(|(their, _)| *their < place) {
                lacking(self, before);
            }
            match theirs.next_if(|(their, _)| *their == place) {
                Some((_, sum)) if sum == short(element.fingerprint(), salt) => {}
                Some(_) => self.have(place, element.version()),
                None if self.give(element.item(Version::NONE)) => {}
                None => break,
            }
        }
        for (place, _) in theirs {
            lacking(self, place);
        }
    }

    /// Compares the remote version of an element with the local version, and sends or requests the
    /// newer data as needed.
    pub fn weigh(&mut self, place: u64, theirs: Version, differ: bool, gone: impl Fn(u64) -> Option<Item>) {
        match self.forest.get(place) {
            Some(ours) if theirs < ours.version() => drop(self.give(ours.item(theirs))),
            Some(ours) if theirs == ours.version() && differ => drop(self.give(ours.item(Version::NONE))),
            Some(ours) if ours.version() < theirs && differ => self.have(place, ours.version()),
            Some(_) => {}
            None => {
                if let Some(item) = gone(place) {
                    self.give(item);
                } else if differ {
                    self.have(place, Version::NONE);
                }
            }
        }
    }

    /// Converts the response into at most four messages.
    pub fn messages(self) -> impl Iterator<Item = FactsMessage> {
        let FactsResponse { set, salt, ranges, lists, have, items, more, .. } = self;
        let ranges = (!ranges.is_empty()).then_some(FactsMessage::Ranges { set, salt, ranges });
        let lists = (!lists.is_empty()).then_some(FactsMessage::Listing { set, salt, lists });
        let have = (!have.is_empty()).then_some(FactsMessage::Have { set, differ: true, elements: have });
        let items = (more || !items.is_empty()).then_some(FactsMessage::Items { more, items });
        [ranges, lists, have, items].into_iter().flatten()
    }
}
