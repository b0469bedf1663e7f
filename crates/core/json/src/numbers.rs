//! Finds the numbers that a double would change, in one pass over the text.

/// The largest integer up to which a double holds all integers without ambiguity.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// Whether valid JSON has an integer above 53 bits, or a decimal that a double cannot hold.
pub fn has_long_number(json: &[u8]) -> bool {
    let mut at = 0;
    while let Some(&byte) = json.get(at) {
        let start = at;
        at += 1;
        if byte == b'"' {
            while let Some(&byte) = json.get(at) {
                at += if byte == b'\\' { 2 } else { 1 };
                if byte == b'"' {
                    break;
                }
            }
        } else if byte.is_ascii_digit() {
            while matches!(json.get(at), Some(b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-')) {
                at += 1;
            }
            if !str::from_utf8(&json[start..at]).is_ok_and(fits_double) {
                return true;
            }
        }
    }
    false
}

/// Whether a number without a sign keeps its value in a double.
fn fits_double(number: &str) -> bool {
    if number.bytes().all(|it| it.is_ascii_digit()) {
        return number.parse().is_ok_and(|it: u64| it <= SAFE_INTEGER_MAX);
    }
    // A double holds any 15 digits.
    number.len() <= 16 && !number.contains(['e', 'E'])
        || number
            .parse()
            .is_ok_and(|it: f64| significant_digits(&format!("{it:e}")) == significant_digits(number))
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace('.', "").trim_matches('0').to_owned()
}
