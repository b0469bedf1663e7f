//! Payloads retained for neighbours that request them, limited by size, count and age.
//!
//! All neighbours share one budget. When it is exhausted, the oldest payload from the neighbour
//! with the highest usage is evicted. A flooding neighbour therefore evicts only its own payloads.

use super::message::{Body, Gossip, Short, Span};
use super::{Channel, Mark, MessageId};
use crate::links::{LINKS_MAX, Link, LinkSet};
use crate::time::Time;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// A retained broadcast. The struct is kept small because the cache may hold a thousand entries.
#[derive(Clone, Debug)]
pub struct Kept {
    /// The encoded message. This and `payload_at` are the fields of a [`Body`], stored directly to
    /// save padding.
    bytes: Arc<Bytes>,
    /// The tag and sequence number of the [`Short`] ID. The content hash is stored in `bytes`.
    tag: u32,
    seq: u32,
    /// The low 32 bits of the arrival time in microseconds, which wrap around after 71 minutes.
    came: u32,
    /// The neighbours to which the broadcast was forwarded on arrival.
    pub pushed: LinkSet,
    /// The neighbours that have been sent the broadcast on request: at least once (index 0) and
    /// twice (index 1).
    pub given: [LinkSet; 2],
    channel: Channel,
    /// The hop count on arrival; 0 for a local broadcast.
    hops: u8,
    /// The link on which the broadcast arrived, or [`OWN`], or [`LOST`].
    from: u8,
    payload_at: u8,
}

/// The broadcast originated on this peer.
const OWN: u8 = LINKS_MAX as u8;

/// The link on which the broadcast arrived is down.
const LOST: u8 = OWN + 1;

impl Kept {
    /// Creates a cache entry. `onward` is the message to forward, before its hop count is
    /// incremented.
    pub fn new(onward: Gossip, from: Option<Link>, pushed: LinkSet) -> Self {
        Self {
            came: 0,
            tag: onward.id.tag(),
            seq: onward.id.seq,
            pushed,
            given: Default::default(),
            channel: onward.channel,
            hops: onward.hops,
            from: from.map_or(OWN, |link| link.index() as u8),
            payload_at: onward.body.payload_at,
            bytes: onward.body.bytes,
        }
    }

    pub fn id(&self) -> MessageId {
        self.body().id()
    }

    fn short(&self) -> Short {
        Short { tag: self.tag, seq: self.seq, mark: self.mark() }
    }

    /// The content hash, which precedes the payload in the encoded message.
    fn mark(&self) -> Mark {
        let before = self.bytes.get(..usize::from(self.payload_at)).and_then(<[u8]>::last_chunk);
        before.copied().map(Mark).unwrap_or_default()
    }

    fn has_number_of(&self, short: Short) -> bool {
        (self.tag, self.seq) == (short.tag, short.seq)
    }

    fn body(&self) -> Body {
        Body { bytes: Arc::clone(&self.bytes), payload_at: self.payload_at }
    }

    /// The link on which the broadcast arrived; `None` for a local broadcast, or if that link is
    /// down.
    pub fn from(&self) -> Option<Link> {
        Link::from_index(self.from.into())
    }

    /// The message to forward.
    pub fn onward(&self) -> Gossip {
        Gossip { id: self.id(), channel: self.channel, hops: self.hops.saturating_add(1), body: self.body() }
    }

    /// Counts a request from the neighbour on `link`. Returns `false` if the neighbour has made too
    /// many requests.
    pub fn give(&mut self, link: Link) -> bool {
        match self.given.iter_mut().find(|given| !given.has(link)) {
            Some(given) => given.insert(link),
            None => return false,
        }
        true
    }
}

/// The number of broadcasts in one allocation.
const BLOCK: usize = 8;

/// The maximum retention time. It is shorter than the period after which the 32-bit arrival times
/// wrap around, so those times are never ambiguous.
const AGE_MAX: Duration = Duration::from_secs(3_000);

type Block = Box<[Option<Kept>; BLOCK]>;

/// The retained broadcasts, in arrival order.
#[derive(Debug, Default)]
pub struct Cache {
    /// All blocks except the first and last are full. A single vector would be reallocated as it
    /// grew, fragmenting the heap when a process runs many peers.
    blocks: Vec<Block>,
    /// The number of free slots at the start of the first block.
    gone: u32,
    len: u32,
    bytes: usize,
    /// The arrival time of the oldest broadcast.
    oldest: Time,
}

