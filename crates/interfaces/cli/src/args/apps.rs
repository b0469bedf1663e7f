//! The arguments of `skein app`.

use super::{AdminArgs, parse_time};
use clap::{Args, Subcommand};
use skein_model::TxClock;
use std::path::PathBuf;

/// The examples and notes in `skein app --help`.
pub const APP_HELP: &str = "\
Examples:
  echo 'export function hello(name) { return `Hello, ${name}` }' > greet.js
  skein app deploy greet.js
  curl -d '\"Ann\"' localhost:7070/greet@hello
  skein app top greet

An app is a file of functions called handlers. The cell runs each handler close to the rows that
it uses. A handler runs when a client calls it, when a row changes, when another handler emits an
event, or on a schedule.";

const DEPLOY_HELP: &str = "\
Examples:
  skein app deploy shop.js
  skein app deploy target/wasm32-unknown-unknown/release/handlers.wasm --name shop
  echo '{\"on\":{\"send\":[]}}' > mail.json && skein app deploy mail.json

A worker loads the code first. If loading fails, the previous version remains active. Deploying a
file that is identical to the active version has no effect. An app that consists only of a
manifest requires external workers.

TypeScript and imports are bundled with esbuild, from the nearest node_modules/.bin or from PATH.";

const DEV_HELP: &str = "\
Example:
  skein app dev shop.js

Each time you save the file or one of its imports, the app is deployed to the whole cell. After an
error, the last working version remains active. Ctrl-C stops this command, but not the app.";

const LOG_HELP: &str = "\
Example:
  skein app log shop --follow

The log contains the output and the errors of the app's handlers. Each peer keeps the last 1,000
lines in memory.";

const TOP_HELP: &str = "\
Examples:
  skein app top
  skein app top shop --json

WAITING includes events that are running or scheduled for later. OLDEST shows how long the oldest
event has been due. Rates and durations cover the last 5 to 10 seconds. On a terminal, the display
refreshes every second until you press Ctrl-C.";

const ROLLBACK_HELP: &str = "\
Examples:
  skein app rollback shop
  skein app rollback shop --to 3

The old code gets a new version number, so a second rollback undoes the first. Rows do not change.
`skein app list` shows the versions that the cell keeps.";

const DEAD_HELP: &str = "\
Examples:
  skein app dead-letters shop
  skein app dead-letters shop --retry all

An event becomes a dead letter when its last attempt fails. The list shows up to 1,000 dead
letters per handler, but `all` also applies to those not shown. Retries use the app's active
version.";

const EVENTS_HELP: &str = "\
Examples:
  skein app events shop
  skein app events shop --handler ship --retry all

The list includes events that are queued, running, sleeping or waiting for a retry. It shows the
last error of each event, and the finished steps of each workflow.";

const RUNS_HELP: &str = "\
Examples:
  skein app runs shop --since '10m ago'
  skein app runs shop 5f0c7a3e9b1d4c628e07a1b2c3d4e5f6

A run is a call or event together with the events that it emits. Runs are kept for nine days.
Workflow calls, queued calls, calls that emit events and calls with a Transaction-ID are recorded.
For triggers and schedules, see `skein app events`.";

const SECRET_HELP: &str = "\
Examples:
  skein app secret set shop PAYMENT_KEY < payment.key
  skein app secret list shop

A handler reads a secret with db.secret(NAME) or flow.secret(NAME). No command prints a secret's
value. Backups do not contain the values, so set them again after a restore.";

const REPLAY_HELP: &str = "\
Examples:
  skein app replay shop ship
  skein app replay shop ship --since 2026-01-31T12:00:00Z

A trigger fires only for writes that commit after it is deployed. This command sends the trigger
an event for every existing row, including rows that it has already processed.";

/// Arguments of `skein app`.
#[derive(Debug, Args)]
pub struct AppArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: AppVerb,
}

