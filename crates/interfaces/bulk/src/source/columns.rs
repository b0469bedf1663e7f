//! Builds rows from the cells of a table, for CSV and Parquet.

use super::key::{self, KeyFields};
use super::{Format, Observations, Row, exported, no_key, row, some, wrong_option};
use crate::flat;
use crate::json_text;
use crate::options::ReadOptions;
use bytes::Bytes;
use std::collections::HashSet;
use std::io;

/// The JSON of one row's cells, in the order of the columns.
#[derive(Debug, Default)]
pub struct Cells {
    /// Append a cell here, and then call [`Cells::end_cell`]. An absent cell has no bytes.
    pub json: Vec<u8>,
    ends: Vec<usize>,
}

impl Cells {
    pub fn clear(&mut self) {
        self.json.clear();
        self.ends.clear();
    }

    pub fn end_cell(&mut self) {
        self.ends.push(self.json.len());
    }

    pub fn get(&self, at: usize) -> &[u8] {
        &self.json[at.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[at]]
    }

    pub fn text(&self, at: usize) -> Result<&str, String> {
        str::from_utf8(self.get(at)).map_err(|error| error.to_string())
    }
}

/// The columns of a table.
pub struct Columns {
    pub names: Vec<String>,
    /// For each column, `"name":`.
    prefixes: Vec<Vec<u8>>,
    /// For each column, whether its name has the prefix of an export's own columns.
    is_reserved: Vec<bool>,
    /// The key's fields and their columns. `None` if `skein export` wrote the table.
    key: Option<(KeyFields, Vec<usize>)>,
}

/// Whether the columns are those of an export, or include the key's.
pub fn has_key(names: &[String], options: &ReadOptions) -> bool {
    let fields = KeyFields::new(options, names).fields;
    is_export(names) || !fields.is_empty() && fields.iter().all(|it| key::position(names, &it.name).is_some())
}

pub fn is_export(names: &[String]) -> bool {
    names.iter().any(|name| name == flat::KEY)
}

impl Columns {
    /// Finds the key's columns, and gives them the spelling that `--key` has.
    pub fn new(
        mut names: Vec<String>,
        options: &ReadOptions,
        observed: &Observations,
    ) -> io::Result<Columns> {
        let mut seen = HashSet::new();
        if let Some(name) = names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            return Err(wrong_option(format!(
                "the file has more than one column {name:?}, but JSON field names must be unique; rename \
                 the columns"
            )));
        }
        let key = match is_export(&names) {
            true => None,
            false => Some(find_key(&mut names, options, observed)?),
        };
        let prefix = |name: &String| {
            let mut prefix = Vec::new();
            json_text::push(
                &mut prefix,
                name.strip_prefix(flat::PREFIX).filter(|_| key.is_none()).unwrap_or(name),
            );
            prefix.push(b':');
            prefix
        };
        let is_reserved = names.iter().map(|name| name.starts_with(flat::PREFIX)).collect();
        Ok(Columns { prefixes: names.iter().map(prefix).collect(), is_reserved, names, key })
    }

    /// The kind of rows, given the kind for a table that is not an export.
    pub fn format(&self, otherwise: Format) -> Format {
        if self.key.is_some() { otherwise } else { Format::Rows }
    }

    pub fn row(&self, line: u64, cells: &Cells) -> Result<Row, String> {
        assert_eq!(cells.ends.len(), self.names.len(), "a row has a cell for each column");
        let Some((fields, columns)) = &self.key else { return self.exported_row(line, cells) };
        let key = fields.build("column ", |at, _| cells.text(columns[at]))?;
        row(line, key, self.object(cells, |_| true).into())
    }

    /// An object with the cells of the chosen columns.
    fn object(&self, cells: &Cells, is_chosen: impl Fn(usize) -> bool) -> Vec<u8> {
        let prefix_bytes: usize = self.prefixes.iter().map(|prefix| prefix.len() + 1).sum();
        let mut object = Vec::with_capacity(prefix_bytes + cells.json.len() + 1);
        object.push(b'{');
        for (at, prefix) in self.prefixes.iter().enumerate().filter(|(at, _)| is_chosen(*at)) {
            push_member(&mut object, prefix, cells.get(at));
        }
        object.push(b'}');
        object
    }

    /// Unless the row has just a key and fields, rebuilds the line that an export in JSON Lines
    /// would have.
    fn exported_row(&self, line: u64, cells: &Cells) -> Result<Row, String> {
        let fields = self.object(cells, |at| !self.is_reserved[at]);
        let members = (0..self.names.len()).filter(|at| {
            self.is_reserved[*at] && !cells.get(*at).is_empty() && self.names[*at] != flat::EXACT
        });
        let mut others = members.clone();
        if let (Some(at), None) = (others.next(), others.next())
            && self.names[at] == flat::KEY
            && let Some(key) = json_text::string(cells.text(at)?)
        {
            return Ok(Row { ttl: Some(None), ..row(line, key.into_owned(), fields.into())? });
        }
        let (mut json, mut value) = (Vec::with_capacity(fields.capacity() + 16), None);
        json.push(b'{');
        for at in members {
            let prefix = &self.prefixes[at];
            match (self.names[at].as_str(), cells.get(at)) {
                (flat::VALUE, cell) => value = Some(cell),
                // A key that was typed into a spreadsheet.
                (flat::KEY, cell @ [b'-' | b'0'..=b'9', ..]) => {
                    push_member(&mut json, prefix, &[b"\"", cell, b"\""].concat());
                }
                (_, cell) => push_member(&mut json, prefix, cell),
            }
        }
        if value.is_some() && fields != b"{}" {
            return Err(format!("the row has both fields and a value in column {:?}", flat::VALUE));
        }
        push_member(&mut json, b"\"value\":", value.unwrap_or(&fields));
        json.push(b'}');
        let json = Bytes::from(json);
        exported::row(line, &json, str::from_utf8(&json).map_err(|error| error.to_string())?)
    }
}

fn find_key(
    names: &mut [String],
    options: &ReadOptions,
    observed: &Observations,
) -> io::Result<(KeyFields, Vec<usize>)> {
    let key = KeyFields::new(options, names);
    if key.fields.is_empty() {
        return Err(no_key("column", names));
    }
    let mut columns = Vec::new();
    for wanted in key.fields.iter().map(|field| &field.name) {
        let at = key::position(names, wanted).ok_or_else(|| {
            wrong_option(format!("the file has no column {wanted:?}; its columns are {}", some(names)))
        })?;
        if names[at] != *wanted {
            observed.notice(format!("column {:?} is stored as {wanted:?}, as --key spells it", names[at]));
            names[at].clone_from(wanted);
        }
        columns.push(at);
    }
    Ok((key, columns))
}

/// Appends a member to an open object, unless the cell is absent.
fn push_member(object: &mut Vec<u8>, prefix: &[u8], cell: &[u8]) {
    if !cell.is_empty() {
        if 1 < object.len() {
            object.push(b',');
        }
        object.extend_from_slice(prefix);
        object.extend_from_slice(cell);
    }
}
