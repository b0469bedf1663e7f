//! Replication watermarks, which form a version vector. Each site's watermark is the origin
//! timestamp up to which a cell has applied all of that site's writes.

use serde::{Deserialize, Serialize};
use skein_model::{Origin, SiteId, TxClock};
use std::collections::BTreeMap;

/// For each site, the origin timestamp up to which a cell has applied all writes to a key range.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermarks(pub BTreeMap<SiteId, TxClock>);

impl Watermarks {
    /// The watermark of a site; zero if nothing has been received from it.
    pub fn of(&self, site: SiteId) -> TxClock {
        self.0.get(&site).copied().unwrap_or_default()
    }

    /// Whether anything has been received. The first data always arrives through a full sync.
    pub fn has_any(&self) -> bool {
        self.0.values().any(|time| *time != TxClock::ZERO)
    }

    /// Whether the write has been applied. A later write may have replaced it.
    pub fn cover(&self, origin: Origin) -> bool {
        origin.time <= self.of(origin.site)
    }

    /// Returns these watermarks, with one site's watermark raised to at least this timestamp.
    pub fn with(mut self, site: SiteId, time: TxClock) -> Watermarks {
        self.0.insert(site, self.of(site).max(time));
        self
    }
}

/// This cell's current and former sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Home {
    /// The current site.
    pub site: SiteId,
    /// For a cell restored from a backup, the original cell's site and the restore point.
    pub former: Option<(SiteId, TxClock)>,
}

impl Home {
    /// The site that wrote the local versions with this timestamp.
    pub fn at(self, time: TxClock) -> SiteId {
        self.former.filter(|(_, until)| time <= *until).map_or(self.site, |(site, _)| site)
    }

    /// The origin (site and original timestamp) of a row version stored in this cell.
    pub fn origin(self, stored: Option<Origin>, time: TxClock) -> Origin {
        Origin::of(stored, time, |time| self.at(time))
    }
}
