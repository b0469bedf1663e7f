//! Reads Parquet, a few hundred rows at a time.
//!
//! The `parquet` library decodes the columns. Records are assembled from their repetition and
//! definition levels (Melnik et al., "Dremel", VLDB 2010, section 4.3) directly as JSON, because
//! the library's own records lose the precision of timestamps and allocate for every field.

mod arrow;
mod leaf;
mod restore;

use super::columns::{Cells, Columns, is_export};
use super::{Format, Observations, Row, Source, malformed};
use crate::complaints::BadLine;
use crate::flat;
use crate::json_text;
use crate::options::ReadOptions;
use leaf::{Leaf, Meaning};
use parquet::basic::{ConvertedType, LogicalType, Repetition};
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::schema::types::Type;
use restore::Restorer;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Limits for the rows that are decoded at once.
const BATCH_ROWS_MAX: u64 = 512;
const BATCH_BYTES_MAX: u64 = 4 << 20;

/// The levels that show that a field is present, and that a list continues.
#[derive(Debug, Clone, Copy, Default)]
struct Levels {
    definition: i16,
    repetition: i16,
}

impl Levels {
    fn repeated(self) -> Levels {
        Levels { definition: self.definition + 1, repetition: self.repetition + 1 }
    }
}

/// A field of the schema.
struct Node {
    /// The definition level from which the field is not null.
    definition: i16,
    /// The columns that store the field; at least one.
    leaves: Range<usize>,
    shape: Shape,
}

enum Shape {
    Leaf,
    Struct(Vec<(String, Node)>),
    /// The levels and the fields of an item: one for a list, and key and value for a map.
    Items(Levels, Vec<Node>),
}

impl Node {
    /// Describes a field whose parent has the given levels, and adds its columns to `meanings`.
    fn new(field: &Type, parent: Levels, meanings: &mut Vec<Meaning>) -> io::Result<Node> {
        match field.get_basic_info().repetition() {
            Repetition::REQUIRED => Node::present(field, parent, meanings),
            Repetition::OPTIONAL => {
                Node::present(field, Levels { definition: parent.definition + 1, ..parent }, meanings)
            }
            Repetition::REPEATED => {
                let item = Node::present(field, parent.repeated(), meanings)?;
                let leaves = item.leaves.clone();
                Ok(Node {
                    definition: parent.definition,
                    leaves,
                    shape: Shape::Items(parent.repeated(), vec![item]),
                })
            }
        }
    }

    /// Describes a field that is present at the given levels. Lists follow the backward
    /// compatibility rules in the format's `LogicalTypes.md`.
    fn present(field: &Type, levels: Levels, meanings: &mut Vec<Meaning>) -> io::Result<Node> {
        let first = meanings.len();
        let unsupported = || malformed(format!("the type of column {:?} is not supported", field.name()));
        let (info, inner) = (field.get_basic_info(), levels.repeated());
        let children = if field.is_group() { field.get_fields() } else { &[] };
        let is_repeated = |child: &Type| child.get_basic_info().repetition() == Repetition::REPEATED;
        let is_group_of = |child: &Type, count: usize| child.is_group() && child.get_fields().len() == count;
        let shape = match (info.converted_type(), children) {
            _ if field.is_primitive() => {
                meanings.push(Meaning::of(field).ok_or_else(unsupported)?);
                Shape::Leaf
            }
            _ if children.is_empty() || matches!(info.logical_type_ref(), Some(LogicalType::Variant(_))) => {
                return Err(unsupported());
            }
            (ConvertedType::LIST, [list]) if is_repeated(list) => {
                let is_wrapper = is_group_of(list, 1)
                    && list.name() != "array"
                    && list.name() != format!("{}_tuple", field.name());
                let item = match is_wrapper {
                    true => Node::new(&list.get_fields()[0], inner, meanings)?,
                    false => Node::present(list, inner, meanings)?,
                };
                Shape::Items(inner, vec![item])
            }
            (ConvertedType::MAP | ConvertedType::MAP_KEY_VALUE, [pair])
                if is_repeated(pair) && is_group_of(pair, 2) =>
            {
                let nodes = pair.get_fields().iter().map(|child| Node::new(child, inner, meanings));
                Shape::Items(inner, nodes.collect::<io::Result<_>>()?)
            }
            _ => {
                let nodes =
                    children.iter().map(|it| Ok((it.name().to_owned(), Node::new(it, levels, meanings)?)));
                Shape::Struct(nodes.collect::<io::Result<_>>()?)
            }
        };
        Ok(Node { definition: levels.definition, leaves: first..meanings.len(), shape })
    }

    /// Appends the field's next value. A value that JSON cannot express sets `fault`.
    fn push(
        &self,
        out: &mut Vec<u8>,
        leaves: &mut [Leaf],
        fault: &mut Option<&'static str>,
    ) -> io::Result<()> {
        let first = self.leaves.start;
        let definition = leaves[first].definition()?;
        let mut skip = |json: &[u8]| {
            leaves[self.leaves.clone()].iter_mut().for_each(Leaf::skip);
            out.extend_from_slice(json);
        };
        match &self.shape {
            _ if definition < self.definition => skip(b"null"),
            Shape::Items(levels, item) if definition < levels.definition => {
                skip(if item.len() == 1 { b"[]" } else { b"{}" });
            }
            Shape::Leaf => *fault = leaves[first].push(out)?.err().or(*fault),
            Shape::Struct(fields) => {
                for (at, (name, field)) in fields.iter().enumerate() {
                    out.push(if at == 0 { b'{' } else { b',' });
                    json_text::push(out, name);
                    out.push(b':');
                    field.push(out, leaves, fault)?;
                }
                out.push(b'}');
            }
            Shape::Items(levels, item) => {
                let [open, close] = if item.len() == 1 { *b"[]" } else { *b"{}" };
                out.push(open);
                let mut keys = Vec::new();
                loop {
                    let start = out.len();
                    item[0].push(out, leaves, fault)?;
                    if let Some(value) = item.get(1) {
                        if out.get(start) != Some(&b'"') {
                            let key = out.split_off(start);
                            json_text::push(out, &String::from_utf8_lossy(&key));
                        }
                        keys.push(start..out.len());
                        out.push(b':');
                        value.push(out, leaves, fault)?;
                    }
                    if leaves[first].repetition() < levels.repetition {
                        break;
                    }
                    out.push(b',');
                }
                out.push(close);
                let mut keys = Vec::from_iter(keys.into_iter().map(|key| &out[key]));
                keys.sort_unstable();
                if keys.array_windows().any(|[one, next]| one == next) {
                    *fault = Some("a map with a repeated key");
                }
            }
        }
        Ok(())
    }
}

