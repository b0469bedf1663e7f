//! The server's HTTP layer: typed headers, conditions and parameters, bodies, problem details, JSON
//! and the route table. Nothing here depends on a connection or a cell, except that the cell's
//! errors are mapped to responses here.

pub mod body;
pub(crate) mod caching;
mod catalog_problems;
pub mod conditions;
pub(crate) mod cors;
pub(crate) mod encoding;
pub mod headers;
pub mod json;
pub(crate) mod origin;
pub mod params;
pub mod problem;
pub mod reply;
pub mod request_body;
pub mod route;
pub mod rows;
pub mod strict;
pub mod value;
pub mod versions;
