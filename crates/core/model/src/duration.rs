//! The shared duration syntax, for flags, headers, parameters, the schema and apps.

use std::time::Duration;

/// A duration parsing error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    /// The syntax is invalid.
    #[error("a duration must be an integer with the unit ms, s, m, h, d or w, as in 500ms or 1h 30m")]
    Malformed,
    /// The number of seconds does not fit in 64 bits.
    #[error("the duration is too long")]
    TooLong,
}

/// Parses whole numbers with units, such as `500ms`, `7d` or `1m 30s`. Units may be spelled out, as
/// in `2days`. Months and years are rejected, because their length varies.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    let (mut sum, mut rest) = (Duration::ZERO, text.trim());
    loop {
        // Parse one component at a time, because `humantime` can panic if the sum of the components
        // overflows.
        let unit = rest.trim_start_matches(|c: char| c.is_ascii_digit()).trim_start();
        if unit.starts_with(['.', 'M', 'y']) || unit.starts_with("mo") {
            return Err(DurationError::Malformed);
        }
        let next = unit.trim_start_matches(|c: char| !c.is_ascii_digit());
        let component = humantime::parse_duration(&rest[..rest.len() - next.len()]);
        let component = component.map_err(|error| match error {
            humantime::DurationError::NumberOverflow => DurationError::TooLong,
            _ => DurationError::Malformed,
        })?;
        sum = sum.checked_add(component).ok_or(DurationError::TooLong)?;
        if next.is_empty() {
            return Ok(sum);
        }
        rest = next;
    }
}

/// Like [`parse`], but a bare number means seconds, as is customary in HTTP.
pub fn parse_or_seconds(text: &str) -> Result<Duration, DurationError> {
    match text.parse() {
        Ok(seconds) if !text.starts_with('+') => Ok(Duration::from_secs(seconds)),
        _ => parse(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_whole_numbers_with_units_of_a_fixed_length() {
        for (text, millis) in [("500ms", 500), ("1m 30s", 90_000), ("1h", 3_600_000), ("2days", 172_800_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "7", "s", "-1s", "1.5h", "1y", "1M", "2 months", "7dd", "1 2s", "1h 30"] {
            assert_eq!(parse(text), Err(DurationError::Malformed), "{text}");
        }
        for text in ["99999999999999999999w", "18446744073709551615s1000ms"] {
            assert_eq!(parse(text), Err(DurationError::TooLong), "{text}");
        }
        assert_eq!(parse_or_seconds("7"), parse_or_seconds("7s"));
    }
}
