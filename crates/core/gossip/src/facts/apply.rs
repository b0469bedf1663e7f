//! Checks and applies the items that other peers send.

use super::forest::{Element, place_of};
use super::item::Item;
use super::message::{FactsMessage, Set};
use super::record::{self, Record};
use super::version::Version;
use super::{Facts, FactsEvent};
use crate::addr::Addr;
use crate::io::{Cx, Refused};
use crate::links::Link;
use bytes::Bytes;
use skein_model::HostId;
use std::cmp::Ordering;

/// What to send back to the neighbour that sent items.
#[derive(Debug, Default)]
struct Back {
    /// Items that the neighbour lacks.
    items: Vec<Item>,
    /// The hash position and local version of each record whose delta could not be applied because
    /// its base version is missing. The neighbour is asked for the changes since the local version.
    have: Vec<(u64, Version)>,
}

/// A full record as received.
struct ReceivedRecord<'a> {
    host: HostId,
    addr: Addr,
    version: Version,
    floor: u64,
    body: &'a Bytes,
}

impl Facts {
    /// Applies new items from a broadcast by `origin`, or from an exchange if `origin` is `None`.
    /// Returns the number of new items.
    ///
    /// # Errors
    ///
    /// If no item was applied, returns the reason why the first item was rejected.
    pub(super) fn take_items(
        &mut self,
        items: Vec<Item>,
        origin: Option<HostId>,
        link: Option<Link>,
        cx: &mut Cx<'_>,
    ) -> Result<usize, Refused> {
        let mut back = Back::default();
        let (mut taken, mut first) = (0, None);
        for item in items {
            match self.take_item(item, origin, &mut back, cx) {
                Ok(()) => taken += 1,
                Err(refused) => drop(first.get_or_insert(refused)),
            }
        }
        self.counters.applied += taken as u64;
        let Some(link) = link else {
            return match first {
                Some(refused) if taken == 0 => Err(refused),
                _ => Ok(taken),
            };
        };
        if !back.have.is_empty() {
            self.counters.gaps += back.have.len() as u64;
            let have = FactsMessage::Have { set: Set::Records, differ: false, elements: back.have };
            self.send_on(link, &have, cx);
            // Also schedule an exchange, because the neighbour may still be waiting for the same
            // changes and be unable to supply them.
            self.pace.again(link, cx.now, &self.config);
        }
        // Send items back only during an exchange. A neighbour that delivers a broadcast is just a
        // relay, and the next exchange will find any items that the neighbour lacks.
        if origin.is_none() && !back.items.is_empty() {
            let mut room = self.config.chunk_bytes;
            back.items.retain(|item| {
                room = room.saturating_sub(item.bytes_about());
                room > 0
            });
            self.send_on(link, &FactsMessage::Items { more: false, items: back.items }, cx);
        }
        match first {
            Some(refused) if taken == 0 => Err(refused),
            _ => Ok(taken),
        }
    }

    fn take_item(
        &mut self,
        item: Item,
        origin: Option<HostId>,
        back: &mut Back,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        match item {
            Item::Whole { host, addr, version, floor, body } => {
                only_the_owner(host, origin)?;
                self.take_whole(ReceivedRecord { host, addr, version, floor, body: &body }, back, cx)
            }
            Item::Changes { host, version, base, floor, changes } => {
                only_the_owner(host, origin)?;
                self.take_changes(host, version, base, floor, &changes, back, cx)
            }
            Item::Gone { host, version } => self.take_gone(host, version, origin, back, cx),
            Item::Setting { key, version, value } => self.take_setting(&key, version, value, back),
        }
    }

