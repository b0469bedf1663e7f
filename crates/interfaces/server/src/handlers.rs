//! One module for each family of routes. A handler gets the typed parts of a request and a
//! [`View`](crate::state::view::View) of the server, asks the cell through it, and gives an answer
//! or a problem.

pub(crate) mod access;
pub(crate) mod admin;
pub(crate) mod apps;
pub(crate) mod atlas;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod batch;
pub(crate) mod batch_read;
pub(crate) mod catalog_keys;
pub(crate) mod console;
pub(crate) mod delete_range;
pub(crate) mod drives;
pub(crate) mod groups;
pub(crate) mod health;
pub(crate) mod large;
pub(crate) mod monitor;
pub(crate) mod openapi;
pub(crate) mod patch;
pub(crate) mod query;
pub(crate) mod relay;
pub(crate) mod rewind;
pub(crate) mod row;
pub(crate) mod scan;
pub(crate) mod schema;
pub(crate) mod slow;
pub(crate) mod status;
pub(crate) mod table;
pub(crate) mod table_names;
pub(crate) mod tables;
pub(crate) mod topology;
pub(crate) mod tx_status;
pub(crate) mod watch;
pub(crate) mod welcome;
