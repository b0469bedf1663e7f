//! Cell versions and version gates for rolling upgrades, like the cluster versions of CockroachDB
//! and etcd. See `docs/internals/upgrades.md`.

pub mod next;

use crate::planted::{self, Bug};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

/// A set of formats, named after the release that introduced it. The high byte is the major version
/// and the low byte the minor version. In JSON it is a string, such as `"0.9"`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CellVersion(pub u16);

impl CellVersion {
    /// The version of the first release. Every later release supports it.
    pub const FIRST: CellVersion = CellVersion(0x00_09);
    /// Version 0.10, for the gates of the formats that it introduces.
    pub const V0_10: CellVersion = CellVersion(0x00_0A);
    /// The version of this release.
    pub const CURRENT: CellVersion = CellVersion::V0_10;

    /// The newest version that this process supports: [`CURRENT`](Self::CURRENT), unless a test
    /// build acts as the [next] release.
    pub fn supported() -> CellVersion {
        if next::is_selected() { next::VERSION } else { CellVersion::CURRENT }
    }

    /// The release number of a process that supports this version, such as `0.9.2`.
    pub fn release(self) -> String {
        if self == CellVersion::CURRENT { env!("CARGO_PKG_VERSION").to_owned() } else { format!("{self}.0") }
    }
}

impl Default for CellVersion {
    fn default() -> CellVersion {
        CellVersion::FIRST
    }
}

impl fmt::Display for CellVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor] = self.0.to_be_bytes();
        write!(f, "{major}.{minor}")
    }
}

impl FromStr for CellVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<CellVersion, Self::Err> {
        match text.split_once('.').map(|(major, minor)| (major.parse(), minor.parse())) {
            Some((Ok(major), Ok(minor))) => Ok(CellVersion(u16::from_be_bytes([major, minor]))),
            _ => Err("expected a cell version such as 0.9"),
        }
    }
}

impl Serialize for CellVersion {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_str(self) } else { to.serialize_u16(self.0) }
    }
}

impl<'de> Deserialize<'de> for CellVersion {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<CellVersion, D::Error> {
        match from.is_human_readable() {
            true => String::deserialize(from)?.parse().map_err(de::Error::custom),
            false => u16::deserialize(from).map(CellVersion),
        }
    }
}

/// Determines which formats a peer may read and write. Clones share the active version.
#[derive(Debug, Clone)]
pub struct VersionGate {
    supported: CellVersion,
    active: Arc<AtomicU16>,
}

impl VersionGate {
    /// Creates a gate at which only the first version is active.
    pub fn new(supported: CellVersion) -> VersionGate {
        VersionGate { supported, active: Arc::new(AtomicU16::new(CellVersion::FIRST.0)) }
    }

    /// The newest version that this peer can read. Decoders must accept it even while it is
    /// inactive, because other peers may learn of its activation first.
    pub fn supported(&self) -> CellVersion {
        self.supported
    }

    /// The newest version that this peer may write or send.
    #[inline]
    pub fn active(&self) -> CellVersion {
        if planted::is(Bug::EarlyFormat) {
            return self.supported;
        }
        CellVersion(self.active.load(Ordering::Relaxed))
    }

    /// Whether the formats of a version may be written and sent.
    #[inline]
    pub fn has(&self, version: CellVersion) -> bool {
        version <= self.active()
    }

    /// Records that the catalog has activated a version. The active version never decreases.
    pub fn activate(&self, version: CellVersion) {
        self.active.fetch_max(version.0, Ordering::Relaxed);
    }
}

impl Default for VersionGate {
    fn default() -> VersionGate {
        VersionGate::new(CellVersion::supported())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_current_version_matches_the_release_number() {
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{}.", CellVersion::CURRENT)));
    }

    #[test]
    fn versions_are_ordered_numerically() {
        let texts = ["0.9", "0.10", "1.0", "1.2", "10.0"];
        let versions = texts.map(|text| text.parse::<CellVersion>().unwrap());
        assert!(versions.is_sorted());
        assert_eq!(versions.map(|it| it.to_string()), texts);
        assert!(["", "1", "0.9.0", "0.256"].iter().all(|text| text.parse::<CellVersion>().is_err()));
    }
}
