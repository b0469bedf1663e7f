//! The arguments of `skein app`.

use super::{AdminArgs, parse_time};
use clap::{Args, Subcommand};
use skein_model::TxClock;
use std::path::PathBuf;

/// The end of `skein app --help`.
pub const APP_HELP: &str = "\
Examples:
  echo 'export function hello(name) { return `Hello, ${name}` }' > greet.js
  skein app put greet.js
  curl -d '\"Ann\"' localhost:7070/greet@hello
  skein app top greet

An app is a file of functions, its handlers. The cell runs them beside the rows that they use: when
a client calls one, when a row changes, when another handler emits an event, or on a schedule.";

const PUT_HELP: &str = "\
Examples:
  skein app put shop.js
  skein app put target/wasm32-unknown-unknown/release/handlers.wasm --name shop
  echo '{\"on\":{\"send\":[]}}' > mail.json && skein app put mail.json

A worker loads the code first. If that fails, the old version stays in force. An upload that equals
the version in force changes nothing. An app that is only a manifest needs external workers.";

const DEV_HELP: &str = "\
Example:
  skein app dev shop.js

Each save becomes the version in force for the whole cell. After a save with an error, the last good
version stays. Ctrl-C ends the command, and the app goes on.";

const LOG_HELP: &str = "\
Example:
  skein app log shop --follow

The log has the lines that handlers write, and their failures. Each peer keeps its last 1,000 lines
in memory.";

const TOP_HELP: &str = "\
Examples:
  skein app top
  skein app top shop --json

WAITING also counts events that run or are due later. OLDEST says for how long the oldest event has
been due. Rates and durations are those of the last 5 to 10 seconds. On a terminal, the command
refreshes every second until Ctrl-C.";

const ROLLBACK_HELP: &str = "\
Examples:
  skein app rollback shop
  skein app rollback shop --to 3

The old code gets a new version number, so a second rollback undoes the first. Rows do not change.
`skein app list` shows the versions that the cell keeps.";

const DEAD_HELP: &str = "\
Examples:
  skein app dead shop
  skein app dead shop --retry all

An event is dead when its last attempt has failed. The list has up to 1,000 events of each handler,
but `all` takes every one. A retried event runs with the version in force.";

const REPLAY_HELP: &str = "\
Examples:
  skein app replay shop ship
  skein app replay shop ship --since 2026-01-31T12:00:00Z

A trigger hears only the writes that follow its upload. This command gives it an event for each
existing row, also for rows that it has handled before.";

/// Arguments of `skein app`.
#[derive(Debug, Args)]
pub struct AppArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The action.
    #[command(subcommand)]
    pub verb: AppVerb,
}

/// Actions of `skein app`.
#[derive(Debug, Subcommand)]
pub enum AppVerb {
    /// Upload a file as the new version of an app
    #[command(after_help = PUT_HELP)]
    Put(AppFileArgs),
    /// List the apps with their versions and handlers
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Upload a file at every save, and follow the app's log
    #[command(after_help = DEV_HELP)]
    Dev(AppFileArgs),
    /// Print the log of an app, from all peers
    #[command(after_help = LOG_HELP)]
    Log {
        /// The app's name
        app: String,
        /// Go on printing new lines until Ctrl-C
        #[arg(long, short)]
        follow: bool,
    },
    /// Show the queue, the rates and the durations of each handler
    #[command(after_help = TOP_HELP)]
    Top {
        /// The app's name [default: all apps]
        app: Option<String>,
        /// Print JSON once: an object for one app, a list for all
        #[arg(long)]
        json: bool,
    },
    /// Put an earlier version of an app in force again
    #[command(after_help = ROLLBACK_HELP)]
    Rollback {
        /// The app's name
        app: String,
        /// The version's number [default: the previous one]
        #[arg(long, value_name = "N")]
        to: Option<u64>,
    },
    /// Reject the calls of an app, and let its events, triggers and schedules wait
    #[command(after_help = "Example:\n  skein app pause shop")]
    Pause {
        /// The app's name
        app: String,
    },
    /// Resume a paused app. The apps of a restored cell start paused
    #[command(after_help = "Example:\n  skein app resume shop")]
    Resume {
        /// The app's name
        app: String,
    },
    /// List, retry or drop the events that have failed for good
    #[command(after_help = DEAD_HELP)]
    Dead(DeadArgs),
    /// Send the existing rows of a table to a handler that is on this table
    #[command(after_help = REPLAY_HELP)]
    Replay(ReplayArgs),
    /// Remove an app with its versions and its waiting events; the rows of its tables stay
    #[command(after_help = "Example:\n  skein app remove shop --yes")]
    Remove {
        /// The app's name
        app: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments of `skein app put` and `skein app dev`.
#[derive(Debug, Args)]
pub struct AppFileArgs {
    /// JavaScript, WebAssembly, or a manifest in JSON
    pub file: PathBuf,
    /// The app's name: letters, digits and _ [default: the file's name without its extension]
    #[arg(long)]
    pub name: Option<String>,
}

/// Arguments of `skein app dead`.
#[derive(Debug, Args)]
pub struct DeadArgs {
    /// The app's name
    pub app: String,
    /// Run this event again, or all
    #[arg(long, value_name = "ID|all", conflicts_with = "drop")]
    pub retry: Option<String>,
    /// Delete this event, or all. This cannot be undone
    #[arg(long, value_name = "ID|all")]
    pub drop: Option<String>,
    /// Print the list as JSON
    #[arg(long, conflicts_with_all = ["retry", "drop"])]
    pub json: bool,
}

/// Arguments of `skein app replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    /// The app's name
    pub app: String,
    /// The handler's name
    pub handler: String,
    /// Only rows written after this time: microseconds since 1970, or 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<TxClock>,
    /// The table, if the handler is on several
    #[arg(long)]
    pub table: Option<String>,
}
