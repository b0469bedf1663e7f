//! Converts exported lines to a table, in two passes: the first finds the columns and their types,
//! and the second writes the rows. [`crate::flat`] describes the table.

use super::{ExportFormat, parquet::ParquetWriter};
use crate::flat;
use crate::json_text::{self, for_each_member};
use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _, Write};

/// A value with further fields is not split, because its field names are probably data.
const COLUMNS_MAX: usize = 1000;

/// The narrowest type that holds all values of a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Null,
    Boolean,
    Integer,
    /// Integers in a column that also has empty cells.
    SparseInteger,
    Number,
    Text,
    Json,
}

impl Kind {
    fn of(json: &str) -> Kind {
        match json.as_bytes() {
            [b'n', ..] => Kind::Null,
            [b't' | b'f', ..] => Kind::Boolean,
            [b'"', ..] if !json.contains("\\u") || json_text::string(json).is_some() => Kind::Text,
            _ if json != "-0" && json.parse::<i64>().is_ok() => Kind::Integer,
            _ if json.parse::<f64>().is_ok_and(f64::is_finite) => Kind::Number,
            _ => Kind::Json,
        }
    }

    fn join(self, other: Kind) -> Kind {
        match (self, other) {
            (Kind::Null, kind) | (kind, Kind::Null) => kind,
            (Kind::Integer, Kind::Number) | (Kind::Number, Kind::Integer) => Kind::Number,
            _ if self == other => self,
            _ => Kind::Json,
        }
    }
}

/// The columns found so far.
#[derive(Default)]
struct Schema {
    columns: Vec<(String, Kind)>,
    positions: HashMap<String, usize>,
    /// Whether a value has been refused further columns. No later value gets any, so that both
    /// passes split the same values.
    is_full: bool,
}

impl Schema {
    fn position(&mut self, name: &str) -> usize {
        self.positions.get(name).copied().unwrap_or_else(|| {
            self.positions.insert(name.to_owned(), self.columns.len());
            self.columns.push((name.to_owned(), Kind::Null));
            self.columns.len() - 1
        })
    }

    /// Splits a line into cells, each with the position of its column, and adds missing columns.
    fn cells<'a>(&mut self, line: &'a str) -> io::Result<Vec<(usize, &'a str)>> {
        let mut members = Vec::new();
        for_each_member(line, |name, json| members.push((name, json)))?;
        let member = |wanted: &str| members.iter().find(|(name, _)| name == wanted).map(|(_, json)| *json);
        let value = member("value").unwrap_or("null");
        let mut cells = member("encoded").is_none().then(|| self.fields(value)).flatten();
        let cells = cells.get_or_insert_with(|| vec![(self.position(flat::VALUE), value)]);
        for &(ref name, json) in &members {
            match &**name {
                "key" => cells.push((0, json)),
                // An import uses the time only to check a TTL.
                "time" if member("expires").is_none() => {}
                "keyBase64" | "time" | "expires" | "idle" | "encoded" | "clipped" | "offset" => {
                    cells.push((self.position(&format!("{}{name}", flat::PREFIX)), json));
                }
                _ => {}
            }
        }
        Ok(std::mem::take(cells))
    }

    /// The cells of a value, if it is an object whose fields can all be columns.
    fn fields<'a>(&mut self, value: &'a str) -> Option<Vec<(usize, &'a str)>> {
        let mut fields = Vec::new();
        value
            .starts_with('{')
            .then(|| for_each_member(value, |name, json| fields.push((name, json))))?
            .ok()?;
        let is_unfit =
            |name: &str| name.is_empty() || name.starts_with(flat::PREFIX) || name.contains('\u{fffd}');
        if COLUMNS_MAX <= fields.len() || fields.iter().any(|(name, _)| is_unfit(name)) {
            return None;
        }
        let new = fields.iter().filter(|(name, _)| !self.positions.contains_key(&**name)).count();
        self.is_full |= 0 < new && COLUMNS_MAX < self.columns.len() + new;
        if 0 < new && self.is_full {
            return None;
        }
        let mut cells = Vec::from_iter(fields.iter().map(|(name, json)| (self.position(name), *json)));
        cells.sort_unstable_by_key(|(at, _)| *at);
        cells.windows(2).all(|pair| pair[0].0 != pair[1].0).then_some(cells)
    }
}

