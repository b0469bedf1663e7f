//! Masks secrets in text from a handler. This guards against accidents: a handler that encodes a
//! secret in another way can still reveal it.

use skein_model::apps::Secret;

const MASK: &str = "[secret]";

/// Replaces each secret, whether it occurs verbatim or within a JSON string. Returns whether any
/// secret was found.
pub(crate) fn redact(text: &mut String, secrets: &[&Secret]) -> bool {
    // Find all occurrences before replacing any, because secrets may overlap.
    let mut is_secret = Vec::new();
    for secret in secrets {
        let quoted = serde_json::Value::from(secret.expose()).to_string();
        for form in [secret.expose(), &quoted[1..quoted.len() - 1]] {
            for (at, _) in text.match_indices(form) {
                is_secret.resize(text.len(), false);
                is_secret[at..at + form.len()].fill(true);
            }
        }
    }
    if is_secret.is_empty() {
        return false;
    }
    for (at, character) in std::mem::take(text).char_indices() {
        if !is_secret[at] {
            text.push(character);
        } else if at == 0 || !is_secret[at - 1] {
            text.push_str(MASK);
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_and_escaped_secrets_are_masked_completely() {
        let secrets =
            ["password", "password-två", "two\n\"lines"].map(|it| Secret::new(it.as_bytes()).unwrap());
        for (text, expected) in [
            ("password-två, ö password", "[secret], ö [secret]"),
            (r#"{"key":"two\n\"lines"}"#, r#"{"key":"[secret]"}"#),
            ("pass word", "pass word"),
        ] {
            let mut redacted = text.to_owned();
            assert_eq!(redact(&mut redacted, &secrets.each_ref()), text != expected);
            assert_eq!(redacted, expected);
        }
    }
}
