//! Finds the types that a Parquet schema cannot express, in the file's key-value metadata.
//!
//! Arrow's writers store a duration or a pandas period as a plain integer. The real type is in
//! `ARROW:schema`, an IPC message in FlatBuffers (`Message.fbs` and `Schema.fbs` in Arrow's
//! format). Other writers of pandas frames describe it only in `pandas`, as JSON.

use super::leaf::Meaning;
use crate::source::malformed;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parquet::file::metadata::KeyValue;
use std::io;

/// The positions of fields in their FlatBuffers tables.
const MESSAGE_HEADER: usize = 2;
const SCHEMA_FIELDS: usize = 1;
const FIELD_NAME: usize = 0;
const FIELD_TYPE_TAG: usize = 2;
const FIELD_TYPE: usize = 3;
const FIELD_CHILDREN: usize = 5;
const FIELD_METADATA: usize = 6;
const PAIR_VALUE: usize = 1;
const DURATION_UNIT: usize = 0;
const INT_BIT_WIDTH: usize = 0;
/// The tags of `Int` and `Duration` in the union `Type`.
const INT_TAG: u8 = 2;
const DURATION_TAG: u8 = 18;

/// Corrects the meanings of the columns that hold durations, and rejects a column whose numbers
/// would lose their meaning.
pub fn apply(metadata: &[KeyValue], meanings: &mut [Meaning]) -> io::Result<()> {
    let value = |key: &str| metadata.iter().find(|pair| pair.key == key)?.value.as_deref();
    let Some(encoded) = value("ARROW:schema") else { return value("pandas").map_or(Ok(()), check_pandas) };
    let damaged = || malformed("the Parquet file is damaged: its ARROW:schema is invalid".to_owned());
    let bytes = STANDARD.decode(encoded).map_err(|_| damaged())?;
    let schema = Schema::parse(&bytes).ok_or_else(damaged)?;
    if let Some((column, name)) = schema.unsupported {
        return Err(unsupported(column, name));
    } else if schema.scales.len() != meanings.len() && schema.scales.iter().any(Option::is_some) {
        return Err(damaged());
    }
    for (meaning, scale) in meanings.iter_mut().zip(schema.scales) {
        if let Some(scale) = scale {
            *meaning = Meaning::Duration { scale };
        }
    }
    Ok(())
}

fn unsupported(column: &str, name: &str) -> io::Error {
    malformed(format!(
        "column {column:?} has the type {name}, which is not supported; convert it to text, as in \
         astype(str) or cast(pl.String), or drop it"
    ))
}

fn check_pandas(json: &str) -> io::Result<()> {
    let frame: serde_json::Value = serde_json::from_str(json).unwrap_or_default();
    for column in frame["columns"].as_array().into_iter().flatten() {
        let name = column["numpy_type"].as_str().unwrap_or_default();
        if ["period", "interval", "timedelta"].iter().any(|start| name.starts_with(start)) {
            return Err(unsupported(column["name"].as_str().unwrap_or_default(), name));
        }
    }
    Ok(())
}

/// What an Arrow schema adds to the Parquet schema.
struct Schema<'a> {
    /// For each field without children, depth first: if it is a duration, the number of its digits
    /// that are fractions of a second.
    scales: Vec<Option<usize>>,
    /// The first column with a type that is not supported, and that type.
    unsupported: Option<(&'a str, &'a str)>,
}

impl<'a> Schema<'a> {
    fn parse(framed: &'a [u8]) -> Option<Schema<'a>> {
        // An optional continuation marker and the length precede the message.
        let bytes = framed.strip_prefix(&[0xff; 4]).unwrap_or(framed).get(4..)?;
        let fields =
            Cursor { bytes, at: 0 }.follow()?.field(MESSAGE_HEADER)?.follow()?.tables(SCHEMA_FIELDS)?;
        let mut schema = Schema { scales: Vec::new(), unsupported: None };
        // In a damaged message, fields could share their children, and the walk would take ages.
        let mut fields_left = bytes.len();
        for top in fields {
            let (column, mut stack) = (top.text(FIELD_NAME).unwrap_or_default(), vec![top]);
            while let Some(field) = stack.pop() {
                for pair in field.tables(FIELD_METADATA)? {
                    if let Some(name @ ("pandas.period" | "pandas.interval")) = pair.text(PAIR_VALUE) {
                        schema.unsupported.get_or_insert((column, name));
                    }
                }
                let children = field.tables(FIELD_CHILDREN)?;
                fields_left = fields_left.checked_sub(children.len())?;
                let [tag] = field.field(FIELD_TYPE_TAG)?.read()?;
                // polars stores these as bytes, in an order that no format specifies.
                if tag == INT_TAG
                    && field.field(FIELD_TYPE)?.follow()?.field(INT_BIT_WIDTH).and_then(Cursor::long)
                        == Some(128)
                {
                    schema.unsupported.get_or_insert((column, "Int128 or UInt128"));
                }
                if tag == DURATION_TAG {
                    // Seconds, milliseconds (the default), microseconds or nanoseconds.
                    let unit = field.field(FIELD_TYPE)?.follow()?.field(DURATION_UNIT);
                    let unit = unit.map_or(Some(1), Cursor::short).filter(|unit| *unit <= 3)?;
                    schema.scales.push(Some(3 * unit));
                } else if children.is_empty() {
                    schema.scales.push(None);
                }
                stack.extend(children.into_iter().rev());
            }
        }
        Some(schema)
    }
}

/// A position in a FlatBuffers message. Its methods return `None` beyond the message's bounds.
#[derive(Clone, Copy)]
struct Cursor<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn read<const N: usize>(self) -> Option<[u8; N]> {
        self.bytes.get(self.at..)?.first_chunk().copied()
    }

    fn short(self) -> Option<usize> {
        Some(u16::from_le_bytes(self.read()?).into())
    }

    fn long(self) -> Option<usize> {
        Some(u32::from_le_bytes(self.read()?) as usize)
    }

    fn skip(self, bytes: usize) -> Cursor<'a> {
        Cursor { at: self.at.saturating_add(bytes), ..self }
    }

    /// The target of the offset at this position.
    fn follow(self) -> Option<Cursor<'a>> {
        Some(self.skip(self.long()?))
    }

    /// A field of the table at this position. `None` if it is absent.
    fn field(self, index: usize) -> Option<Cursor<'a>> {
        let at = self.at.checked_sub_signed(i32::from_le_bytes(self.read()?) as isize)?;
        let (vtable, entry) = (Cursor { at, ..self }, 4 + 2 * index);
        let offset = if entry < vtable.short()? { vtable.skip(entry).short()? } else { 0 };
        (offset != 0).then(|| self.skip(offset))
    }

    fn text(self, index: usize) -> Option<&'a str> {
        let string = self.field(index)?.follow()?;
        str::from_utf8(self.bytes.get(string.skip(4).at..)?.get(..string.long()?)?).ok()
    }

    /// The tables in a field that is a vector, which is empty if it is absent.
    fn tables(self, index: usize) -> Option<Vec<Cursor<'a>>> {
        let Some(field) = self.field(index) else { return Some(Vec::new()) };
        let vector = field.follow()?;
        (1..=vector.long()?).map(|number| vector.skip(4 * number).follow()).collect()
    }
}
