//! Whole cells in one process, with a network in memory. The tests share one binary, because each
//! additional binary would have to link the cell again.
#![allow(clippy::unwrap_used, reason = "a helper of a test that cannot go on says where")]

mod batches;
mod drives;
mod jobs;
mod long_watch;
mod many;
mod one;
mod peers;
mod recent;
mod reshard;
mod watch;
