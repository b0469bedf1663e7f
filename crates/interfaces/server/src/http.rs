//! HTTP as this server speaks it: typed headers, conditions and parameters, bodies, problems, JSON
//! and the table of routes. Nothing here knows a connection or a cell; only the cell's errors have
//! their answers here.

pub mod body;
mod catalog_problems;
pub mod conditions;
pub(crate) mod encoding;
pub mod headers;
pub mod json;
pub(crate) mod origin;
pub mod params;
pub mod problem;
pub mod ranges;
pub mod reply;
pub mod request_body;
pub mod route;
pub mod rows;
pub mod value;
pub mod versions;
