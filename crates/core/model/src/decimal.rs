//! Arbitrary-precision decimal numbers: the one definition of equality for JSON numbers, which
//! patches and indexes share.

/// The exact value of a JSON number, `±0.digits × 10^exponent`. Equal numbers have equal fields.
///
/// An exponent beyond 64 bits saturates, as RFC 8259, section 6, allows.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Decimal {
    pub(crate) is_negative: bool,
    pub(crate) exponent: i64,
    /// The significant digits, without zeros at either end. Empty for zero.
    pub(crate) digits: String,
}

impl Decimal {
    /// Parses one valid JSON value without white space around it. `None` unless it is a number.
    pub(crate) fn parse(json: &str) -> Option<Decimal> {
        let unsigned = json.strip_prefix('-').unwrap_or(json);
        if !unsigned.starts_with(|first: char| first.is_ascii_digit()) {
            return None;
        }
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let mut digits = [whole, fraction].concat();
        digits.drain(..digits.len() - digits.trim_start_matches('0').len());
        if digits.is_empty() {
            return Some(Decimal::default());
        }
        let overflow = if exponent.starts_with('-') { i64::MIN } else { i64::MAX };
        let shift = digits.len() as i64 - fraction.len() as i64;
        let exponent = exponent.parse().unwrap_or(overflow).saturating_add(shift);
        digits.truncate(digits.trim_end_matches('0').len());
        Some(Decimal { is_negative: json.starts_with('-'), exponent, digits })
    }
}
