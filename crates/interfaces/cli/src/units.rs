//! Sizes, memory limits, rates and durations, as written in flags, environment variables and the
//! configuration file.

use serde::Deserialize;
use serde::de::{Deserializer, Error as _};
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

/// A size in bytes, such as `512MiB`, `1Gi`, `2GB`, `64k` or `1048576`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bytes(pub u64);

/// A quantity could not be parsed. The message shows the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnitError(String);

impl FromStr for Bytes {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<Bytes, UnitError> {
        let wrong =
            || UnitError(format!("{text:?} is not a number of bytes; expected a size such as 512MiB or 2GB"));
        // Kubernetes writes `Gi` for `GiB`. This is not part of `parse_bytes`, because that also
        // parses schemas, which peers on older versions must be able to read.
        let size = text.trim();
        let suffix = if size.ends_with(['i', 'I']) { "B" } else { "" };
        skein_model::number::parse_bytes(&format!("{size}{suffix}")).map(Bytes).ok_or_else(wrong)
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, shift) in [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)] {
            if self.0 >> shift != 0 {
                let whole = self.0 as f64 / (1u64 << shift) as f64;
                return if whole.fract() < 0.05 {
                    write!(f, "{} {unit}", whole.trunc())
                } else {
                    write!(f, "{whole:.1} {unit}")
                };
            }
        }
        write!(f, "{} B", self.0)
    }
}

/// A memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// A percentage (1 to 100) of the machine's or cgroup's memory.
    Percent(u8),
    /// A number of bytes.
    Bytes(Bytes),
}

impl FromStr for Memory {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<Memory, UnitError> {
        let Some(share) = text.trim().strip_suffix('%') else {
            return text.parse().map(Memory::Bytes).map_err(|_| {
                UnitError(format!(
                    "{text:?} is not an amount of memory; expected a value such as 25% or 512MiB"
                ))
            });
        };
        match share.trim().parse::<u8>() {
            Ok(share @ 1..=100) => Ok(Memory::Percent(share)),
            _ => Err(UnitError(format!("{text:?} is not a valid percentage; expected 1% to 100%"))),
        }
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Memory::Percent(share) => write!(f, "{share}%"),
            Memory::Bytes(bytes) => bytes.fmt(f),
        }
    }
}

/// How fast this server copies rows to new replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyRate {
    /// As fast as possible without slowing down writers too much.
    Adaptive,
    /// No rate limit.
    Unlimited,
    /// A fixed rate in bytes per second.
    Bytes(Bytes),
}

impl FromStr for CopyRate {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<CopyRate, UnitError> {
        match text.trim() {
            "adaptive" => Ok(CopyRate::Adaptive),
            "unlimited" => Ok(CopyRate::Unlimited),
            other => match other.parse() {
                Ok(bytes) if bytes >= COPY_RATE_MIN => Ok(CopyRate::Bytes(bytes)),
                Ok(_) => Err(UnitError(format!(
                    "copying at less than {COPY_RATE_MIN} per second might never finish; use a higher rate"
                ))),
                Err(_) => Err(UnitError(format!(
                    "{text:?} is not a rate; expected adaptive, unlimited, or bytes per second, for \
                     example 50MB"
                ))),
            },
        }
    }
}

/// The minimum allowed rate.
const COPY_RATE_MIN: Bytes = Bytes(1 << 20);

impl fmt::Display for CopyRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CopyRate::Adaptive => f.write_str("adaptive"),
            CopyRate::Unlimited => f.write_str("unlimited"),
            CopyRate::Bytes(bytes) => bytes.fmt(f),
        }
    }
}

/// A duration, such as `5s`, `1m 30s` or `250ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span(pub Duration);

impl FromStr for Span {
    type Err = UnitError;
    fn from_str(text: &str) -> Result<Span, UnitError> {
        skein_model::duration::parse(text.trim()).map(Span).map_err(|e| {
            UnitError(format!("{text:?} is not a duration ({e}); expected a value such as 5s or 250ms"))
        })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        humantime::format_duration(self.0).fmt(f)
    }
}

macro_rules! deserialize_from_str {
    ($($name:ident),*) => {$(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(D::Error::custom)
            }
        }
    )*};
}
deserialize_from_str!(Bytes, CopyRate, Memory, Span);

/// Formats a timestamp (microseconds since the Unix epoch) to the second.
pub fn date_and_time(micros: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_micros(micros)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("0", 0),
            ("1048576", 1 << 20),
            ("512MiB", 512 << 20),
            ("2 GB", 2_000_000_000),
            ("64k", 64 << 10),
        ] {
            assert_eq!(text.parse(), Ok(Bytes(bytes)), "{text}");
        }
        for text in ["", "MiB", "-1", "1.5GiB", "1XB", "99999999999TiB"] {
            assert!(text.parse::<Bytes>().is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_accept_the_binary_suffixes_of_kubernetes() {
        for (text, bytes) in [("64Ki", 64 << 10), ("512Mi", 512 << 20), ("1Gi", 1 << 30), ("2Ti", 2 << 40)] {
            assert_eq!(text.parse(), Ok(Memory::Bytes(Bytes(bytes))), "{text}");
        }
        for text in ["Gi", "1i", "1GBi"] {
            assert!(text.parse::<Bytes>().is_err(), "{text}");
        }
    }

    #[test]
    fn bytes_print_in_the_unit_that_fits() {
        for (bytes, text) in
            [(0, "0 B"), (1023, "1023 B"), (512 << 20, "512 MiB"), (1_900_000_000, "1.8 GiB")]
        {
            assert_eq!(Bytes(bytes).to_string(), text);
        }
    }

    #[test]
    fn memory_is_a_share_or_an_amount() {
        assert_eq!("25%".parse(), Ok(Memory::Percent(25)));
        assert_eq!("1GiB".parse(), Ok(Memory::Bytes(Bytes(1 << 30))));
        for text in ["0%", "101%", "%", "a quarter"] {
            assert!(text.parse::<Memory>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_copy_rate_is_a_word_or_the_bytes_of_a_second() {
        for (text, rate) in [
            ("adaptive", CopyRate::Adaptive),
            ("unlimited", CopyRate::Unlimited),
            ("50MB", CopyRate::Bytes(Bytes(50_000_000))),
        ] {
            assert_eq!(text.parse(), Ok(rate), "{text}");
        }
        for text in ["", "fast", "0", "1000"] {
            assert!(text.parse::<CopyRate>().is_err(), "{text}");
        }
    }
}