    fn take_whole(
        &mut self,
        word: ReceivedRecord<'_>,
        back: &mut Back,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let ReceivedRecord { host, addr, version, floor, body } = word;
        let place = place_of(host);
        let new = Record::new(host, addr, version, floor, body);
        if host == self.me {
            return self.hear_of_ourselves(version, self.own_record() != Some(&new), body, cx);
        }
        let ours = self.records.get(place);
        self.plausible(ours, &new)?;
        if let Some(gone) = self.departed.gone_at(place).filter(|gone| version <= *gone) {
            back.items.push(Item::Gone { host, version: gone });
            return Err(Refused::Stale);
        }
        match ours.map(|it| (version.cmp(&it.version), it)) {
            Some((Ordering::Less, _)) => return Err(Refused::Stale),
            Some((Ordering::Equal, it)) if *it == new => return Err(Refused::Stale),
            Some((Ordering::Equal, it)) if !new.beats(it) => {
                back.items.push(it.item(Version::NONE));
                return Err(Refused::Stale);
            }
            Some(_) => {}
            None if self.records.len() >= self.config.hosts_max => {
                return Err(Refused::TooMany { what: "attribute owners", max: self.config.hosts_max });
            }
            None => {}
        }
        self.take_in(new)
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the fields of one item, and what every item is taken with"
    )]
    fn take_changes(
        &mut self,
        host: HostId,
        version: Version,
        base: u64,
        floor: u64,
        changes: &Bytes,
        back: &mut Back,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let place = place_of(host);
        if host == self.me {
            return self.hear_of_ourselves(version, self.own != version, changes, cx);
        }
        if self.departed.gone_at(place).is_some_and(|gone| version <= gone) {
            return Err(Refused::Stale);
        }
        let Some(ours) = self.records.get(place) else {
            back.have.push((place, Version::NONE));
            return Ok(());
        };
        if version <= ours.version {
            return Err(Refused::Stale);
        }
        if version.incarnation != ours.version.incarnation || ours.version.counter < base {
            let have = (place, ours.version);
            self.plausible_leap(ours.version, version)?;
            back.have.push(have);
            return Ok(());
        }
        let new = ours.after(version, floor, changes);
        self.plausible(Some(ours), &new)?;
        self.take_in(new)
    }

    fn take_gone(
        &mut self,
        host: HostId,
        version: Version,
        origin: Option<HostId>,
        back: &mut Back,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let place = place_of(host);
        if host == self.me {
            // A report that this peer has left must be refuted only if this peer has published
            // facts.
            self.own_record().ok_or(Refused::Stale)?;
            return self.hear_of_ourselves(version, true, &[], cx);
        }
        let Some(ours) = self.records.get(place) else { return Err(Refused::Stale) };
        self.plausible_leap(ours.version, version)?;
        if version < ours.version {
            back.items.push(ours.item(Version::NONE));
            return Err(Refused::Stale);
        }
        if origin == Some(host) {
            self.drop_owner(place, host, version, cx.now);
            return Ok(());
        }
        self.spread.gone_was_sent(place);
        let known = self.departed.doubted(place);
        match self.departed.doubt(place, host, version, cx.now, &self.config) {
            true if known => Err(Refused::Stale),
            true => Ok(()),
            false => Err(Refused::Flood),
        }
    }

    fn take_setting(
        &mut self,
        key: &Bytes,
        version: u64,
        value: Option<Bytes>,
        back: &mut Back,
    ) -> Result<(), Refused> {
        let Ok(key) = std::str::from_utf8(key) else {
            return Err(Refused::Implausible("invalid setting name"));
        };
        match self.settings.put(key, version, value.as_deref(), self.bounds()) {
            Ok(place) => {
                self.spread.setting_was_sent(place);
                if self.config.report_changes {
                    self.events.push_back(FactsEvent::SettingChanged { key: key.into() });
                }
                Ok(())
            }
            Err(Refused::Stale) => {
                let place = super::settings::place_of(key);
                if let Some(ours) = self.settings.forest.get(place) {
                    match (ours.version, ours.value.as_deref()) == (version, value.as_deref()) {
                        true => self.spread.setting_was_sent(place),
                        false => back.items.push(ours.item(Version::NONE)),
                    }
                }
                Err(Refused::Stale)
            }
            Err(refused) => Err(refused),
        }
    }

    /// Handles this peer's own attributes when another peer sends them. After a restart they are
    /// from the previous incarnation; otherwise they are forged.
    fn hear_of_ourselves(
        &mut self,
        version: Version,
        differs: bool,
        body: &[u8],
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        // Anything published in this incarnation supersedes facts from an older incarnation.
        let unsaid = self.own.counter == 0;
        if version < self.own && !unsaid || version == self.own && !differs {
            return Err(Refused::Stale);
        }
        self.plausible_leap(self.own, version)?;
        if self.config.report_changes && !unsaid {
            let facts = record::entries(body).filter_map(|it| Some((it.key.to_owned(), it.value?)));
            let facts = facts.map(|(key, value)| (key, Bytes::copy_from_slice(value))).collect();
            self.events.push_back(FactsEvent::Quoted { facts });
        }
        self.outbid(version, cx);
        Ok(())
    }

    /// Rejects a version that is implausibly far ahead of `known`, the owner's last known version.
    fn plausible_leap(&self, known: Version, version: Version) -> Result<(), Refused> {
        let leap = match version.incarnation.checked_sub(known.incarnation) {
            None => true,
            Some(0) => version.counter <= known.counter.saturating_add(self.config.counter_leap_max),
            Some(leap) => leap <= self.config.incarnation_leap_max,
        };
        if leap { Ok(()) } else { Err(Refused::Implausible("the version is implausibly high")) }
    }

    fn plausible(&self, ours: Option<&Record>, new: &Record) -> Result<(), Refused> {
        ours.map_or(Ok(()), |ours| self.plausible_leap(ours.version, new.version))?;
        if new.body().len() > self.config.record_bytes_max {
            return Err(Refused::Implausible("the attributes exceed the per-peer size limit"));
        }
        if new.entries().count() > self.config.keys_max {
            return Err(Refused::Implausible("the attributes exceed their owner's key limit"));
        }
        let bytes = self.record_bytes + new.body().len() - ours.map_or(0, |it| it.body().len());
        if bytes > self.config.total_bytes_max {
            return Err(Refused::TooLarge {
                what: "the attribute data of all peers",
                bytes,
                max: self.config.total_bytes_max,
            });
        }
        Ok(())
    }

    fn take_in(&mut self, new: Record) -> Result<(), Refused> {
        let (host, version) = (new.host, new.version);
        let place = place_of(host);
        self.departed.heard(place, version);
        self.spread.gone_was_sent(place);
        let old = self.put(new);
        if self.config.report_changes {
            let old = old.as_ref().map_or(&[][..], Record::body);
            let new = self.records.get(place).map_or(&[][..], Record::body);
            let keys = changed_keys(old, new);
            self.events.extend(keys.into_iter().map(|key| FactsEvent::Changed { host, key }));
        }
        Ok(())
    }
}

fn only_the_owner(host: HostId, origin: Option<HostId>) -> Result<(), Refused> {
    match origin {
        Some(origin) if origin != host => {
            Err(Refused::Implausible("the broadcast contains another peer's attributes"))
        }
        _ => Ok(()),
    }
}

/// The keys whose values differ between two bodies.
fn changed_keys(old: &[u8], new: &[u8]) -> Vec<String> {
    let facts = |body| record::entries(body).filter_map(|it| it.value.map(|value| (it.key, value)));
    let (mut old, mut new) = (facts(old).peekable(), facts(new).peekable());
    let mut keys = Vec::new();
    loop {
        let key = match (old.peek(), new.peek()) {
            (None, None) => return keys,
            (Some((key, _)), None) | (None, Some((key, _))) => *key,
            (Some((a, _)), Some((b, _))) => *a.min(b),
        };
        let was = old.next_if(|(its, _)| *its == key);
        let is = new.next_if(|(its, _)| *its == key);
        if was.map(|it| it.1) != is.map(|it| it.1) {
            keys.push(key.to_owned());
        }
    }
}
