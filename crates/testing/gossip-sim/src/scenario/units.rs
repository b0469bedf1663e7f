//! Units and quantities in scenario files.

use serde::Deserialize;
use serde::de::{Deserializer, Error as _, Unexpected};
use std::time::Duration;

/// A duration, written as a number and a unit: `"50ms"`, `"10s"`, `"1.5s"`, `"2m"`, `"1h"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Wait(pub Duration);

impl<'de> Deserialize<'de> for Wait {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = match &text[digits.len()..] {
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            _ => 0.0,
        };
        match digits.trim().parse::<f64>() {
            Ok(number) if unit > 0.0 && (0.0..=1e6).contains(&number) => {
                Ok(Self(Duration::from_secs_f64(number * unit)))
            }
            _ => Err(D::Error::invalid_value(
                Unexpected::Str(&text),
                &"a time such as \"50ms\", \"10s\" or \"2m\"",
            )),
        }
    }
}

/// A fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct Share(pub f64);

impl<'de> Deserialize<'de> for Share {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match f64::deserialize(from)? {
            share if (0.0..=1.0).contains(&share) => Ok(Self(share)),
            other => {
                Err(D::Error::invalid_value(Unexpected::Float(other), &"a part of the whole, 0.0 to 1.0"))
            }
        }
    }
}

/// A whole number from 1 to ten million.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Count(pub usize);

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match u64::deserialize(from)? {
            count @ 1..=10_000_000 => Ok(Self(count as usize)),
            other => {
                Err(D::Error::invalid_value(Unexpected::Unsigned(other), &"a number from 1 to 10,000,000"))
            }
        }
    }
}
