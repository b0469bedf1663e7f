//! Secondary indexes: extracting index keys from values, and the hidden rows that store them. See
//! `crates/features/values/README.md` for the design.

use crate::anchor::place;
use crate::decimal::Decimal;
use crate::limits::{INDEX_KEYS_MAX, ORDERED_BYTES_MAX};
use crate::patch::reader::{STRING_WORK, Unescaped, for_each_element, get};
use crate::row::key_hash;
use crate::system_tables::FIRST_INDEX;
use crate::{Budget, ContentType, Cost, KeyRange, OverBudget, PatchFault, TableId, TxClock, Value};
use bytes::{BufMut, Bytes};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_128;

/// The maximum number of indexes per table.
pub const INDEXES_MAX: usize = 16;
/// The type tags, one of which is the first byte of every index key.
const BOOLEAN: u8 = 1;
const NUMBER: u8 = 2;
const STRING: u8 = 3;

/// An index definition as seen by cohorts. The index name is stored only in the schema.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Index {
    /// The hidden table that stores the index entries.
    pub rows: TableId,
    /// The JSON Pointer of the indexed field.
    pub pointer: String,
    /// Whether index keys must be unique across rows.
    pub is_unique: bool,
}

impl Index {
    /// Creates an index on a field of a table.
    pub fn new(table: TableId, pointer: String, is_unique: bool) -> Index {
        let number = u64::from(key_hash(table.0, pointer.as_bytes())) % (u64::MAX - FIRST_INDEX.0);
        Index { rows: TableId(FIRST_INDEX.0 + number), pointer, is_unique }
    }

    /// The number that identifies the index in a [`PatchFault`]. It depends only on the table and
    /// the pointer.
    pub fn number(&self) -> u32 {
        self.rows.0.wrapping_sub(FIRST_INDEX.0) as u32
    }

    /// Whether the value would bypass a unique index: it contains the indexed field, but its media
    /// type is not JSON. An ordinary index includes such a value.
    pub fn misses(&self, value: &Value, budget: &mut Budget) -> Result<bool, OverBudget> {
        if !self.is_unique {
            return Ok(false);
        }
        let Some(json) = self.mislabelled_json(value, budget)? else { return Ok(false) };
        Ok(self.index_keys_of_json(json, budget)?.is_none_or(|index_keys| !index_keys.is_empty()))
    }

    /// The JSON text of a value that has another media type, if it could contain the indexed field.
    fn mislabelled_json<'a>(
        &self,
        value: &'a Value,
        budget: &mut Budget,
    ) -> Result<Option<&'a [u8]>, OverBudget> {
        let text = value.bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&value.bytes);
        let begins_like_json = matches!(text.trim_ascii_start().first(), Some(b'{' | b'['));
        let is_candidate = begins_like_json || self.pointer.is_empty();
        if !is_candidate || !matches!(value.content_type, ContentType::Other(_)) {
            return Ok(None);
        }
        budget.work(value.bytes.len())?;
        Ok(serde_json::from_slice::<IgnoredAny>(text).is_ok().then_some(text))
    }

    /// The distinct index keys of a value, in ascending order. `None` if there are more than
    /// [`INDEX_KEYS_MAX`].
    pub fn index_keys(&self, value: Option<&Value>) -> Option<Vec<IndexKey>> {
        self.index_keys_within(value, &mut Budget::new(Cost::UNLIMITED)).unwrap_or_default()
    }

    /// Like [`Index::index_keys`], but charges the work to a budget.
    pub fn index_keys_within(
        &self,
        value: Option<&Value>,
        budget: &mut Budget,
    ) -> Result<Option<Vec<IndexKey>>, OverBudget> {
        let json = match value {
            Some(value) if value.content_type == ContentType::Json => Some(&value.bytes[..]),
            Some(value) if !self.is_unique => self.mislabelled_json(value, budget)?,
            _ => None,
        };
        json.map_or(Ok(Some(Vec::new())), |json| self.index_keys_of_json(json, budget))
    }

    fn index_keys_of_json(
        &self,
        json: &[u8],
        budget: &mut Budget,
    ) -> Result<Option<Vec<IndexKey>>, OverBudget> {
        budget.copy(json.len())?;
        let mut index_keys = BTreeSet::new();
        let mut add = |json: &str, budget: &mut Budget| {
            budget.work(2 * STRING_WORK + json.len())?;
            index_keys.extend(IndexKey::of(json));
            if INDEX_KEYS_MAX < index_keys.len() { Err(PatchFault::TooManyIndexKeys) } else { Ok(()) }
        };
        let json = str::from_utf8(json).unwrap_or_default();
        let added = get(json, &self.pointer, budget).and_then(|found| match found.trim() {
            array if array.starts_with('[') => for_each_element(array, budget, add),
            scalar => add(scalar, budget),
        });
        match added {
            Err(PatchFault::TooMuchWork) => Err(OverBudget),
            Err(PatchFault::TooManyIndexKeys) => Ok(None),
            _ => Ok(Some(Vec::from_iter(index_keys))),
        }
    }

    /// The key of the hidden row (index entry) that maps an index key to the row with this key and
    /// hash. The entry has the same hash as the row, so both are in the same cohort.
    ///
    /// `| term | key | 00, and more up to a multiple of 4 | their lengths, u16 be | placement |`
    pub fn key(&self, index_key: &IndexKey, key: &[u8], hash: u32) -> Bytes {
        let mut out = Vec::with_capacity(index_key.0.len() + key.len() + 12);
        out.put_slice(&index_key.0);
        out.put_slice(key);
        out.resize((out.len() + 1).next_multiple_of(4), 0);
        out.put_u16(index_key.0.len() as u16);
        out.put_u16(key.len() as u16);
        place(self.rows, out, hash)
    }
}

