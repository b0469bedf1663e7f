//! Large values, and secondary index builds and queries.
//!
//! The crate's `README.md` describes how they work. Index entries are written by the sequencer, in
//! the same log entry as their row.
#![forbid(unsafe_code)]

mod api;
mod handle;
mod indexes;
mod large;

pub use api::{install, restore_chunk};
pub use handle::Values;
pub use indexes::state::IndexState;
pub use large::records::{LargeRow, record_keys};
pub use large::{Download, FETCHED_AT_ONCE, Upload, UploadError, keys_of_chunks, upload_of_row};

/// Starts the jobs that build indexes and delete unused chunks.
pub fn start(cell: &skein_cell::Cell) {
    cell.track_index_builds(indexes::read_coverage);
    cell.start_job(indexes::build::BuildIndexes::default());
    cell.start_job(large::sweep::DeleteChunks);
}
