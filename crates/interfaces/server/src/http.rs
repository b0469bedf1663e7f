//! HTTP as this server speaks it: typed headers, conditions and parameters, bodies, problems, JSON
//! and the table of routes. Nothing here knows a connection or a cell; only the cell's errors have
//! their answers here.

mod app_problems;
pub(crate) mod body;
mod catalog_problems;
pub(crate) mod conditions;
pub(crate) mod copies;
pub(crate) mod encoding;
pub(crate) mod headers;
pub(crate) mod json;
pub(crate) mod origin;
pub(crate) mod params;
pub(crate) mod problem;
pub(crate) mod ranges;
pub(crate) mod reply;
pub(crate) mod request_body;
pub(crate) mod route;
pub(crate) mod value;
pub(crate) mod versions;
