//! Tracks Plumtree's missing messages, which have been announced but not received. For each
//! message, it records which neighbours have it, which have been asked for it, and when to retry.

use super::message::Short;
use crate::links::{Link, LinkSet};
use crate::time::Time;
use std::time::Duration;

/// A broadcast that has been announced but not received.
#[derive(Clone, Copy, Debug)]
pub struct Want {
    pub short: Short,
    /// When the broadcast would have arrived had the first announcer pushed it.
    pub since: Time,
    /// When to ask the first or next announcer.
    pub due: Time,
    /// Neighbours that have the broadcast or will have it soon.
    pub announcers: LinkSet,
    /// The announcers that are known to have the payload.
    pub holders: LinkSet,
    /// Neighbours asked in this round.
    pub asked: LinkSet,
    /// Neighbours that have requested the broadcast from this peer.
    pub wanted_by: LinkSet,
    /// Neighbours to which this peer relayed the scout.
    pub informed: LinkSet,
    /// The first announcer, whose quota this entry counts against.
    pub first: Link,
    /// The number of rounds in which all announcers were asked without success.
    pub rounds: u8,
    /// Whether to pull the payload without joining a tree.
    pub pull: bool,
}

impl Want {
    /// The next neighbour to ask: the first announcer, then those known to have the payload, then
    /// the rest.
    pub fn next(&mut self) -> Option<Link> {
        if self.announcers.without(self.asked).is_empty() {
            self.asked = LinkSet::default();
            self.rounds = self.rounds.saturating_add(1);
        }
        let left = self.announcers.without(self.asked);
        if left.has(self.first) && (self.holders.has(self.first) || self.holders.is_empty()) {
            self.asked.insert(self.first);
            return Some(self.first);
        }
        let link = left.and(self.holders).iter().next().or_else(|| left.iter().next())?;
        self.asked.insert(link);
        Some(link)
    }

    /// The response timeout. It starts at `first` and doubles each round, up to a factor of 16.
    pub fn patience(&self, first: Duration) -> Duration {
        first * (1 << self.rounds.min(4))
    }
}

/// All awaited broadcasts, ordered by short ID.
#[derive(Debug, Default)]
pub struct Wanted {
    wants: Vec<Want>,
    /// A lower bound on the earliest `due`.
    due: Option<Time>,
}

impl Wanted {
    /// Returns a mutable reference to this broadcast's entry. After changing its `due`, call
    /// [`Wanted::hasten`].
    pub fn get(&mut self, short: Short) -> Option<&mut Want> {
        self.place(short).ok().map(|at| &mut self.wants[at])
    }

    /// Adds an entry if it does not exist. Returns `false` if there are already `max` entries, or
    /// `share` entries with the same first announcer.
    pub fn add(&mut self, want: Want, max: usize, share: usize) -> bool {
        let full = self.wants.len() >= max;
        if full || (self.wants.len() >= share && self.brought_up_by(want.first) >= share) {
            return false;
        }
        if let Err(at) = self.place(want.short) {
            self.wants.insert(at, want);
            self.hasten(want.due);
        }
        true
    }

    /// Removes the entry, because the broadcast arrived.
    pub fn remove(&mut self, short: Short) -> Option<Want> {
        let want = self.wants.remove(self.place(short).ok()?);
        self.tidy();
        Some(want)
    }

    /// Brings the next deadline forward to `due`, unless it is already earlier.
    pub fn hasten(&mut self, due: Time) {
        self.due = Some(self.due.map_or(due, |earlier| earlier.min(due)));
    }

    /// When to call [`Wanted::each_due`].
    pub fn due(&self) -> Option<Time> {
        self.due
    }

    /// Visits the entries that are due. The visitor sets a new `due`, or returns `false` to drop
    /// the entry.
    pub fn each_due(&mut self, now: Time, mut visit: impl FnMut(&mut Want) -> bool) {
        self.wants.retain_mut(|want| want.due > now || visit(want));
        self.due = self.wants.iter().map(|want| want.due).min();
        self.tidy();
    }

    /// Removes a link that is down. Entries become due at once, and those that only this link
    /// announced are dropped.
    pub fn cut(&mut self, link: Link, now: Time) {
        self.wants.retain_mut(|want| {
            for set in [
                &mut want.announcers,
                &mut want.holders,
                &mut want.wanted_by,
                &mut want.informed,
                &mut want.asked,
            ] {
                set.remove(link);
            }
            want.due = now;
            !want.announcers.is_empty()
        });
        self.due = (!self.wants.is_empty()).then_some(now);
        self.tidy();
    }

    /// The number of entries.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.wants.len()
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.wants.capacity() * size_of::<Want>()
    }

    fn place(&self, short: Short) -> Result<usize, usize> {
        self.wants.binary_search_by_key(&short, |want| want.short)
    }

    fn brought_up_by(&self, link: Link) -> usize {
        self.wants.iter().filter(|want| want.first == link).count()
    }

    /// Frees the memory when no broadcast is awaited.
    fn tidy(&mut self) {
        if self.wants.is_empty() {
            (self.wants, self.due) = (Vec::new(), None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn links(all: &[usize]) -> LinkSet {
        let mut set = LinkSet::default();
        all.iter().for_each(|at| set.insert(Link::from_index(*at).unwrap()));
        set
    }

    fn want(seq: u32, announcers: &[usize]) -> Want {
        Want {
            short: Short { tag: 1, seq, mark: Default::default() },
            since: Time(0),
            due: Time(u64::from(seq)),
            announcers: links(announcers),
            holders: LinkSet::default(),
            asked: LinkSet::default(),
            wanted_by: LinkSet::default(),
            informed: LinkSet::default(),
            first: links(announcers).iter().next().unwrap(),
            rounds: 0,
            pull: false,
        }
    }

    #[test]
    fn those_who_have_it_are_asked_before_those_who_will_and_then_all_again() {
        let mut want = want(1, &[1, 2, 3]);
        want.holders = links(&[2]);
        let order: Vec<_> = (0..5).map(|_| want.next().unwrap().index()).collect();
        assert_eq!(order, [2, 1, 3, 2, 1]);
        assert_eq!(want.rounds, 1);
    }

    #[test]
    fn one_neighbour_fills_only_its_share() {
        let mut wanted = Wanted::default();
        let taken = (1..9).filter(|seq| wanted.add(want(*seq, &[0]), 6, 4)).count();
        assert_eq!(taken, 4);
        let taken = (11..19).filter(|seq| wanted.add(want(*seq, &[1]), 6, 4)).count();
        assert_eq!((taken, wanted.len()), (2, 6));
    }

    #[test]
    fn what_only_a_lost_neighbour_had_is_no_longer_wanted() {
        let mut wanted = Wanted::default();
        wanted.add(want(1, &[0]), 9, 9);
        wanted.add(want(2, &[0, 1]), 9, 9);
        wanted.cut(Link::from_index(0).unwrap(), Time(0));
        assert_eq!((wanted.len(), wanted.due()), (1, Some(Time(0))));
        wanted.each_due(Time(0), |_| false);
        assert_eq!((wanted.due(), wanted.heap_bytes()), (None, 0));
    }
}
