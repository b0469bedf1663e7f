//! Decodes one column of a Parquet file, and converts its values to JSON.

use crate::json_text::{self, date_time, push_time};
use crate::source::malformed;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use num_bigint::BigInt;
use parquet::basic::{ConvertedType, LogicalType, TimeUnit, Type as PhysicalType};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl};
use parquet::data_type::{ByteArray, DataType, FixedLenByteArray, Int96};
use parquet::errors::ParquetError;
use parquet::schema::types::{ColumnDescriptor, Type};
use std::io;

const NANOS_PER_DAY: i128 = 86_400_000_000_000;
/// Decimals with more digits after the point come from a damaged file.
const SCALE_MAX: usize = 1000;

/// A value that JSON cannot express, described for an error message.
type Converted = Result<(), &'static str>;

/// What a column's integers or bytes stand for.
#[derive(Debug, Clone, Copy)]
pub enum Meaning {
    Plain,
    Unsigned,
    Text,
    Json,
    Uuid,
    Float16,
    Double,
    Decimal { scale: usize },
    Duration { scale: usize },
    Date,
    Time { unit_nanos: i128 },
    Timestamp { unit_nanos: i128, is_utc: bool },
}

impl Meaning {
    /// `None` for a type that is not supported.
    pub fn of(field: &Type) -> Option<Meaning> {
        let nanos = |unit: &TimeUnit| match unit {
            TimeUnit::MILLIS => 1_000_000,
            TimeUnit::MICROS => 1000,
            TimeUnit::NANOS => 1,
        };
        let info = field.get_basic_info();
        Some(match (info.logical_type_ref(), info.converted_type()) {
            (Some(LogicalType::Timestamp(it)), _) => {
                Meaning::Timestamp { unit_nanos: nanos(&it.unit), is_utc: it.is_adjusted_to_u_t_c }
            }
            (Some(LogicalType::Time(it)), _) => Meaning::Time { unit_nanos: nanos(&it.unit) },
            (Some(LogicalType::Uuid), _) => Meaning::Uuid,
            (Some(LogicalType::Float16), _) => Meaning::Float16,
            (_, ConvertedType::UTF8 | ConvertedType::ENUM) => Meaning::Text,
            (_, ConvertedType::JSON) => Meaning::Json,
            (_, ConvertedType::DECIMAL) => Meaning::Decimal {
                scale: usize::try_from(field.get_scale()).ok().filter(|it| *it <= SCALE_MAX)?,
            },
            (_, ConvertedType::DATE) => Meaning::Date,
            (_, ConvertedType::TIME_MILLIS) => Meaning::Time { unit_nanos: 1_000_000 },
            (_, ConvertedType::TIME_MICROS) => Meaning::Time { unit_nanos: 1000 },
            (_, ConvertedType::TIMESTAMP_MILLIS) => {
                Meaning::Timestamp { unit_nanos: 1_000_000, is_utc: true }
            }
            (_, ConvertedType::TIMESTAMP_MICROS) => Meaning::Timestamp { unit_nanos: 1000, is_utc: true },
            (_, ConvertedType::UINT_32 | ConvertedType::UINT_64) => Meaning::Unsigned,
            (_, ConvertedType::INTERVAL) => return None,
            _ if field.get_physical_type() == PhysicalType::DOUBLE => Meaning::Double,
            _ => Meaning::Plain,
        })
    }
}

/// A value of one of Parquet's physical types.
trait Physical {
    fn push(&self, out: &mut Vec<u8>, meaning: Meaning) -> Converted;
}

impl Physical for bool {
    fn push(&self, out: &mut Vec<u8>, _: Meaning) -> Converted {
        json_text::push(out, self);
        Ok(())
    }
}

impl Physical for i32 {
    fn push(&self, out: &mut Vec<u8>, meaning: Meaning) -> Converted {
        match meaning {
            Meaning::Unsigned => i64::from(self.cast_unsigned()).push(out, meaning),
            _ => i64::from(*self).push(out, meaning),
        }
    }
}