pub struct Parquet {
    file: SerializedFileReader<File>,
    file_bytes: u64,
    nodes: Vec<Node>,
    meanings: Vec<Meaning>,
    columns: Columns,
    observed: Arc<Observations>,
    /// The columns of the current row group.
    leaves: Vec<Leaf>,
    next_group: usize,
    /// The rows of the current row group that have not been decoded.
    group_rows: u64,
    batch_rows_max: u64,
    /// The rows that have been decoded but not returned.
    batch_rows: u64,
    /// The number of rows returned.
    line: u64,
    cells: Cells,
    /// Present if `skein export` wrote the file.
    restorer: Option<Restorer>,
}

impl Parquet {
    pub fn open(file: File, options: &ReadOptions, observed: &Arc<Observations>) -> io::Result<Parquet> {
        observed.is_compressed.store(true, Relaxed);
        observed.is_parquet.store(true, Relaxed);
        let file_bytes = file.metadata()?.len();
        let file = SerializedFileReader::new(file)?;
        let (fields, mut meanings) = (file.metadata().file_metadata().schema().get_fields(), Vec::new());
        let nodes = fields.iter().map(|field| Node::new(field, Levels::default(), &mut meanings));
        let nodes: Vec<Node> = nodes.collect::<io::Result<_>>()?;
        if let Some(metadata) = file.metadata().file_metadata().key_value_metadata() {
            arrow::apply(metadata, &mut meanings)?;
        }
        let mut names = Vec::from_iter(fields.iter().map(|field| field.name().to_owned()));
        let restorer = is_export(&names).then(|| Restorer::new(&mut names, &nodes, &mut meanings));
        if restorer.is_some() && !names.iter().any(|name| name == flat::EXACT) {
            observed.notice(format!(
                "the export has lost its column {:?}, so null fields are left out and long numbers may be \
                 rounded",
                flat::EXACT
            ));
        }
        let columns = Columns::new(names, options, observed)?;
        Ok(Parquet {
            file,
            file_bytes,
            nodes,
            meanings,
            columns,
            observed: observed.clone(),
            leaves: Vec::new(),
            next_group: 0,
            group_rows: 0,
            batch_rows_max: 0,
            batch_rows: 0,
            line: 0,
            cells: Cells::default(),
            restorer,
        })
    }

    /// Decodes more rows. Returns `false` at the end of the file.
    fn decode_batch(&mut self) -> io::Result<bool> {
        while self.group_rows == 0 {
            if self.next_group == self.file.num_row_groups() {
                return Ok(false);
            }
            let group = self.file.get_row_group(self.next_group)?;
            self.next_group += 1;
            self.group_rows = group.metadata().num_rows().max(0) as u64;
            let row_bytes = group.metadata().total_byte_size().max(0) as u64 / self.group_rows.max(1);
            self.batch_rows_max = (BATCH_BYTES_MAX / row_bytes.max(1)).clamp(1, BATCH_ROWS_MAX);
            self.leaves.clear();
            for (at, meaning) in self.meanings.iter().enumerate() {
                let column = group.metadata().schema_descr().column(at);
                self.leaves.push(Leaf::new(group.get_column_reader(at)?, &column, *meaning));
            }
        }
        self.batch_rows = self.group_rows.min(self.batch_rows_max);
        self.group_rows -= self.batch_rows;
        for leaf in &mut self.leaves {
            leaf.decode(self.batch_rows as usize)?;
        }
        let share = self.line as f64 / self.file.metadata().file_metadata().num_rows().max(1) as f64;
        self.observed.read_bytes.store((share * self.file_bytes as f64) as u64, Relaxed);
        Ok(true)
    }
}

impl Source for Parquet {
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>> {
        if self.batch_rows == 0 && !self.decode_batch()? {
            return Ok(None);
        }
        self.batch_rows -= 1;
        self.line += 1;
        self.cells.clear();
        let (line, mut reason) = (self.line, None);
        for (node, name) in self.nodes.iter().zip(&self.columns.names) {
            let mut fault = None;
            node.push(&mut self.cells.json, &mut self.leaves, &mut fault)?;
            self.cells.end_cell();
            reason = reason.or_else(|| fault.map(|fault| format!("column {name:?} has {fault}")));
        }
        let row = match (reason, &mut self.restorer) {
            (Some(reason), _) => Err(reason),
            (None, Some(restorer)) => restorer
                .restore(&self.columns.names, &self.cells)
                .and_then(|cells| self.columns.row(line, cells)),
            (None, None) => self.columns.row(line, &self.cells),
        };
        Ok(Some(row.map_err(|reason| BadLine { line, reason })))
    }

    fn format(&self) -> Format {
        self.columns.format(Format::Jsonl)
    }
}
