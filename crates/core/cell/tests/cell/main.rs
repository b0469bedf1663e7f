//! Tests complete cells in a single process, using an in-memory network. The tests share one binary
//! to avoid linking the cell repeatedly.
#![allow(clippy::unwrap_used, reason = "a helper of a test that cannot go on says where")]

mod batches;
mod drives;
mod jobs;
mod log_size;
mod long_watch;
mod many;
mod one;
mod peers;
mod recent;
mod reshard;
mod watch;
