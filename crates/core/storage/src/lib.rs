//! A peer's durable storage: a write-ahead log and a multi-version (MVCC) row store built on LSM
//! trees.
//!
//! The log is the source of truth, and the rows are derived from it. Everything acknowledged is in
//! [`log`]; after a crash, the entries that the row store lost are replayed from there. Read in
//! this order: [`disk`] (the interface to stable storage, real or in memory), [`log`], then
//! [`engine`] and [`rows`]. [`drives`] gives a peer access to all of them.
#![forbid(unsafe_code)]

pub mod disk;

pub mod drives;
pub mod engine;
pub mod log;
pub mod rows;
pub mod small_file;

mod blocking;

pub use blocking::{Unfinished, Urgency, blocking, blocking_here, blocking_if_large, in_background};
