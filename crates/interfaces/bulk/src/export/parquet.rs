//! Writes the rows of an export as Parquet, one row group at a time.

use super::table::Kind;
use crate::{flat, json_text};
use parquet::basic::{Compression, LogicalType, Repetition, Type as PhysicalType};
use parquet::data_type::{BoolType, ByteArray, ByteArrayType, DoubleType, Int64Type};
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::Type;
use std::io::{self, Write};
use std::sync::Arc;

/// The memory for the values of a row group, in bytes.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// The memory for a buffered value, apart from its bytes.
const VALUE_OVERHEAD_BYTES: usize = 48;

enum Values {
    Boolean(Vec<bool>),
    Integer(Vec<i64>),
    Number(Vec<f64>),
    Text(Vec<ByteArray>),
    Json(Vec<ByteArray>),
}

struct Column {
    name: String,
    /// Whether pandas would read the column's integers as doubles.
    is_sparse: bool,
    values: Values,
    /// For each row, 1 if it has a value and 0 otherwise.
    definitions: Vec<i16>,
}

impl Column {
    fn new(name: &str, kind: Kind) -> Column {
        let values = match kind {
            // An import would misread these names without a suffix.
            _ if name.ends_with(flat::JSON_SUFFIX) || name.starts_with(flat::PANDAS_INDEX) => {
                Values::Json(Vec::new())
            }
            Kind::Boolean => Values::Boolean(Vec::new()),
            Kind::Integer | Kind::SparseInteger => Values::Integer(Vec::new()),
            Kind::Number => Values::Number(Vec::new()),
            Kind::Text | Kind::Null => Values::Text(Vec::new()),
            Kind::Json => Values::Json(Vec::new()),
        };
        Column {
            name: name.to_owned(),
            is_sparse: kind == Kind::SparseInteger,
            values,
            definitions: Vec::new(),
        }
    }

    fn field(&self) -> io::Result<Arc<Type>> {
        let (physical, logical) = match self.values {
            Values::Boolean(_) => (PhysicalType::BOOLEAN, None),
            Values::Integer(_) => (PhysicalType::INT64, None),
            Values::Number(_) => (PhysicalType::DOUBLE, None),
            Values::Text(_) => (PhysicalType::BYTE_ARRAY, Some(LogicalType::String)),
            Values::Json(_) => (PhysicalType::BYTE_ARRAY, Some(LogicalType::Json)),
        };
        let has_suffix = matches!(self.values, Values::Json(_)) && self.name != flat::EXACT;
        let name = format!("{}{}", self.name, if has_suffix { flat::JSON_SUFFIX } else { "" });
        let builder = Type::primitive_type_builder(&name, physical).with_repetition(Repetition::OPTIONAL);
        Ok(Arc::new(builder.with_logical_type(logical).build()?))
    }

    /// Adds a cell, and returns whether an import would get the same JSON from the column.
    fn push(&mut self, cell: Option<&str>) -> io::Result<bool> {
        let value = cell.filter(|json| *json != "null");
        self.definitions.push(value.is_some().into());
        let Some(json) = value else { return Ok(cell.is_none()) };
        match &mut self.values {
            Values::Boolean(values) => values.push(json == "true"),
            Values::Integer(values) => {
                let integer: i64 = json.parse().map_err(io::Error::other)?;
                values.push(integer);
                return Ok(!self.is_sparse || integer.unsigned_abs() <= 1 << f64::MANTISSA_DIGITS);
            }
            Values::Number(values) => {
                let number = json.parse().map_err(io::Error::other)?;
                values.push(number);
                return Ok(flat::shorten_double(&serde_json::to_vec(&number)?) == json.as_bytes());
            }
            Values::Text(values) => {
                values.push(json_text::string(json).unwrap_or_default().as_bytes().into())
            }
            Values::Json(values) => values.push(json.into()),
        }
        Ok(true)
    }
}

pub struct ParquetWriter<'a> {
    file: SerializedFileWriter<&'a mut (dyn Write + Send)>,
    /// The rows of the current row group. The last column is [`flat::EXACT`].
    columns: Vec<Column>,
    group_bytes: usize,
}

impl<'a> ParquetWriter<'a> {
    pub fn new(columns: &[(String, Kind)], out: &'a mut (dyn Write + Send)) -> io::Result<ParquetWriter<'a>> {
        let mut columns = Vec::from_iter(columns.iter().map(|(name, kind)| Column::new(name, *kind)));
        columns.push(Column::new(flat::EXACT, Kind::Json));
        let fields = columns.iter().map(Column::field).collect::<io::Result<_>>()?;
        let schema = Type::group_type_builder("rows").with_fields(fields).build()?;
        let properties = WriterProperties::builder()
            .set_compression(Compression::SNAPPY)
            .set_statistics_enabled(EnabledStatistics::Chunk);
        let file = SerializedFileWriter::new(out, Arc::new(schema), Arc::new(properties.build()))?;
        Ok(ParquetWriter { file, columns, group_bytes: 0 })
    }

    pub fn write(&mut self, row: &[Option<&str>]) -> io::Result<()> {
        let mut exact = String::new();
        for (column, cell) in self.columns.iter_mut().zip(row) {
            if let (false, Some(json)) = (column.push(*cell)?, cell) {
                exact.push(if exact.is_empty() { '{' } else { ',' });
                exact.push_str(&format!("{}:{json}", serde_json::to_string(&column.name)?));
            }
            self.group_bytes += cell.map_or(size_of::<i16>(), |json| json.len() + VALUE_OVERHEAD_BYTES);
        }
        self.group_bytes += exact.len();
        self.columns[row.len()].push((!exact.is_empty()).then(|| exact + "}").as_deref())?;
        if GROUP_BYTES_MAX <= self.group_bytes { self.write_group() } else { Ok(()) }
    }

    fn write_group(&mut self) -> io::Result<()> {
        let mut group = self.file.next_row_group()?;
        for column in &mut self.columns {
            let mut writer = group.next_column()?.expect("the schema has a field for each column");
            let definitions = std::mem::take(&mut column.definitions);
            let levels = Some(&definitions[..]);
            match &mut column.values {
                Values::Boolean(it) => {
                    writer.typed::<BoolType>().write_batch(&std::mem::take(it), levels, None)
                }
                Values::Integer(it) => {
                    writer.typed::<Int64Type>().write_batch(&std::mem::take(it), levels, None)
                }
                Values::Number(it) => {
                    writer.typed::<DoubleType>().write_batch(&std::mem::take(it), levels, None)
                }
                Values::Text(it) | Values::Json(it) => {
                    writer.typed::<ByteArrayType>().write_batch(&std::mem::take(it), levels, None)
                }
            }?;
            writer.close()?;
        }
        group.close()?;
        self.group_bytes = 0;
        Ok(())
    }

    /// Writes the remaining rows and the footer.
    pub fn finish(mut self) -> io::Result<()> {
        if self.group_bytes != 0 {
            self.write_group()?;
        }
        self.file.close()?;
        Ok(())
    }
}
