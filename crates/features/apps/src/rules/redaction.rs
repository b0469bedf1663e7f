//! Masks secrets in text from a handler. This guards against accidents: a handler that encodes a
//! secret in another way can still reveal it.

use skein_model::apps::Secret;

const MASK: &str = "[secret]";
/// The shortest beginning of a secret that is masked where a text was truncated, and elsewhere.
const TRUNCATED_BYTES_MIN: usize = 4;
const PREFIX_BYTES_MIN: usize = 16;

/// The forms in which a secret may occur: verbatim, in a JSON string, in JSON within a JSON string,
/// and quoted by an error. Surrounding whitespace, such as a file's last line break, is optional.
fn forms(secret: &&Secret) -> Vec<String> {
    let unquoted = |text: String| text[1..text.len() - 1].to_owned();
    let escaped = |text: &str| unquoted(serde_json::Value::from(text).to_string());
    let text = Some(secret.expose().trim()).filter(|it| Secret::BYTES_MIN <= it.len());
    let text = text.unwrap_or(secret.expose());
    if text.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\')) {
        return vec![text.to_owned()];
    }
    vec![text.to_owned(), escaped(text), escaped(&escaped(text)), unquoted(format!("{text:?}"))]
}

/// Whether the text contains one of the secrets.
pub(crate) fn contains_secret(text: &str, secrets: &[&Secret]) -> bool {
    secrets.iter().flat_map(forms).any(|form| text.contains(&form))
}

/// Replaces each secret, and any long beginning of one, which a parser's error may quote. A short
/// beginning is replaced if `…` follows it, because texts are truncated before they get here.
pub(crate) fn redact(text: &mut String, secrets: &[&Secret]) {
    // Find all occurrences before replacing any, because secrets may overlap.
    let mut spans = Vec::new();
    for form in secrets.iter().flat_map(forms) {
        spans.extend(text.match_indices(&form).map(|(at, _)| at..at + form.len()));
        let start = &form[..form.ceil_char_boundary(TRUNCATED_BYTES_MIN)];
        for (at, _) in text.match_indices(start) {
            let common = text[at..].bytes().zip(form.bytes()).take_while(|(a, b)| a == b).count();
            let end = text.floor_char_boundary(at + common);
            spans.extend((PREFIX_BYTES_MIN <= common || text[end..].starts_with('…')).then_some(at..end));
        }
    }
    if spans.is_empty() {
        return;
    }
    let mut is_secret = vec![false; text.len()];
    spans.into_iter().for_each(|span| is_secret[span].fill(true));
    for (at, character) in std::mem::take(text).char_indices() {
        if !is_secret[at] {
            text.push(character);
        } else if at == 0 || !is_secret[at - 1] {
            text.push_str(MASK);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_escaped_and_truncated_secrets_are_masked_completely() {
        let secrets =
            ["password", "password-två", "two\n\"lines", "bell\u{7}tower", "sk_0123456789abcdef-x\n"]
                .map(|it| Secret::new(it.as_bytes()).unwrap());
        for (text, expected, is_contained) in [
            ("password-två, ö password", "[secret], ö [secret]", true),
            (r#"{"key":"two\n\"lines"}"#, r#"{"key":"[secret]"}"#, true),
            (r"bell\u{7}tower", "[secret]", true),
            (r#"two\\n\\\"lines"#, "[secret]", true),
            ("sk_0123456789abcdef-x!", "[secret]!", true),
            ("token 'sk_0123456789abcdef'", "token '[secret]'", false),
            ("pass word", "pass word", false),
            (r#""x passw…" is invalid"#, r#""x [secret]…" is invalid"#, false),
            ("password-tv…", "[secret]…", true),
            ("pas…", "pas…", false),
        ] {
            let mut redacted = text.to_owned();
            redact(&mut redacted, &secrets.each_ref());
            assert_eq!((&redacted[..], contains_secret(text, &secrets.each_ref())), (expected, is_contained));
        }
    }
}
