//! The cell version, and the rules for raising it in two phases. See `docs/internals/upgrades.md`.

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use skein_model::version::next;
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

// The active version comes first, so the fields that follow can depend on it.
impl Serialize for VersionRecord {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match next::is(self.active) {
            true => (self.active, self.required, "a field of the next release").serialize(to),
            false => (self.active, self.required).serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for VersionRecord {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<VersionRecord, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = VersionRecord;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a version record")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<VersionRecord, A::Error> {
                let mut field = |name| fields.next_element()?.ok_or_else(|| A::Error::missing_field(name));
                let record = VersionRecord { active: field("active")?, required: field("required")? };
                if next::is(record.active) {
                    fields.next_element::<String>()?;
                }
                Ok(record)
            }
        }
        from.deserialize_tuple(3, Fields)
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