/// Converts a file of exported lines to CSV or Parquet.
pub fn write_table(mut lines: &File, format: ExportFormat, out: &mut (dyn Write + Send)) -> io::Result<()> {
    let mut schema = Schema::default();
    schema.position(flat::KEY);
    schema.columns[0].1 = Kind::Text;
    let mut for_each_line = |visit: &mut dyn FnMut(&str) -> io::Result<()>| {
        lines.rewind()?;
        let (mut input, mut line) = (BufReader::with_capacity(1 << 16, lines), String::new());
        while input.read_line(&mut line)? != 0 {
            visit(&line)?;
            line.clear();
        }
        io::Result::Ok(())
    };
    let (mut rows, mut integers) = (0u64, Vec::<u64>::new());
    for_each_line(&mut |line| {
        let cells = schema.cells(line)?;
        rows += 1;
        integers.resize(schema.columns.len(), 0);
        for (at, json) in cells {
            let (kind, found) = (&mut schema.columns[at].1, Kind::of(json));
            *kind = kind.join(found);
            integers[at] += u64::from(found == Kind::Integer);
        }
        Ok(())
    })?;
    let mut columns = schema.columns.clone();
    for ((_, kind), count) in columns.iter_mut().zip(integers) {
        if *kind == Kind::Integer && count < rows {
            *kind = Kind::SparseInteger;
        }
    }
    let mut for_each_row = |visit: &mut dyn FnMut(&[Option<&str>]) -> io::Result<()>| {
        for_each_line(&mut |line| {
            let mut row = vec![None; columns.len()];
            for (at, json) in schema.cells(line)? {
                row[at] = Some(json);
            }
            visit(&row)
        })
    };
    if format == ExportFormat::Parquet {
        let mut writer = ParquetWriter::new(&columns, out)?;
        for_each_row(&mut |row| writer.write(row))?;
        return writer.finish();
    }
    // Excel needs the byte order mark to read the file as UTF-8. The first name gets no apostrophe.
    write!(out, "\u{feff}\"{}\"", flat::KEY)?;
    let names = Vec::from_iter(columns[1..].iter().map(|(name, _)| serde_json::json!(name).to_string()));
    let header = Vec::from_iter([None].into_iter().chain(names.iter().map(|name| Some(name.as_str()))));
    let mut record = Vec::new();
    write_csv(&header, &mut record, out)?;
    for_each_row(&mut |row| write_csv(row, &mut record, out))
}

/// Writes a record. All text is quoted, so that no choice of delimiter splits it.
fn write_csv(row: &[Option<&str>], record: &mut Vec<u8>, out: &mut dyn Write) -> io::Result<()> {
    record.clear();
    for (at, json) in row.iter().enumerate() {
        if at != 0 {
            record.push(b',');
        }
        let json = json.unwrap_or_default();
        if !json.starts_with(['"', '{', '[']) {
            record.extend_from_slice(json.as_bytes());
            continue;
        }
        let text = json_text::string(json);
        record.extend_from_slice(if text.as_deref().is_some_and(flat::needs_apostrophe) {
            b"\"'"
        } else {
            b"\""
        });
        let (text, start) = (text.unwrap_or(Cow::Borrowed(json)), record.len());
        record.resize(start + 2 * text.len(), 0);
        let (_, _, written) = csv_core::quote(text.as_bytes(), &mut record[start..], b'"', b'"', true);
        record.truncate(start + written);
        record.push(b'"');
    }
    record.extend_from_slice(b"\r\n");
    out.write_all(record)
}
