//! The queue of changes to broadcast: at most one payload per interval.

use super::config::FactsConfig;
use super::forest::Element;
use super::item::{Item, encode_items};
use super::version::Version;
use super::{Facts, place_of};
use crate::rare::Empty;
use crate::time::Time;
use bytes::Bytes;
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Changes waiting to be broadcast.
#[derive(Debug, Default)]
pub struct Spread {
    /// The most recently broadcast version of this peer's facts.
    sent: Version,
    /// When to broadcast this peer's facts, or a report that another peer has left.
    own: Option<Time>,
    /// The hash positions of settings to broadcast.
    settings: BTreeSet<u64>,
    settings_due: Option<Time>,
    /// The peers to report as gone.
    gone: BTreeMap<u64, (HostId, Version)>,
    last: Option<Time>,
    ready: VecDeque<Bytes>,
}

impl Empty for Spread {
    const EMPTY: &'static Self = &Self {
        sent: Version::NONE,
        own: None,
        settings: BTreeSet::new(),
        settings_due: None,
        gone: BTreeMap::new(),
        last: None,
        ready: VecDeque::new(),
    };
}

impl Spread {
    fn soonest(&self, now: Time, config: &FactsConfig) -> Time {
        let due = now + config.coalesce;
        self.last.map_or(due, |last| due.max(last + config.broadcast_interval))
    }

    /// Schedules a broadcast of this peer's record, which has a new version.
    pub fn own(&mut self, now: Time, config: &FactsConfig) {
        let due = self.soonest(now, config);
        self.own.get_or_insert(due);
    }

    /// Schedules the broadcast of a setting.
    pub fn setting(&mut self, place: u64, due: Time) {
        self.settings.insert(place);
        self.settings_due.get_or_insert(due);
    }

    /// Cancels the broadcast of a setting, because another peer sent it.
    pub fn setting_was_sent(&mut self, place: u64) {
        self.settings.remove(&place);
        if self.settings.is_empty() {
            self.settings_due = None;
        }
    }

    /// Schedules a departure report for a peer.
    pub fn gone(&mut self, place: u64, host: HostId, version: Version, now: Time, config: &FactsConfig) {
        self.gone.insert(place, (host, version));
        self.own(now, config);
    }

    /// Cancels a departure report, because another peer has sent it or the reported peer has
    /// published a newer version.
    pub fn gone_was_sent(&mut self, place: u64) {
        self.gone.remove(&place);
    }

    /// When the next payload is due.
    pub fn due(&self) -> Option<Time> {
        let due = self.own.into_iter().chain(self.settings_due).min()?;
        Some(due)
    }

    /// Takes the next payload.
    pub fn take(&mut self) -> Option<Bytes> {
        self.ready.pop_front()
    }

    /// Approximate heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        let ready = self.ready.iter().map(|it| it.len() + size_of::<Bytes>()).sum::<usize>();
        self.settings.len() * 16 + self.gone.len() * 40 + ready
    }
}

impl Facts {
    /// Builds the next payload, if it is due.
    pub(super) fn flush(&mut self, now: Time) {
        let config = &self.config;
        if self.spread.due().is_none_or(|due| now < due) {
            return;
        }
        if let Some(next) =
            self.spread.last.map(|last| last + config.broadcast_interval).filter(|next| now < *next)
        {
            // A setting became due right after another broadcast, so it waits for the rest of the
            // interval.
            self.spread.own = self.spread.own.map(|due| due.max(next));
            self.spread.settings_due = self.spread.settings_due.map(|due| due.max(next));
            return;
        }
        let mut room = config.broadcast_bytes_max;
        let mut items = Vec::new();
        let mut fits = |item: Item| {
            let bytes = item.bytes_about();
            let fits = bytes <= room || items.is_empty();
            if fits {
                room = room.saturating_sub(bytes);
                items.push(item);
            }
            fits
        };
        if self.spread.sent != self.own
            && let Some(record) = self.records.get(place_of(self.me))
        {
            fits(record.item(self.spread.sent));
            self.spread.sent = self.own;
        }
        while let Some((&place, &(host, version))) = self.spread.gone.first_key_value() {
            if !fits(Item::Gone { host, version }) {
                break;
            }
            self.spread.gone.remove(&place);
        }
        while let Some(&place) = self.spread.settings.first() {
            if let Some(setting) = self.settings.forest.get(place)
                && !fits(setting.item(Version::NONE))
            {
                break;
            }
            self.spread.settings.remove(&place);
        }
        let next = now + config.broadcast_interval;
        self.spread.own = (!self.spread.gone.is_empty()).then_some(next);
        self.spread.settings_due = (!self.spread.settings.is_empty()).then_some(next);
        if !items.is_empty() {
            self.spread.last = Some(now);
            self.spread.ready.push_back(encode_items(&items));
            self.counters.broadcasts += 1;
        }
    }
}