impl Physical for i64 {
    fn push(&self, out: &mut Vec<u8>, meaning: Meaning) -> Converted {
        let wide = i128::from(*self);
        match meaning {
            Meaning::Unsigned => json_text::push(out, &self.cast_unsigned()),
            Meaning::Decimal { scale } => push_decimal(out, itoa::Buffer::new().format(*self), scale),
            // Seconds, as the client libraries write them.
            Meaning::Duration { scale } => {
                push_decimal(out, itoa::Buffer::new().format(wide * 10), scale + 1);
                while matches!(out[..], [.., b'0'..=b'9', b'0']) {
                    out.pop();
                }
            }
            Meaning::Date => {
                json_text::push(out, &format_args!("{}", date_time(wide * NANOS_PER_DAY)?.date()))
            }
            Meaning::Time { unit_nanos } => {
                let digits = if wide * unit_nanos % 1000 == 0 { 6 } else { 9 };
                json_text::push(out, &format_args!("{:.digits$}", date_time(wide * unit_nanos)?.time()));
            }
            Meaning::Timestamp { unit_nanos, is_utc } => push_time(out, wide * unit_nanos, is_utc)?,
            _ => json_text::push(out, self),
        }
        Ok(())
    }
}

/// The timestamps that Spark and Hive write: nanoseconds within a Julian day.
impl Physical for Int96 {
    fn push(&self, out: &mut Vec<u8>, _: Meaning) -> Converted {
        const JULIAN_DAY_OF_1970: i128 = 2_440_588;
        let [low, high, day] = [0, 1, 2].map(|at| i128::from(self.data()[at]));
        push_time(out, (day - JULIAN_DAY_OF_1970) * NANOS_PER_DAY + (high << 32) + low, true)
    }
}

const NOT_FINITE: &str = "NaN or an infinity, which JSON cannot express";

impl Physical for f32 {
    fn push(&self, out: &mut Vec<u8>, _: Meaning) -> Converted {
        self.is_finite().then(|| json_text::push(out, self)).ok_or(NOT_FINITE)
    }
}

impl Physical for f64 {
    fn push(&self, out: &mut Vec<u8>, _: Meaning) -> Converted {
        self.is_finite().then(|| json_text::push(out, self)).ok_or(NOT_FINITE)
    }
}

impl Physical for ByteArray {
    fn push(&self, out: &mut Vec<u8>, meaning: Meaning) -> Converted {
        let bytes = self.data();
        let text = || str::from_utf8(bytes).map_err(|_| "text that is not valid UTF-8");
        match (meaning, bytes) {
            (Meaning::Text, _) => json_text::push(out, text()?),
            (Meaning::Json, _) if json_text::is_valid(text()?) => out.extend_from_slice(bytes.trim_ascii()),
            (Meaning::Json, _) => return Err("invalid JSON"),
            (Meaning::Decimal { scale }, _) => {
                push_decimal(out, &BigInt::from_signed_bytes_be(bytes).to_string(), scale);
            }
            (Meaning::Uuid, _) => {
                let hex =
                    format!("{:032x}", u128::from_be_bytes(bytes.try_into().map_err(|_| "an invalid UUID")?));
                json_text::push(
                    out,
                    &[&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
                );
            }
            (Meaning::Float16, [low, high]) => {
                let (exponent, fraction) =
                    (i32::from((high >> 2) & 31), f32::from(u16::from_le_bytes([*low, high & 3])));
                let magnitude = match exponent {
                    0 => fraction / 16_777_216.0,
                    31 => f32::NAN,
                    _ => (1024.0 + fraction) * 2f32.powi(exponent - 25),
                };
                return if *high < 128 { magnitude } else { -magnitude }.push(out, meaning);
            }
            _ => json_text::push(out, &STANDARD.encode(bytes)),
        }
        Ok(())
    }
}

impl Physical for FixedLenByteArray {
    fn push(&self, out: &mut Vec<u8>, meaning: Meaning) -> Converted {
        ByteArray::push(self, out, meaning)
    }
}

/// Appends an integer with a decimal point before its last `scale` digits.
fn push_decimal(out: &mut Vec<u8>, integer: &str, scale: usize) {
    let (sign, digits) = integer.as_bytes().split_at(usize::from(integer.starts_with('-')));
    out.extend_from_slice(sign);
    out.extend(std::iter::repeat_n(b'0', (scale + 1).saturating_sub(digits.len())));
    out.extend_from_slice(digits);
    if scale != 0 {
        out.insert(out.len() - scale, b'.');
    }
}

/// A column's reader and decoded values, whatever their physical type.
trait Values: Send {
    /// Replaces the values with those of the next rows, and returns the number of rows and levels.
    fn decode(&mut self, rows: usize, levels: [&mut Vec<i16>; 2]) -> Result<(usize, usize), ParquetError>;

