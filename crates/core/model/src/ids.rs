//! 64-bit cell, peer and table IDs. They are formatted as `0x` followed by 16 upper-case
//! hexadecimal digits, and parsed with the [`crate::number`] grammar.

use crate::number::{NumberError, parse_u64};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "0x{:016X}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = NumberError;
            fn from_str(text: &str) -> Result<Self, NumberError> {
                parse_u64(text).map($name)
            }
        }
    };
}

/// Serialises IDs as strings in text formats such as JSON, where many parsers lose the low bits of
/// 64-bit numbers. Binary formats encode IDs as numbers.
macro_rules! text_in_json {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                if to.is_human_readable() { to.collect_str(self) } else { self.0.serialize(to) }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<$name, D::Error> {
                if from.is_human_readable() {
                    String::deserialize(from)?.parse().map_err(D::Error::custom)
                } else {
                    u64::deserialize(from).map($name)
                }
            }
        }
    )*};
}

text_in_json!(CellId, HostId, StoreId, ReplicaId, SiteId, TableId);

id!(
    /// Identifies a cell (a strongly consistent cluster). All peers in the cell share the ID.
    CellId
);
id!(
    /// Identifies a server process. Unique within a cell.
    HostId
);
id!(
    /// Identifies an initialised data directory. A host that loses its disk rejoins with the same
    /// [`HostId`] and a new `StoreId`, so other peers can detect that it has lost acknowledged
    /// data.
    StoreId
);
id!(
    /// Identifies a Raft replica for the lifetime of its store. A replica that is deleted and
    /// recreated in the same directory gets a new ID, so other replicas never rely on the old
    /// replica's acknowledgements.
    ReplicaId
);
id!(
    /// Identifies a Raft group: the catalog ([`RaftGroupId::CATALOG`]) or a cohort. A cell never
    /// reuses an ID. IDs are sequential from 0, so they are encoded as numbers even in JSON.
    #[derive(Serialize, Deserialize)]
    RaftGroupId
);
id!(
    /// Identifies a table. Rows are stored by table ID; only the schema maps names to IDs.
    TableId
);

id!(
    /// Identifies a cell incarnation to the other cells in a replication group. This is the cell's
    /// bootstrap ID, so a cell restored from a backup has a new site ID.
    SiteId
);

impl SiteId {
    /// A placeholder that stands for whichever site ID the cell had when the version was written.
    pub const UNKNOWN: SiteId = SiteId(0);
}

impl ReplicaId {
    /// The ID for a founding member of a group. Founding members must agree on each other's IDs
    /// without communicating, so the ID is derived rather than random. Each store uses it at most
    /// once.
    pub fn of_store(store: StoreId) -> ReplicaId {
        ReplicaId(store.0)
    }
}

impl RaftGroupId {
    /// The group that stores the cell's metadata.
    pub const CATALOG: RaftGroupId = RaftGroupId(0);
    /// The group of a cell's first cohort.
    pub const FIRST: RaftGroupId = RaftGroupId(1);
}

/// Identifies the key pair of a peer's certificate: the first half of the SHA-256 of the public
/// key. A certificate that is renewed with the same key has the same identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerKey(pub [u8; 16]);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_id_prints_all_its_sixteen_digits() {
        assert_eq!(TableId(0xBE).to_string(), "0x00000000000000BE");
        assert_eq!(format!("{:?}", HostId(1)), "HostId(0x0000000000000001)");
    }

    #[test]
    fn json_has_ids_as_text_and_groups_as_numbers() {
        let json = serde_json::to_string(&(HostId(0xBE), RaftGroupId(7))).unwrap();
        assert_eq!(json, r#"["0x00000000000000BE",7]"#);
        assert_eq!(
            serde_json::from_str::<(HostId, RaftGroupId)>(&json).unwrap(),
            (HostId(0xBE), RaftGroupId(7))
        );
        assert!(serde_json::from_str::<HostId>("\"north\"").is_err());
    }

    proptest! {
        #[test]
        fn an_id_reads_back_as_printed(id: u64) {
            prop_assert_eq!(CellId(id).to_string().parse(), Ok(CellId(id)));
        }
    }
}
