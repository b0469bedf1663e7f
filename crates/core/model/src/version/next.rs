//! A fictitious next release, with which rolling upgrades are tested. It changes a cohort's log
//! entries, the catalog's version record and forwarded row requests.
//!
//! It exists only with the `planted` feature. In other builds, its conditions are constant `false`.

use super::{CellVersion, VersionGate};
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};

/// The cell version of the next release.
pub const VERSION: CellVersion = CellVersion(CellVersion::CURRENT.0 + 1);
/// A test build acts as the next release if this environment variable is set.
pub const VARIABLE: &str = "SKEIN_NEXT_RELEASE";
/// The start of a [wrapped](wrap) log entry or message.
const PREFIX: &[u8] = &[u8::MAX; 10];
const IS_BUILT: bool = cfg!(feature = "planted");

static IS_SELECTED: AtomicBool = AtomicBool::new(false);

/// Makes this process act as the next release.
pub fn select() {
    IS_SELECTED.store(true, Ordering::Relaxed);
}

pub(super) fn is_selected() -> bool {
    IS_BUILT && (IS_SELECTED.load(Ordering::Relaxed) || std::env::var_os(VARIABLE).is_some())
}

/// Whether a version has the formats of the next release.
#[inline]
pub fn is(version: CellVersion) -> bool {
    IS_BUILT && version == VERSION
}

/// Converts a log entry or message to the next format, if that is active.
#[inline]
pub fn wrap(gate: &VersionGate, bytes: Bytes) -> Bytes {
    if IS_BUILT && is(gate.active()) { [PREFIX, &bytes[..]].concat().into() } else { bytes }
}

/// Reverses [`wrap`] on a peer that supports the next format. Current entries and row requests
/// never have its prefix, which is neither a known format byte nor a valid varint.
#[inline]
pub fn unwrap(gate: &VersionGate, bytes: Bytes) -> Bytes {
    if is(gate.supported()) && bytes.starts_with(PREFIX) { bytes.slice(PREFIX.len()..) } else { bytes }
}