impl Cache {
    /// Adds a newly arrived broadcast, evicting other broadcasts if necessary.
    pub fn keep(&mut self, mut kept: Kept, now: Time, bytes_max: usize, count_max: usize) {
        kept.came = now.0 as u32;
        if self.len == 0 {
            self.oldest = now;
        }
        self.bytes += kept.bytes.len();
        let at = (self.gone + self.len) as usize;
        if at / BLOCK == self.blocks.len() {
            if self.blocks.len() == self.blocks.capacity() {
                self.blocks.reserve_exact(4 + self.blocks.len() / 4);
            }
            self.blocks.push(Box::new([const { None }; BLOCK]));
        }
        self.blocks[at / BLOCK][at % BLOCK] = Some(kept);
        self.len += 1;
        while self.len > 1 && (self.bytes > bytes_max || self.len as usize > count_max) {
            self.discard(self.least_missed(bytes_max, count_max));
        }
    }

    /// Removes broadcasts older than `age`, and frees the memory when nothing is left.
    pub fn expire(&mut self, now: Time, age: Duration) {
        let horizon = now - age.min(AGE_MAX);
        while self.len > 0 && self.oldest < horizon {
            self.discard(self.gone as usize);
        }
        if self.len == 0 {
            (self.blocks, self.gone) = (Vec::new(), 0);
        }
    }

    /// The expiry time of the oldest broadcast. The retention time is extended by one eighth, so
    /// that a single wake-up can remove several broadcasts.
    #[inline]
    pub fn due(&self, age: Duration) -> Option<Time> {
        let age = age.min(AGE_MAX);
        (self.len > 0).then(|| self.oldest + age + age / 8)
    }

    /// Finds a retained broadcast, searching from newest to oldest.
    pub fn find(&mut self, short: Short) -> Option<&mut Kept> {
        let at = self.place(short)?;
        self.blocks[at / BLOCK][at % BLOCK].as_mut()
    }

    /// Whether this broadcast is absent from the cache while a different broadcast with the same
    /// sequence number is present.
    pub fn has_only_others(&self, short: Short) -> bool {
        self.place(short).is_none() && self.iter().any(|kept| kept.has_number_of(short))
    }

    /// The broadcast's arrival time and incoming link, if it is still retained and the link is up.
    pub fn came(&self, short: Short) -> Option<(Time, Link)> {
        let kept = self.get(self.place(short)?)?;
        Some((self.time(kept), kept.from()?))
    }

    /// All retained broadcasts, as runs of consecutive numbers.
    pub fn spans(&self) -> Vec<Span> {
        let mut all: Vec<Short> = self.iter().map(Kept::short).collect();
        all.sort_unstable();
        let mut spans: Vec<Span> = Vec::new();
        for short in all {
            match spans.last_mut() {
                Some(span) if follows(span, short) => span.more.push(short.mark),
                _ => spans.push(Span { first: short, more: Vec::new() }),
            }
        }
        spans
    }

    /// Removes a link that is down from all records.
    pub fn cut(&mut self, link: Link) {
        for kept in self.blocks.iter_mut().flat_map(|block| block.iter_mut()).flatten() {
            kept.pushed.remove(link);
            kept.given.iter_mut().for_each(|given| given.remove(link));
            if kept.from() == Some(link) {
                kept.from = LOST;
            }
        }
    }

    /// Whether nothing is retained.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// See [`GossipNode::touch`](crate::GossipNode::touch): reads the newest block.
    #[inline]
    pub fn touch(&self) -> u64 {
        let newest = self.blocks.last().and_then(|block| block[0].as_ref());
        newest.map_or(0, |kept| u64::from(kept.came))
    }

    /// Reads the newest broadcast.
    #[inline]
    pub fn touch_newest(&self) -> u64 {
        let newest = (self.gone + self.len).checked_sub(1).and_then(|at| self.get(at as usize));
        newest.map_or(0, |kept| u64::from(kept.came))
    }

    /// Heap usage in bytes, including payloads.
    pub fn heap_bytes(&self) -> usize {
        self.blocks.capacity() * size_of::<Block>()
            + self.blocks.len() * size_of::<[Option<Kept>; BLOCK]>()
            + self.bytes
    }

    fn get(&self, at: usize) -> Option<&Kept> {
        self.blocks.get(at / BLOCK)?[at % BLOCK].as_ref()
    }

    fn place(&self, short: Short) -> Option<usize> {
        let mut places = (self.gone..self.gone + self.len).rev().map(|at| at as usize);
        places.find(|at| {
            self.get(*at).is_some_and(|kept| kept.has_number_of(short) && kept.mark() == short.mark)
        })
    }

