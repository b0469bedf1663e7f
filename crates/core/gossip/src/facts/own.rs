//! The facts that this peer publishes about itself.

use super::Facts;
use super::item::{Item, encode_items};
use super::record::{self, Entry, KEY_BYTES_MAX, Record};
use super::version::{INCARNATION_MAX, Version};
use crate::io::{Cx, Refused};
use crate::wire::Writer;
use bytes::Bytes;

impl Facts {
    /// Publishes or updates a fact about this peer. Does nothing if the value is unchanged.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::TooLarge`] if the key or the total size of the facts exceeds its limit,
    /// or [`Refused::TooMany`] if there are too many keys. Nothing is changed on error.
    pub fn publish(&mut self, key: &str, value: &[u8], cx: &mut Cx<'_>) -> Result<(), Refused> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            return Err(Refused::TooLarge { what: "an attribute key", bytes: key.len(), max: KEY_BYTES_MAX });
        }
        let old = self.own_record();
        if old.is_some_and(|it| it.get(key) == Some(value) && it.addr == cx.me.addr) {
            return Ok(());
        }
        self.say(Some((key, Some(value))), cx)
    }

    /// Retracts one of this peer's facts.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Stale`] when there is no such fact.
    pub fn retract(&mut self, key: &str, cx: &mut Cx<'_>) -> Result<(), Refused> {
        if self.own_record().and_then(|it| it.get(key)).is_none() {
            return Err(Refused::Stale);
        }
        self.say(Some((key, None)), cx)
    }

    /// Prepares to leave. Returns the payload to broadcast on the facts channel before closing the
    /// links, or `None` if this peer has no facts.
    pub fn leave(&mut self) -> Option<Bytes> {
        self.own_record()?;
        self.own = self.own.next();
        Some(encode_items(&[Item::Gone { host: self.me, version: self.own }]))
    }

    /// This peer's facts, in ascending key order.
    pub fn own(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.own_record().into_iter().flat_map(Record::facts)
    }

    pub(super) fn own_record(&self) -> Option<&Record> {
        self.record(self.me)
    }

    /// Creates the next version of this peer's record, with one entry changed.
    fn say(&mut self, change: Option<(&str, Option<&[u8]>)>, cx: &mut Cx<'_>) -> Result<(), Refused> {
        let version = self.own.next();
        let restart = version.incarnation != self.own.incarnation;
        let empty = Record::new(self.me, cx.me.addr, self.own, 0, &[]);
        let old = self.own_record().unwrap_or(&empty);
        let mut changes = Writer::bare(16 + KEY_BYTES_MAX);
        if let Some((key, value)) = change {
            record::write(Entry { key, counter: version.counter, value }, &mut changes);
        }
        let mut new = old.after(version, old.floor, &changes.finish());
        if restart || old.addr != cx.me.addr {
            new = new.restated(cx.me.addr, version);
        }
        let live = new.facts().count();
        // When the record is full, discard retractions, oldest first.
        while new.entries().count() > self.config.keys_max || new.body().len() > self.config.record_bytes_max
        {
            let oldest = new.entries().filter(|it| it.value.is_none()).map(|it| it.counter).min();
            match oldest {
                // If the retraction being made is itself discarded, the floor rises to its counter.
                // Peers that have not seen it then have a version below the floor, so they receive
                // the full record.
                Some(floor) => new = new.after(version, floor, &[]),
                None if live > self.config.keys_max => {
                    return Err(Refused::TooMany { what: "facts", max: self.config.keys_max });
                }
                None => {
                    let (bytes, max) = (new.body().len(), self.config.record_bytes_max);
                    return Err(Refused::TooLarge { what: "this peer's attribute data", bytes, max });
                }
            }
        }
        self.own = version;
        self.put(new);
        self.spread.own(cx.now, &self.config);
        Ok(())
    }

    /// Republishes all of this peer's facts with a version higher than `heard`, which another peer
    /// reported.
    pub(super) fn outbid(&mut self, heard: Version, cx: &mut Cx<'_>) {
        let version = self.own.max(heard).next();
        if version.incarnation > INCARNATION_MAX {
            return;
        }
        let empty = Record::new(self.me, cx.me.addr, version, 0, &[]);
        let new = self.own_record().unwrap_or(&empty).restated(cx.me.addr, version);
        self.own = version;
        self.put(new);
        self.counters.outbid += 1;
        self.spread.own(cx.now, &self.config);
    }
}
