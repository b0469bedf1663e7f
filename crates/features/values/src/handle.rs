//! `Values`, a handle on a cell with the methods for large values and indexes.

use skein_cell::Cell;

/// A [`Cell`] with the methods for large values and indexes.
#[derive(Clone)]
pub struct Values {
    cell: Cell,
}

impl Values {
    /// Wraps a handle on a cell.
    pub fn new(cell: Cell) -> Values {
        Values { cell }
    }
}

impl std::ops::Deref for Values {
    type Target = Cell;

    fn deref(&self) -> &Cell {
        &self.cell
    }
}
