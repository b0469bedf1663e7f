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

/// Describes how many microseconds one clock is ahead of another, as in "2 min behind".
pub fn clock_offset(micros: i64) -> String {
    let side = if 0 < micros { "ahead of" } else { "behind" };
    let micros = micros.unsigned_abs();
    let seconds = (micros + 500_000) / 1_000_000;
    match seconds {
        0..120 => format!("{:.1} s {side}", micros as f64 / 1e6),
        120..7_200 => format!("{} min {side}", seconds / 60),
        7_200..172_800 => format!("{} h {side}", seconds / 3600),
        _ => format!("{} days {side}", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offsets_are_told_in_the_unit_that_people_would_use() {
        let reported = [1_500_000, -130_000_000, 7_200_000_000, 31_535_999_999_000].map(clock_offset);
        assert_eq!(reported, ["1.5 s ahead of", "2 min behind", "2 h ahead of", "365 days ahead of"]);
    }
}
