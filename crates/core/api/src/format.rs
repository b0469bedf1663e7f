//! Human-readable formatting of numbers, hosts, sizes and timestamps.

use skein_model::{HostId, TxClock};
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

/// Formats a count with a singular or plural noun: `1 cohort`, `2 cohorts`.
pub fn count(number: usize, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

/// Formats host IDs as a comma-separated list.
pub fn list(hosts: &BTreeSet<HostId>) -> String {
    hosts.iter().map(HostId::to_string).collect::<Vec<_>>().join(", ")
}

/// Formats a number of bytes as a rounded, human-readable size.
pub fn size(bytes: u64) -> String {
    let mut left = bytes as f64;
    for unit in ["B", "KiB", "MiB", "GiB"] {
        if left < 1024.0 {
            return if unit == "B" { format!("{bytes}B") } else { format!("{left:.1}{unit}") };
        }
        left /= 1024.0;
    }
    format!("{left:.1}TiB")
}

/// Formats a timestamp in human-readable form, with microsecond precision.
pub fn moment(time: TxClock) -> String {
    /// The end of the year 9999.
    const MICROS_MAX: u64 = 253_402_300_799_999_999;
    humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(time.0.min(MICROS_MAX))).to_string()
}
