//! Recognises JSON in a large value. Index keys are extracted from the row alone, so an index would
//! miss such a value. It is therefore rejected in an indexed table, and blocks an index build.

use crate::handle::Values;
use bytes::Bytes;
use serde::de::IgnoredAny;
use skein_cell::{RequestError, blocking_if_large};
use skein_model::large::{CHUNK_BYTES, LargeManifest};
use skein_model::{TableId, TxClock, Value};

impl Values {
    /// Whether a row's value is large, and appears to be a JSON object or array. Its chunks must
    /// exist at `at`.
    pub(crate) async fn is_large_json(
        &self,
        (table, key): (TableId, &Bytes),
        value: &Value,
        at: TxClock,
    ) -> Result<bool, RequestError> {
        let Some(manifest) = LargeManifest::of(value) else { return Ok(false) };
        let mut download = self.download(table, key.clone(), manifest.slice(0..CHUNK_BYTES as u64), at)?;
        let mut start = Vec::new();
        while let Some(bytes) = Box::pin(download.next()).await? {
            start.extend_from_slice(&bytes);
        }
        Ok(blocking_if_large(start.len(), || begins_json(&start)))
    }
}

/// Whether `start` is an object or an array, or the beginning of one. Lines of JSON are neither.
fn begins_json(start: &[u8]) -> bool {
    let text = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(start);
    // The parser reports a number that is cut short as invalid rather than as incomplete.
    let end = text.iter().rposition(|byte| !b"+-.eE".contains(byte)).map_or(0, |last| last + 1);
    matches!(text.trim_ascii_start().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<IgnoredAny>(&text[..end]).err().is_none_or(|error| error.is_eof())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_recognised_wherever_it_is_cut() {
        let json = r#"{"a": [-1.5e+3, true, null, "\u00e9 é\""], "b": {}} "#.as_bytes();
        assert_eq!((1..=json.len()).find(|end| !begins_json(&json[..*end])), None);
        for other in ["", "plain text", "{\"a\":1}\n{\"a\":2}", "[INFO] started", "{\\rtf1"] {
            assert!(!begins_json(other.as_bytes()), "{other}");
        }
    }
}