    fn get(&self, at: usize) -> Option<&dyn Physical>;
}

impl<T: DataType<T: Physical>> Values for (ColumnReaderImpl<T>, Vec<T::T>) {
    fn decode(&mut self, rows: usize, levels: [&mut Vec<i16>; 2]) -> Result<(usize, usize), ParquetError> {
        let ((reader, values), [definitions, repetitions]) = (self, levels);
        values.clear();
        let (rows, _, levels) = reader.read_records(rows, Some(definitions), Some(repetitions), values)?;
        Ok((rows, levels))
    }

    fn get(&self, at: usize) -> Option<&dyn Physical> {
        Some(self.1.get(at)?)
    }
}

/// A cursor in a column.
pub struct Leaf {
    values: Box<dyn Values>,
    meaning: Meaning,
    definition_max: i16,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    next_level: usize,
    next_value: usize,
}

fn damaged() -> io::Error {
    malformed("the Parquet file is damaged: its columns have different lengths".to_owned())
}

impl Leaf {
    pub fn new(reader: ColumnReader, column: &ColumnDescriptor, meaning: Meaning) -> Leaf {
        fn boxed<T: DataType<T: Physical>>(reader: ColumnReaderImpl<T>) -> Box<dyn Values> {
            Box::new((reader, Vec::<T::T>::new()))
        }
        let values = match reader {
            ColumnReader::BoolColumnReader(reader) => boxed(reader),
            ColumnReader::Int32ColumnReader(reader) => boxed(reader),
            ColumnReader::Int64ColumnReader(reader) => boxed(reader),
            ColumnReader::Int96ColumnReader(reader) => boxed(reader),
            ColumnReader::FloatColumnReader(reader) => boxed(reader),
            ColumnReader::DoubleColumnReader(reader) => boxed(reader),
            ColumnReader::ByteArrayColumnReader(reader) => boxed(reader),
            ColumnReader::FixedLenByteArrayColumnReader(reader) => boxed(reader),
        };
        Leaf {
            values,
            meaning,
            definition_max: column.max_def_level(),
            definitions: Vec::new(),
            repetitions: Vec::new(),
            next_level: 0,
            next_value: 0,
        }
    }

    /// Decodes the next rows.
    pub fn decode(&mut self, rows: usize) -> io::Result<()> {
        self.definitions.clear();
        self.repetitions.clear();
        (self.next_level, self.next_value) = (0, 0);
        let (decoded, levels) = self.values.decode(rows, [&mut self.definitions, &mut self.repetitions])?;
        // A required column stores no levels.
        self.definitions.resize(levels, self.definition_max);
        if decoded == rows { Ok(()) } else { Err(damaged()) }
    }

    /// The definition level of the next entry.
    pub fn definition(&self) -> io::Result<i16> {
        self.definitions.get(self.next_level).copied().ok_or_else(damaged)
    }

    /// The repetition level of the next entry: 0 if it begins a row, or if there is none.
    pub fn repetition(&self) -> i16 {
        self.repetitions.get(self.next_level).copied().unwrap_or(0)
    }

    /// Passes over an entry that has no value.
    pub fn skip(&mut self) {
        self.next_level += 1;
    }

    /// Appends the next entry's value.
    pub fn push(&mut self, out: &mut Vec<u8>) -> io::Result<Converted> {
        let value = self.values.get(self.next_value).ok_or_else(damaged)?;
        self.next_level += 1;
        self.next_value += 1;
        Ok(value.push(out, self.meaning))
    }
}
