//! The documents of replication between cells.

pub mod checks;
pub mod document;
pub mod listings;
pub mod status;
pub mod survey;