/// Extracts the index key and the row key from an [`Index::key`].
pub fn split_key(key: &Bytes) -> Option<(IndexKey, Bytes)> {
    let row = row_key_span(key)?;
    Some((IndexKey(key.slice(..row.start)), key.slice(row)))
}

/// Extracts the row key from an [`Index::key`].
pub fn row_key_of(key: &[u8]) -> Option<&[u8]> {
    key.get(row_key_span(key)?)
}

fn row_key_span(key: &[u8]) -> Option<std::ops::Range<usize>> {
    let (rest, [a, b, c, d, ..]) = key.split_last_chunk::<8>()?;
    let start = usize::from(u16::from_be_bytes([*a, *b]));
    let end = start + usize::from(u16::from_be_bytes([*c, *d]));
    (end < rest.len()).then_some(start..end)
}

/// An order-preserving encoding of a boolean, number or string. The types sort in that order,
/// numbers by exact value and strings by UTF-8 bytes. The encoding is prefix-free.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IndexKey(Bytes);

impl IndexKey {
    /// Encodes valid JSON with no surrounding whitespace as an index key. Returns `None` for
    /// `null`, arrays and objects.
    pub fn of(json: &str) -> Option<IndexKey> {
        match json.as_bytes().first()? {
            b'f' => Some(IndexKey(Bytes::from_static(&[BOOLEAN, 0]))),
            b't' => Some(IndexKey(Bytes::from_static(&[BOOLEAN, 1]))),
            b'"' => serde_json::from_str(json).ok().map(|Unescaped(text)| IndexKey::of_text(text)),
            _ => Decimal::parse(json).map(IndexKey::of_number),
        }
    }

    /// The index key of a string.
    pub fn of_text(text: impl AsRef<[u8]>) -> IndexKey {
        let text = text.as_ref();
        let mut out = Vec::with_capacity(text.len().min(ORDERED_BYTES_MAX) + 3);
        out.push(STRING);
        put_ordered(&mut out, text);
        IndexKey(out.into())
    }

    /// Encodes the number 0.digits × 10^exponent as `| 02 | sign | exponent i64 | significant
    /// digits |`. A saturated exponent is followed by the length and the digits of its magnitude.
    fn of_number(Decimal { is_negative, exponent, exponent_digits, digits }: Decimal) -> IndexKey {
        if digits.is_empty() {
            return IndexKey(Bytes::from_static(&[NUMBER, 1]));
        }
        let invert = |bytes: &mut [u8]| bytes.iter_mut().for_each(|byte| *byte = !*byte);
        let mut out = vec![NUMBER, 2];
        out.put_u64((exponent as u64) ^ 1 << 63);
        if !exponent_digits.is_empty() {
            let start = out.len();
            out.put_u32(exponent_digits.len() as u32);
            put_ordered(&mut out, &exponent_digits);
            if exponent < 0 {
                invert(&mut out[start..]);
            }
        }
        put_ordered(&mut out, digits.as_bytes());
        if is_negative {
            out[1] = 0;
            invert(&mut out[2..]);
        }
        IndexKey(out.into())
    }

