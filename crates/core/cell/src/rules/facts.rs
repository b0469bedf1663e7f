//! Node attributes (facts) that other programs publish about a host, and their limits.

use bytes::Bytes;
use skein_api::status::FactValue;
use skein_gossip::query::{Number, Value};

/// The maximum number of node attributes per host.
const FACTS_MAX: usize = 32;
/// The maximum name length, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// The maximum total size of the attributes that other programs publish for a host. Gossip allows 4
/// KiB per host, which must also hold the peer's own attributes.
const BYTES_MAX: usize = 3000;
/// An upper bound on gossip's overhead per attribute, beyond the name and value.
const OVERHEAD_BYTES: usize = 12;

/// The keys of the node attributes that peers publish about themselves. All values are text, except
/// for `DISK_FREE`.
pub(crate) mod fact {
    /// The peer's HTTP address, as `host:port`.
    pub(crate) const HTTP: &str = "http";
    /// The peer's display name.
    pub(crate) const NAME: &str = "peer.name";
    /// The failure domains that the peer was started with, as `ZONE/RACK`.
    pub(crate) const DOMAINS: &str = "peer.zone";
    /// The release that the peer is running.
    pub(crate) const BUILD: &str = "build";
    /// The newest cell version that the peer supports.
    pub(crate) const VERSION: &str = "peer.version";
    /// The catalog version that the peer is using, in decimal.
    pub(crate) const SEEN: &str = "seen";
    /// "1" while the peer is draining or about to stop.
    pub(crate) const DRAIN: &str = "drain";
    /// "1" if the peer leads a cohort only when no other peer can.
    pub(crate) const LEADS_LAST: &str = "lead.last";
    /// The free bytes on the peer's drive, stored as a number so that queries can compare it.
    pub(crate) const DISK_FREE: &str = "disk.free";
    /// "1" while the peer is unfit to lead because its disk is full, hung, failed or much slower
    /// than other peers' disks.
    pub(crate) const BAD_DISK: &str = "disk.full";
    /// "1" while history with the default retention is filling one of the peer's drives.
    pub(crate) const DISK_TIGHT: &str = "disk.tight";
    /// "1" while the peer's wall clock is skewed.
    pub(crate) const CLOCK_OFF: &str = "clock.off";
    /// The process start time, in decimal microseconds since the Unix epoch. Distinguishes two
    /// processes with the same host ID.
    pub(crate) const BEGAN: &str = "began";

    /// Whether a key belongs to the peer or to the gossip protocol.
    pub(crate) fn is_reserved(key: &str) -> bool {
        [
            HTTP, NAME, DOMAINS, BUILD, VERSION, SEEN, DRAIN, LEADS_LAST, DISK_FREE, BAD_DISK, DISK_TIGHT,
            CLOCK_OFF, BEGAN,
        ]
        .contains(&key)
            || key.starts_with("flock.")
    }
}

/// Decodes a node attribute from gossip. `None` for an unknown format.
pub(crate) fn decode_fact(bytes: &[u8]) -> Option<FactValue> {
    match Value::from_fact(bytes) {
        Value::Number(Number::Int(number)) => Some(FactValue::Int(number)),
        Value::Number(Number::Float(number)) => Some(FactValue::Float(number)),
        Value::Text(text) => Some(FactValue::Text(text)),
        Value::Counters(counts) => Some(FactValue::Counters(counts.into_iter().collect())),
        Value::Opaque(_) => None,
    }
}

/// Encodes a node attribute for gossip.
pub(crate) fn encode_fact(value: FactValue) -> Result<Bytes, FactError> {
    let is_line = |text: &String| !text.contains(char::is_control);
    let value = match value {
        FactValue::Int(number) => Some(Value::int(number)),
        FactValue::Float(number) => Number::float(number).map(Value::Number),
        FactValue::Text(text) => is_line(&text).then_some(Value::Text(text)),
        FactValue::Counters(counts) if counts.keys().all(is_line) => Value::counters(counts),
        FactValue::Counters(_) => None,
    };
    value.map(|value| value.to_bytes()).ok_or(FactError::Value)
}

/// Why a node attribute was not published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FactError {
    /// The name is invalid.
    #[error(
        "a name must begin with a letter and contain at most {NAME_BYTES_MAX} characters from a-z, \
         0-9, '.', '_' and '-'"
    )]
    Name,
    /// The name is reserved for an attribute that the peer itself publishes.
    #[error("this attribute is reserved for the server; choose another name")]
    Reserved,
    /// The value is invalid.
    #[error(
        "a value must be a finite number, one line of text, or counts for up to 256 labels of up to \
         64 bytes each"
    )]
    Value,
    /// The host already has the maximum number of node attributes.
    #[error("a host can have at most {FACTS_MAX} attributes; delete one first")]
    TooMany,
    /// The node attributes of the host would be too large.
    #[error(
        "a host's attributes are limited to {BYTES_MAX} bytes in total; shorten the value, or delete \
         an attribute first"
    )]
    TooLarge,
}

/// Checks that other programs may use a name.
pub(crate) fn check_name(name: &str) -> Result<(), FactError> {
    let is_allowed = |c: char| matches!(c, 'a'..='z' | '0'..='9' | '.' | '_' | '-');
    let begins_well = name.starts_with(|c: char| c.is_ascii_lowercase());
    if !begins_well || NAME_BYTES_MAX < name.len() || !name.chars().all(is_allowed) {
        return Err(FactError::Name);
    }
    if fact::is_reserved(name) { Err(FactError::Reserved) } else { Ok(()) }
}

/// Checks that these attribute names and encoded values are within the per-host limits.
pub(crate) fn check_room<'a>(facts: impl Iterator<Item = (&'a str, &'a Bytes)>) -> Result<(), FactError> {
    let sizes: Vec<usize> = facts.map(|(name, value)| name.len() + value.len() + OVERHEAD_BYTES).collect();
    if FACTS_MAX < sizes.len() {
        return Err(FactError::TooMany);
    }
    if BYTES_MAX < sizes.iter().sum() { Err(FactError::TooLarge) } else { Ok(()) }
}