    fn iter(&self) -> impl Iterator<Item = &Kept> {
        self.blocks.iter().flat_map(|block| block.iter()).flatten()
    }

    /// The arrival time of `kept`, which is never before that of the oldest broadcast.
    fn time(&self, kept: &Kept) -> Time {
        Time(self.oldest.0 + u64::from(kept.came.wrapping_sub(self.oldest.0 as u32)))
    }

    /// The index of the broadcast to evict: the oldest from the source that uses the largest share
    /// of the budget. The newest broadcast is exempt, because it has just been added.
    fn least_missed(&self, bytes_max: usize, count_max: usize) -> usize {
        let (first, last) = (self.gone as usize, (self.gone + self.len) as usize - 1);
        let from = |at: usize| self.get(at).map(|kept| (usize::from(kept.from), kept.bytes.len()));
        let mut costs = [0_u128; LOST as usize + 1];
        for (from, bytes) in (first..=last).filter_map(from) {
            // Size and count are weighted equally: a tenth of the byte limit costs the same as a
            // tenth of the count limit.
            costs[from] += bytes as u128 * count_max as u128 + bytes_max as u128;
        }
        let most = costs.iter().max();
        let costs_most = |at: &usize| from(*at).is_some_and(|(from, _)| Some(&costs[from]) == most);
        (first..last).find(costs_most).unwrap_or(first)
    }

    /// Removes the broadcast at this index, and shifts the earlier entries to close the gap.
    fn discard(&mut self, place: usize) {
        let Some(kept) = self.slot(place).and_then(Option::take) else { return };
        self.bytes -= kept.bytes.len();
        for at in (self.gone as usize..place).rev() {
            let moved = self.slot(at).and_then(Option::take);
            if let Some(slot) = self.slot(at + 1) {
                *slot = moved;
            }
        }
        (self.gone, self.len) = (self.gone + 1, self.len - 1);
        if self.gone as usize == BLOCK {
            self.blocks.remove(0);
            self.gone = 0;
        }
        if let Some(oldest) = self.get(self.gone as usize) {
            self.oldest = self.time(oldest);
        }
    }

    fn slot(&mut self, at: usize) -> Option<&mut Option<Kept>> {
        Some(&mut self.blocks.get_mut(at / BLOCK)?[at % BLOCK])
    }
}