    /// The key length in bytes.
    #[expect(clippy::len_without_is_empty, reason = "an index key is never empty")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The JSON type: `boolean`, `number` or `string`.
    pub fn type_name(&self) -> &'static str {
        match self.0.first() {
            Some(&BOOLEAN) => "boolean",
            Some(&NUMBER) => "number",
            _ => "string",
        }
    }

    /// The key range of the index entries for this index key.
    pub fn keys(&self) -> KeyRange {
        KeyRange::of_prefix(&self.0)
    }

    /// Given a row in a range, returns a key such that all entries from that of the row to before
    /// the key have this index key and belong to rows in the range. `None` if that is not certain.
    pub fn end_of_rows(&self, row: &[u8], rows: &KeyRange) -> Option<Bytes> {
        // The padding of a shorter row key can sort after a zero byte.
        if row.iter().take(rows.start.len()).any(|byte| *byte == 0) {
            return None;
        }
        rows.end.as_ref().map_or_else(|| self.keys().end, |end| Some([&self.0[..], end].concat().into()))
    }

    /// The key range of the index entries between `from` (inclusive) and `to` (exclusive). If only
    /// one bound is given, the range is limited to index keys of the same type.
    pub fn keys_between(from: Option<&IndexKey>, to: Option<&IndexKey>) -> KeyRange {
        let of_type =
            KeyRange::of_prefix(from.or(to).and_then(|index_key| index_key.0.get(..1)).unwrap_or_default());
        KeyRange {
            start: from.map_or(of_type.start, |from| from.0.clone()),
            end: to.map(|to| to.0.clone()).or(of_type.end),
        }
    }

    /// The row key for this index key's [reservation](UniqueReservation) in `index`. The result
    /// does not reveal the index key.
    pub fn reservation_key(&self, index: &Index) -> Bytes {
        [&index.rows.0.to_be_bytes()[..], &xxh3_128(&self.0).to_be_bytes()].concat().into()
    }
}

/// Appends bytes in an order-preserving encoding: 00 is escaped as 00 FF, and 00 00 is the
/// terminator. Bytes beyond [`ORDERED_BYTES_MAX`] are replaced by 00 01 and a hash.
fn put_ordered(out: &mut Vec<u8>, bytes: &[u8]) {
    for byte in bytes.iter().take(ORDERED_BYTES_MAX) {
        out.push(*byte);
        out.extend((*byte == 0).then_some(0xFF));
    }
    let is_long = ORDERED_BYTES_MAX < bytes.len();
    out.extend([0, u8::from(is_long)]);
    if is_long {
        out.put_u128(xxh3_128(bytes));
    }
}

/// An index key that an operation would add to a unique index, but for which it has no valid
/// [`UniqueReservation`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unreserved {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
    /// The index.
    pub index: Index,
    /// The index key.
    pub index_key: IndexKey,
}

