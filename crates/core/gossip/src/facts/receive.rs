//! Handles messages about node attributes, from neighbours and other peers.

use super::Facts;
use super::departed::Departed;
use super::exchange::FactsResponse;
use super::forest::Prefix;
use super::item::Item;
use super::message::{FactsMessage, Set};
use super::record::Record;
use super::settings::Setting;
use crate::addr::Peer;
use crate::io::{Cx, Effect, Refused};
use crate::links::Link;
use crate::wire::Reader;
use rand::RngExt;

impl Facts {
    /// Handles a message about facts. `link` is the link to the sender, if it is a neighbour.
    ///
    /// # Errors
    ///
    /// [`Refused`] describes why the message was dropped.
    pub fn handle(
        &mut self,
        from: Peer,
        link: Option<Link>,
        tag: u8,
        reader: Reader,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let bytes = reader.remaining() + 1;
        let handled = self.admit(from, link, tag, reader, bytes, cx);
        match &handled {
            Err(refused) => self.count(refused),
            Ok(()) => self.counters.messages_in += 1,
        }
        handled
    }

    fn admit(
        &mut self,
        from: Peer,
        link: Option<Link>,
        tag: u8,
        reader: Reader,
        bytes: usize,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let Some(link) = link else {
            // Respond to probes from any peer. The response is no larger than the probe, so it
            // cannot amplify an attack.
            return match FactsMessage::decode(tag, reader)? {
                FactsMessage::Probe => {
                    self.send(from.addr, &FactsMessage::Answer, cx);
                    Ok(())
                }
                FactsMessage::Answer if self.departed.answered(from.id) => {
                    // This peer opened the connection only for the probe.
                    cx.out.effects.push(Effect::Close { to: from.addr });
                    Ok(())
                }
                FactsMessage::Answer => Err(Refused::Stale),
                // Accept items from a peer whose link went down during an exchange. Links change
                // most often while a peer is rejoining, which is exactly when it is fetching the
                // items that it missed.
                FactsMessage::Items { items, .. }
                    if self.pace.take_cut_off(from.id, cx.now, &self.config) =>
                {
                    self.take_news(items, None, cx)
                }
                _ => Err(Refused::UnknownSender(from)),
            };
        };
        if !self.pace.affords(link, cx.now, &self.config) {
            return Err(Refused::Flood);
        }
        self.pace.charge(link, bytes);
        let message = FactsMessage::decode(tag, reader)?;
        self.pace.heard = Some(cx.now);
        match message {
            FactsMessage::Digest { records, settings } => {
                if (records, settings) == self.sums() {
                    self.pace.same(link);
                    self.counters.same += 1;
                    self.send_on(link, &FactsMessage::Same, cx);
                    return Ok(());
                }
                if self.pace.is_busy(link, cx.now, &self.config) {
                    self.pace.again(link, cx.now, &self.config);
                    return Ok(());
                }
                // If both sides start an exchange at the same time, use the peer IDs to choose
                // which exchange continues, because both would find the same differences.
                if self.pace.is_asking(link, cx.now, &self.config) && cx.me.id < from.id {
                    return Ok(());
                }
                self.pace.talks(link, cx.now);
                let (ours, our_settings) = self.sums();
                if records != ours {
                    self.answer(link, cx, |it, _| it.differ(Prefix::ALL, records == 0));
                }
                if settings != our_settings {
                    self.answer_settings(link, cx, |it| it.differ(Prefix::ALL, settings == 0));
                }
            }
            FactsMessage::Same => {
                self.pace.same(link);
                self.counters.same += 1;
            }
            FactsMessage::Ranges { set, salt, ranges } => {
                let compare = ranges.iter();
                match set {
                    Set::Records => {
                        self.answer(link, cx, |it, _| compare.for_each(|range| it.compare(range, salt)))
                    }
                    Set::Settings => {
                        self.answer_settings(link, cx, |it| {
                            compare.for_each(|range| it.compare(range, salt))
                        });
                    }
                }
            }
            FactsMessage::Listing { set, salt, lists } => match set {
                Set::Records => self.answer(link, cx, |it, departed| {
                    lists.iter().for_each(|list| it.check(list, salt, |place| departed.gone(place)));
                }),
                Set::Settings => self.answer_settings(link, cx, |it| {
                    lists.iter().for_each(|list| it.check(list, salt, |_| None));
                }),
            },
            FactsMessage::Have { set, differ, elements } => match set {
                Set::Records => self.answer(link, cx, |it, departed| {
                    for (place, theirs) in elements {
                        it.weigh(place, theirs, differ, |place| departed.gone(place));
                    }
                }),
                Set::Settings => self.answer_settings(link, cx, |it| {
                    elements.iter().for_each(|(place, theirs)| it.weigh(*place, *theirs, differ, |_| None));
                }),
            },
            FactsMessage::Items { more, items } => {
                self.pace.talks(link, cx.now);
                if more {
                    self.pace.more(link, cx.now, &self.config);
                }
                match more {
                    true => drop(self.take_items(items, None, Some(link), cx)?),
                    false => self.take_news(items, Some(link), cx)?,
                }
            }
            FactsMessage::Probe => self.send_on(link, &FactsMessage::Answer, cx),
            FactsMessage::Answer => {
                if !self.departed.answered(from.id) {
                    return Err(Refused::Stale);
                }
            }
        }
        Ok(())
    }

    /// Applies the items received at the end of an exchange, and schedules exchanges with the other
    /// neighbours, which may also lack them.
    fn take_news(&mut self, items: Vec<Item>, link: Option<Link>, cx: &mut Cx<'_>) -> Result<(), Refused> {
        if self.take_items(items, None, link, cx)? > 0 {
            self.pace.pass_on(link, cx.links, cx.now, &self.config, cx.rng);
        }
        Ok(())
    }

    fn answer(
        &mut self,
        link: Link,
        cx: &mut Cx<'_>,
        answer: impl FnOnce(&mut FactsResponse<'_, Record>, &Departed),
    ) {
        let salt = cx.rng.random();
        let (list_max, room) = (self.config.list_max, self.config.chunk_bytes);
        let mut whole = FactsResponse::new(&self.records, Set::Records, salt, list_max, room);
        answer(&mut whole, &self.departed);
        let messages: Vec<FactsMessage> = whole.messages().collect();
        messages.iter().for_each(|message| self.send_on(link, message, cx));
    }

    fn answer_settings(
        &mut self,
        link: Link,
        cx: &mut Cx<'_>,
        answer: impl FnOnce(&mut FactsResponse<'_, Setting>),
    ) {
        let salt = cx.rng.random();
        let (list_max, room) = (self.config.list_max, self.config.chunk_bytes);
        let mut whole = FactsResponse::new(&self.settings.forest, Set::Settings, salt, list_max, room);
        answer(&mut whole);
        let messages: Vec<FactsMessage> = whole.messages().collect();
        messages.iter().for_each(|message| self.send_on(link, message, cx));
    }
}