fn follows(span: &Span, short: Short) -> bool {
    let next = u64::from(span.first.seq) + span.more.len() as u64 + 1;
    span.first.tag == short.tag && next == u64::from(short.seq)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::HostId;

    fn kept(origin: u64, seq: u32, bytes: usize) -> Kept {
        let id = MessageId { origin: HostId(origin), incarnation: 1, seq, ..MessageId::default() };
        let gossip = Gossip::new(id, Channel::App, &vec![0; bytes]);
        Kept::new(gossip, None, LinkSet::default())
    }

    /// Caches a broadcast from origin 1.
    fn keep(cache: &mut Cache, seq: u32, at: Time, bytes: usize, bytes_max: usize, count_max: usize) {
        cache.keep(kept(1, seq, bytes), at, bytes_max, count_max);
    }

    fn seqs(cache: &Cache) -> Vec<u32> {
        cache.iter().map(|kept| kept.seq).collect()
    }

    #[test]
    fn what_is_kept_of_a_broadcast_is_its_name_and_a_share_of_its_bytes() {
        let id = MessageId { origin: HostId(77), incarnation: 1 << 40, seq: 9, ..MessageId::default() };
        let gossip = Gossip { hops: 3, ..Gossip::new(id, Channel::Facts, b"words") };
        let id = gossip.id;
        let link = Link::from_index(2);
        let kept = Kept::new(gossip.clone(), link, LinkSet::default());
        assert_eq!((kept.id(), kept.from()), (id, link));
        assert_eq!(kept.onward(), Gossip { hops: 4, ..gossip });
        assert_eq!(size_of::<Option<Kept>>(), 32);
    }

    #[test]
    fn the_oldest_make_room_for_bytes_and_for_count() {
        let mut cache = Cache::default();
        // Sixteen bytes of header and ten of payload each.
        (1..=5).for_each(|seq| keep(&mut cache, seq, Time(0), 10, 80, 100));
        assert_eq!(seqs(&cache), [3, 4, 5]);
        keep(&mut cache, 6, Time(0), 0, 70, 2);
        assert_eq!(cache.len, 2);
    }

    #[test]
    fn a_neighbour_that_floods_drives_out_what_it_brought_itself() {
        let mut cache = Cache::default();
        let mut bring = |from: u8, seq: u32, bytes: usize| {
            let kept = Kept { from, ..kept(u64::from(from), seq, bytes) };
            cache.keep(kept, Time(u64::from(seq)), 10_000, 20);
            let count = |from| cache.iter().filter(|kept| kept.from == from).count();
            [1, 2, OWN].map(count)
        };
        for seq in 1..=4 {
            bring(1, seq, 10);
        }
        for seq in 5..=8 {
            bring(OWN, seq, 10);
        }
        for seq in 9..200 {
            let [one, _, own] = bring(2, seq, 10);
            assert_eq!((one, own), (4, 4));
        }
        // The flooding neighbour cannot evict other neighbours' entries by sending large payloads
        // either.
        for seq in 200..300 {
            let [one, flood, own] = bring(2, seq, 3_000);
            assert!((one, own) == (4, 4) && flood != 0, "{flood}");
        }
        let kept: Vec<u32> = cache.iter().map(|kept| kept.seq).collect();
        assert!(kept.is_sorted() && kept.last() == Some(&299), "{kept:?}");
    }

    #[test]
    fn two_broadcasts_of_one_number_are_told_apart() {
        let mut cache = Cache::default();
        let [one, other] = [1, 2].map(|bytes| kept(1, 1, bytes));
        let (short, other) = (one.short(), other.short());
        assert!(!cache.has_only_others(short));
        cache.keep(one, Time(0), 100, 100);
        assert!(!cache.has_only_others(short) && cache.has_only_others(other));
        assert!(cache.find(short).is_some() && cache.find(other).is_none());
    }

    #[test]
    fn what_is_too_old_goes_and_its_room_with_it() {
        let mut cache = Cache::default();
        (1..=4).for_each(|seq| keep(&mut cache, seq, Time(u64::from(seq)), 10, 100, 100));
        cache.expire(Time(8), Duration::from_micros(5));
        assert_eq!(seqs(&cache), [3, 4]);
        cache.expire(Time(14), Duration::from_micros(5));
        assert_eq!(cache.heap_bytes(), 0);
    }

    #[test]
    fn when_a_broadcast_came_is_told_across_the_turn_of_the_clock() {
        let (mut cache, link) = (Cache::default(), Link::from_index(4));
        let times = [u64::from(u32::MAX) - 9, u64::from(u32::MAX) + 5, u64::from(u32::MAX) + 2_000_000_000];
        for (seq, at) in (1..).zip(times) {
            let kept = Kept { from: 4, ..kept(1, seq, 1) };
            cache.keep(kept, Time(at), 100, 100);
        }
        let short = |seq| kept(1, seq, 1).short();
        for (seq, at) in (1..).zip(times) {
            assert_eq!(cache.came(short(seq)), link.map(|link| (Time(at), link)));
            cache.discard(cache.gone as usize);
            assert_eq!(cache.came(short(seq)), None);
        }
    }

    #[test]
    fn a_long_list_is_found_and_dropped_in_order() {
        let mut cache = Cache::default();
        (1..=100).for_each(|seq| keep(&mut cache, seq, Time(u64::from(seq)), 1, 10_000, 50));
        assert_eq!(cache.len, 50);
        assert_eq!(seqs(&cache), (51..=100).collect::<Vec<_>>());
        let short = |seq| kept(1, seq, 1).short();
        assert!(cache.find(short(50)).is_none());
        assert_eq!(
            [51, 75, 100].map(|seq| cache.find(short(seq)).map(|kept| u64::from(kept.came))),
            [51, 75, 100].map(Some)
        );
        assert_eq!(cache.spans().len(), 1);
        assert!(cache.heap_bytes() < 50 * size_of::<Kept>() + 50 * 26 + 1_000, "{}", cache.heap_bytes());
    }

    #[test]
    fn spans_name_runs_of_one_origin() {
        let mut cache = Cache::default();
        for seq in [4, 1, 2, 9, 3] {
            keep(&mut cache, seq, Time(0), 1, 100, 100);
        }
        let spans = cache.spans();
        assert_eq!(
            spans.iter().map(|span| (span.first.seq, span.more.len())).collect::<Vec<_>>(),
            [(1, 3), (9, 0)]
        );
    }

    #[test]
    fn a_neighbour_is_given_a_payload_twice_at_most() {
        let mut kept = kept(1, 1, 1);
        let link = Link::from_index(3).unwrap();
        assert_eq!([(); 3].map(|()| kept.give(link)), [true, true, false]);
    }
}