/// Guarantees that no other transaction can add an index key to a unique index until this
/// transaction is decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UniqueReservation {
    /// The hidden table of the index.
    pub rows: TableId,
    /// The index key.
    pub index_key: IndexKey,
    /// A timestamp, no later than the search for the index key, at which the table had the
    /// configuration that the search relied on.
    pub searched: TxClock,
    /// Whether another row has the index key, in which case the operation must be rejected.
    pub is_taken: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::KEY_OVERHEAD_MAX;
    use proptest::prelude::*;

    fn index_key(json: &str) -> IndexKey {
        IndexKey::of(json).unwrap()
    }

    #[test]
    fn index_keys_sort_by_type_and_exact_value() {
        let ascending = r#"false true -1e400 -10 -9.99 -0.5 0 1e-400 0.05 0.5 1 9007199254740992
            9007199254740993 1e400 "" "\u0000" "1" "a" "a\u0000" "ab" "é""#;
        let index_keys: Vec<_> = ascending.split_whitespace().map(index_key).collect();
        assert!(index_keys.is_sorted_by(|a, b| a < b && !b.0.starts_with(&a.0)));
        for (a, b) in [("100", "1.00E+2"), ("-0.0", "0e9"), ("0.05", "5e-2"), (r#""\u00e9""#, r#""é""#)] {
            assert_eq!(index_key(a), index_key(b));
        }
    }

    #[test]
    fn exponents_of_any_size_are_exact() {
        let limits = [i64::MIN.into(), i64::MAX.into(), -10_i128.pow(30), 10_i128.pow(30)];
        for exponent in limits.into_iter().flat_map(|limit| limit - 4..limit + 4) {
            let of = |mantissa: &str, more| index_key(&format!("{mantissa}e{:+040}", exponent + more));
            assert!(of("1", 0) == of("100", -2) && of("1", 0) == of("0.001", 3), "{exponent}");
            assert!(of("1", 0) < of("9", 0) && of("9", 0) < of("1", 1), "{exponent}");
            assert!(of("-1", 1) < of("-9", 0), "{exponent}");
        }
        let (nines, zeros) = ("9".repeat(300), "0".repeat(300));
        let long = index_key(&format!("{nines}e1{zeros}"));
        assert_eq!(long, index_key(&format!("{nines}0e{nines}")));
        assert_ne!(long, index_key(&format!("{nines}e{nines}")));
        assert!(long.len() + 12 <= KEY_OVERHEAD_MAX);
    }

    #[test]
    fn long_strings_stay_apart_and_above_their_beginning() {
        let start = "\0".repeat(ORDERED_BYTES_MAX);
        let [short, a, b] = ["", "a", "b"].map(|end| IndexKey::of_text(format!("{start}{end}")));
        assert!(a != b && short < a && short < b);
        assert!(Index::new(TableId(1), String::new(), false).key(&a, b"", 0).len() <= KEY_OVERHEAD_MAX);
    }

    #[test]
    fn a_value_has_the_index_keys_of_its_member_or_of_the_elements() {
        let index = Index::new(TableId(1), "/a/b".to_owned(), false);
        let index_keys = |json: String| {
            index.index_keys(Some(&Value { content_type: ContentType::Json, bytes: json.into() }))
        };
        let of = |member: &str| index_keys(format!(r#"{{"a": {{"b": {member} }}}}"#));
        assert_eq!(of("7"), Some(vec![index_key("7")]));
        assert_eq!(of(r#"["x", 2, null, [3], {}, 2.0]"#), Some(vec![index_key("2"), index_key("\"x\"")]));
        assert_eq!(
            [of("null"), of("{}"), index_keys("5".to_owned()), index.index_keys(None)],
            [const { Some(vec![]) }; 4]
        );
        let halves = index_keys(r#"{"\ud800": 1, "a": {"b": ["\ud83d", "\ud83e"]}}"#.to_owned());
        assert_eq!(halves.unwrap().len(), 2);
        let numbers = |n| of(&format!("{:?}", Vec::from_iter(0..n))).map(|index_keys| index_keys.len());
        assert_eq!([numbers(INDEX_KEYS_MAX), numbers(INDEX_KEYS_MAX + 1)], [Some(INDEX_KEYS_MAX), None]);
    }

    #[test]
    fn the_indexes_of_partitioned_tables_have_different_tables() {
        let rows = |number, pointer: &str| {
            Index::new(TableId::partitioned(b'/', number).unwrap(), pointer.into(), false).rows
        };
        assert!(rows(0, "/a") != rows(0, "/b") && rows(0, "/a") != rows(1, "/a"));
    }

    proptest! {
        #[test]
        fn numbers_sort_as_numbers(a: f64, b: f64) {
            let of = |number: f64| index_key(&serde_json::to_string(&number).unwrap());
            prop_assert_eq!(Some(of(a).cmp(&of(b))), a.partial_cmp(&b));
        }

        #[test]
        fn an_index_row_names_its_row_and_lies_beside_it(text: String, key: Vec<u8>, table: u64, hash: u32) {
            let (index, index_key) = (Index::new(TableId(table), text.clone(), false), IndexKey::of_text(&text));
            let stored = index.key(&index_key, &key, hash);
            prop_assert!(index.rows.is_reserved() && index_key.keys().contains(&stored));
            prop_assert_eq!(crate::row_hash(index.rows, &stored), hash);
            prop_assert_eq!(split_key(&stored), Some((index_key, key.into())));
        }
    }
}
