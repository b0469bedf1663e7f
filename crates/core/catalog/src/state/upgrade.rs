//! The cell version, and the rules for raising it in two phases. See `docs/internals/upgrades.md`.

use serde::{Deserialize, Serialize};
use skein_model::{CellVersion, HostId, StoreId};
use std::collections::BTreeMap;

/// The catalog's record of the cell version. Later records compare as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionRecord {
    /// The version whose formats are in use.
    pub active: CellVersion,
    /// The version that each peer must make its directory require. It is greater than `active`
    /// while an upgrade is being finalised, and equal otherwise.
    pub required: CellVersion,
}

impl VersionRecord {
    /// The record of a cell with no finalisation in progress.
    pub fn at(version: CellVersion) -> VersionRecord {
        VersionRecord { active: version, required: version }
    }

    /// The version that is being finalised, if any.
    pub fn finalizing(self) -> Option<CellVersion> {
        (self.active < self.required).then_some(self.required)
    }
}

/// The versions that a peer reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerVersion {
    /// The peer's data directory.
    pub store: StoreId,
    /// The newest version that the running binary supports.
    pub supported: CellVersion,
    /// The version that the directory durably requires of any binary.
    pub required: CellVersion,
}

/// The members' reports. `None` if a member did not respond.
pub type VersionSurvey = BTreeMap<HostId, Option<PeerVersion>>;

/// Describes the members that are not known to support `version`, or returns `None` if all do.
pub fn obstacles(survey: &VersionSurvey, version: CellVersion) -> Option<String> {
    const LISTED_MAX: usize = 5;
    let mut found = survey.iter().filter_map(|(host, report)| match report {
        None => Some(format!("host {host} does not respond")),
        Some(it) if it.supported < version => Some(format!("host {host} runs Skein {}", it.supported)),
        Some(_) => None,
    });
    let listed = Vec::from_iter(found.by_ref().take(LISTED_MAX)).join(", ");
    let more = match found.count() {
        0 => String::new(),
        count => format!(", and {count} more hosts are not ready"),
    };
    let remedy = match survey.values().any(Option::is_none) {
        true => "start every peer with the new release, or run `skein forget` for a lost peer".to_owned(),
        false => format!("restart every peer with Skein {version}"),
    };
    (!listed.is_empty()).then(|| format!("{listed}{more}; {remedy}"))
}
