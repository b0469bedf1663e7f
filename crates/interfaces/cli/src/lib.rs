//! The `skein` commands that talk to a running cell over HTTP. Commands that need the database
//! engine or its files (`serve`, `init`, `doctor`, `backup`, `restore` and a few others) are in the
//! binary crate.
//!
//! [`args`] defines the arguments and help text. Each command has a module with a `run` function,
//! which returns an [exit code or an error](error) and prints through [`output`].
#![forbid(unsafe_code)]

pub mod admin;
pub mod apps;
pub mod args;
pub mod atlas;
pub mod audit;
pub mod client;
pub mod clock;
pub mod erase;
pub mod error;
pub mod export;
pub mod geo;
pub mod gossip;
pub mod import;
pub mod jobs;
pub mod local_key;
pub mod local_site;
pub mod open_console;
pub mod output;
pub mod peers;
pub mod progress;
pub mod recover;
pub mod rows;
pub mod schema;
pub mod signals;
pub mod status;
pub mod table;
pub mod tables;
pub mod units;
pub mod upgrade;
pub mod users;
