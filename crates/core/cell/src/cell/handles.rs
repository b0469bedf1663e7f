//! The handles for administration and monitoring. Higher-level features and row requests do not
//! need them.

use crate::cell::Cell;
use std::ops::Deref;

/// Administrative operations on the atlas, schema, tables, users, drives and recovery.
pub struct Admin(Cell);

/// The status of this peer and of the cell, for operators and tools.
pub struct Monitor(Cell);

impl Cell {
    /// The handle for administration. It acts on behalf of the same user.
    pub fn admin(&self) -> Admin {
        Admin(self.clone())
    }

    /// The handle for monitoring.
    pub fn monitor(&self) -> Monitor {
        Monitor(self.clone())
    }
}

impl Deref for Admin {
    type Target = Cell;

    fn deref(&self) -> &Cell {
        &self.0
    }
}

impl Deref for Monitor {
    type Target = Cell;

    fn deref(&self) -> &Cell {
        &self.0
    }
}
