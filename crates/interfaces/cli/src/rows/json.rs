//! Formats rows as JSON Lines, with the same field names as an HTTP scan.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skein_client::{Download, ScannedRow};
use skein_model::{ContentType, TxClock};

/// Formats a row version. JSON values are copied without parsing, which preserves large numbers.
pub(super) fn row(row: &ScannedRow) -> String {
    let mut line = start(&row.key, row.time);
    if let Some(author) = &row.author {
        line += &format!(r#""author":{},"#, quoted(author));
    }
    if let Some(expires) = row.expires {
        line += &format!(r#""expires":{},"#, expires.0);
    }
    let Some(value) = &row.value else { return line + "\"value\":null}\n" };
    let fields = match &value.content_type {
        ContentType::Json => {
            // Valid JSON contains line breaks only between tokens.
            let text = String::from_utf8_lossy(&value.bytes).replace(['\n', '\r'], " ");
            let exists = if text.trim() == "null" { r#""exists":true,"# } else { "" };
            format!(r#"{exists}"value":{text}"#)
        }
        ContentType::Other(name) => encoded(name, &value.bytes),
        ContentType::Large(name) => size_only(name, value.large_size().unwrap_or_default()),
    };
    format!("{line}{fields}}}\n")
}

/// Formats the media type and size of a large value, without its data.
pub(super) fn large(key: &[u8], value: &Download) -> String {
    format!("{}{}}}\n", start(key, value.time), size_only(&value.content_type, value.size))
}

fn start(key: &[u8], time: TxClock) -> String {
    match std::str::from_utf8(key) {
        Ok(key) => format!(r#"{{"key":{},"time":{},"#, quoted(key), time.0),
        Err(_) => format!(r#"{{"keyBase64":"{}","time":{},"#, STANDARD.encode(key), time.0),
    }
}

fn encoded(media_type: &str, bytes: &[u8]) -> String {
    let (media_type, data) = (quoted(media_type), STANDARD.encode(bytes));
    format!(r#""value":{{"contentType":{media_type},"base64":"{data}"}},"encoded":true"#)
}

fn size_only(media_type: &str, size: u64) -> String {
    format!(r#""large":true,"clipped":{size},{}"#, encoded(media_type, &[]))
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
