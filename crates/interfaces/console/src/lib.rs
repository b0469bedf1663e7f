//! The files of the web console, embedded. `docs/internals/console.md` explains the pages.
//!
//! The binary hands them to the server, so a change of a page does not compile the server again.

/// Each file with its path below `/console/`.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