/// The subcommands of `skein app`.
#[derive(Debug, Subcommand)]
pub enum AppVerb {
    /// Deploy a file as the new version of an app
    #[command(name = "deploy", after_help = DEPLOY_HELP)]
    Put {
        /// The file to deploy.
        #[command(flatten)]
        file: AppFileArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the apps with their versions and handlers
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Deploy a file whenever it is saved, and follow the app's log
    #[command(after_help = DEV_HELP)]
    Dev(AppFileArgs),
    /// Print the log of an app, from all peers
    #[command(after_help = LOG_HELP)]
    Log {
        /// The app's name
        app: String,
        /// Keep printing new lines until interrupted
        #[arg(long, short)]
        follow: bool,
        /// Print JSON, one line per log entry
        #[arg(long)]
        json: bool,
    },
    /// Show each handler's queue length, throughput and latency
    #[command(after_help = TOP_HELP)]
    Top {
        /// The app's name [default: all apps]
        app: Option<String>,
        /// Print JSON and exit: an object for one app, or an array for all apps
        #[arg(long)]
        json: bool,
    },
    /// Roll back an app to an earlier version
    #[command(after_help = ROLLBACK_HELP)]
    Rollback {
        /// The app's name
        app: String,
        /// Version to roll back to [default: the previous version]
        #[arg(long, value_name = "N")]
        to: Option<u64>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Pause an app: reject calls, and suspend its events, triggers and schedules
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
    /// List, retry or cancel events that have not finished
    #[command(after_help = EVENTS_HELP)]
    Events(EventsArgs),
    /// List runs, or inspect, retry or cancel one run
    #[command(after_help = RUNS_HELP)]
    Runs(RunsArgs),
    /// Manage an app's secrets, such as API keys
    #[command(subcommand, after_help = SECRET_HELP)]
    Secret(SecretVerb),
    /// List, retry or delete events that have failed permanently
    #[command(name = "dead-letters", after_help = DEAD_HELP)]
    Dead(DeadArgs),
    /// Run a trigger for the existing rows of its table
    #[command(after_help = REPLAY_HELP)]
    Replay(ReplayArgs),
    /// Remove an app, its versions and its pending events, but keep its tables
    #[command(after_help = "Example:\n  skein app remove shop --yes")]
    Remove {
        /// The app's name
        app: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments of `skein app deploy` and `skein app dev`.
#[derive(Debug, Args)]
pub struct AppFileArgs {
    /// JavaScript, TypeScript, WebAssembly, or a manifest in JSON
    pub file: PathBuf,
    /// The app's name: letters, digits and _ [default: the file's name without its extension]
    #[arg(long)]
    pub name: Option<String>,
}

/// Arguments of `skein app dead-letters`.
#[derive(Debug, Args)]
pub struct DeadArgs {
    /// The app's name
    pub app: String,
    /// Retry this event, or all dead letters
    #[arg(long, value_name = "ID|all", conflicts_with = "drop")]
    pub retry: Option<String>,
    /// Delete this event, or all dead letters. This cannot be undone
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
    /// Replay only rows written after this timestamp, such as '5m ago' or 2026-01-31T12:00 (UTC)
    #[arg(long, value_name = "TIMESTAMP", value_parser = parse_time)]
    pub since: Option<TxClock>,
    /// Table to replay, if the handler is triggered by several tables
    #[arg(long)]
    pub table: Option<String>,
}

/// Arguments of `skein app events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// The app's name
    pub app: String,
    /// Select only this handler's events
    #[arg(long)]
    pub handler: Option<String>,
    /// Retry this event now, or all events whose last attempt failed
    #[arg(long, value_name = "ID|all", conflicts_with = "cancel")]
    pub retry: Option<String>,
    /// Delete this event. Its finished steps are not undone
    #[arg(long, value_name = "ID")]
    pub cancel: Option<String>,
    /// The maximum number of events to list
    #[arg(long, value_name = "N", default_value_t = 100, conflicts_with_all = ["retry", "cancel"])]
    pub limit: usize,
    /// Print the events as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `skein app runs`.
#[derive(Debug, Args)]
pub struct RunsArgs {
    /// The app's name
    pub app: String,
    /// Show this run with its steps, waiting events and dead letters
    pub run: Option<String>,
    /// List the runs that were due after this timestamp (UTC unless it has an offset), oldest first
    #[arg(long, value_name = "TIMESTAMP", value_parser = parse_time, default_value = "1h ago", conflicts_with = "run")]
    pub since: TxClock,
    /// Retry the run's failing events and dead letters now
    #[arg(long, requires = "run", conflicts_with_all = ["cancel", "json", "limit", "since"])]
    pub retry: bool,
    /// Cancel the run. Its finished steps are not undone
    #[arg(long, requires = "run", conflicts_with_all = ["json", "limit", "since"])]
    pub cancel: bool,
    /// The maximum number of runs, or of one run's events, to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: usize,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The subcommands of `skein app secret`.
#[derive(Debug, Subcommand)]
pub enum SecretVerb {
    /// Set a secret to the text on standard input, without its final line break
    #[command(after_help = "Example:\n  skein app secret set shop PAYMENT_KEY < payment.key")]
    Set {
        /// The app's name
        app: String,
        /// The secret's name: letters, digits, _ and -
        name: String,
        /// A misplaced value, which the parser would otherwise print in its error.
        #[arg(hide = true)]
        misplaced: Vec<String>,
    },
    /// List the names of an app's secrets
    List {
        /// The app's name
        app: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove a secret
    #[command(after_help = "Example:\n  skein app secret remove shop PAYMENT_KEY")]
    Remove {
        /// The app's name
        app: String,
        /// The secret's name
        name: String,
    },
}
