//! Restores the JSON of a Parquet export, also after a library such as pandas has rewritten it.
//! [`crate::flat`] describes the columns.

use super::leaf::Meaning;
use super::{Node, Shape};
use crate::flat;
use crate::json_text::for_each_member;
use crate::source::columns::Cells;

/// How to restore a column's cells.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Treatment {
    Keep,
    /// A whole number has no fraction, unless [`flat::EXACT`] says otherwise.
    Double,
    Ignore,
}

pub struct Restorer {
    treatments: Vec<Treatment>,
    exact_column: Option<usize>,
    cells: Cells,
}

impl Restorer {
    /// Removes the suffix from the names of JSON columns, and has their text read as JSON.
    pub fn new(names: &mut [String], nodes: &[Node], meanings: &mut [Meaning]) -> Restorer {
        let exact_column = names.iter().position(|name| name == flat::EXACT);
        let mut treatments = Vec::new();
        for (name, node) in names.iter_mut().zip(nodes) {
            let (is_leaf, meaning) = (matches!(node.shape, Shape::Leaf), &mut meanings[node.leaves.start]);
            treatments.push(match *meaning {
                _ if name.starts_with(flat::PANDAS_INDEX) && !name.ends_with(flat::JSON_SUFFIX) => {
                    Treatment::Ignore
                }
                Meaning::Double if is_leaf => Treatment::Double,
                _ => Treatment::Keep,
            });
            let is_json = name == flat::EXACT || name.ends_with(flat::JSON_SUFFIX);
            if is_json && is_leaf && matches!(*meaning, Meaning::Text | Meaning::Plain) {
                *meaning = Meaning::Json;
            }
            name.truncate(name.strip_suffix(flat::JSON_SUFFIX).map_or(name.len(), str::len));
        }
        Restorer { treatments, exact_column, cells: Cells::default() }
    }

    /// Converts a row, in which null stands for an absent field, unless [`flat::EXACT`] says
    /// otherwise. That column does not override a cell that has been changed.
    pub fn restore(&mut self, names: &[String], cells: &Cells) -> Result<&Cells, String> {
        let mut exact = Vec::new();
        if let Some(at) = self.exact_column
            && cells.get(at) != b"null"
        {
            for_each_member(cells.text(at)?, |name, json| exact.push((name, json)))
                .map_err(|_| format!("column {:?} is not a JSON object", flat::EXACT))?;
        }
        self.cells.clear();
        for (at, (name, treatment)) in names.iter().zip(&self.treatments).enumerate() {
            let (cell, is_double) = (cells.get(at), *treatment == Treatment::Double);
            let is_unchanged = |json: &str| match json.parse::<f64>() {
                Ok(number) if is_double => cells.text(at).is_ok_and(|it| it.parse::<f64>() == Ok(number)),
                _ => cell == json.as_bytes(),
            };
            match exact.iter().find(|(field, json)| field == name && is_unchanged(json)) {
                Some((_, json)) => self.cells.json.extend_from_slice(json.as_bytes()),
                None if cell == b"null" || *treatment == Treatment::Ignore => {}
                None if is_double => self.cells.json.extend_from_slice(flat::shorten_double(cell)),
                None => self.cells.json.extend_from_slice(cell),
            }
            self.cells.end_cell();
        }
        Ok(&self.cells)
    }
}
