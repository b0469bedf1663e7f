//! The web console's embedded static files. See the crate's `README.md` for the pages.
//!
//! The binary passes them to the server, so changing a page does not recompile the server.

/// The path (relative to `/console/`) and contents of each file.
pub static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));
