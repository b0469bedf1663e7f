//! Row names in check and repair reports, formatted as `table/key` and percent-encoded.

use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use skein_catalog::geo::group::GeoGroup;
use skein_model::TableId;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':').remove(b'/');

/// Percent-encodes arbitrary bytes.
pub(crate) fn escape(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

/// The inverse of [`escape`].
pub(crate) fn unescape(text: &str) -> Bytes {
    percent_decode_str(text).collect()
}

/// Formats a row name as `TABLE/KEY`, with the key percent-encoded.
pub(crate) fn row_name(group: &GeoGroup, table: TableId, key: &[u8]) -> String {
    let range = group.ranges.iter().find(|range| range.share.table == table);
    format!("{}/{}", range.map_or("", |range| &range.share.name), escape(key))
}

/// Parses a row name into a range position and a key, if the row belongs to the group.
pub(crate) fn named_row(group: &GeoGroup, name: &str) -> Option<(usize, Bytes)> {
    let (table, key) = name.split_once('/')?;
    let (range, key) = (group.ranges.iter().find(|range| range.share.name == table)?, unescape(key));
    Some((group.position(range.share.table, &key)?, key))
}
