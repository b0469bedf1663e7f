//! The files of the web console, embedded. `docs/internals/console.md` explains the pages.
//!
//! The binary passes them to the server, so changing a page does not recompile the server.

/// Each file with its path below `/console/`.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
