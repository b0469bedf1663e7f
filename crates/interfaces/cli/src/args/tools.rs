//! The arguments of `skein demo`, `skein console`, `skein completions` and `skein man`.

use super::AdminArgs;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The default port of the demo's web page.
pub const DEMO_PORT: u16 = 7090;

/// The examples and notes in `skein demo --help`.
pub const DEMO_HELP: &str = "\
Examples:
  skein demo                                then open http://127.0.0.1:7090/
  skein demo --peers 5 --keep ./demo-data
  skein demo --port 0 --rate 0 --json       a cell for tests, on free ports

Keyboard shortcuts (also available as buttons on the web page):
  k  kill the peer that serves the page (SIGKILL)
  f  freeze that peer (SIGSTOP)
  r  restart or resume all peers that are down
  a  add a peer
  s  spread the rows over all running peers
  z  look back: show earlier values of some rows, without changing them
  q  quit (same as Ctrl-C)

The cell has an index, an app, backups, and a replication group with a second, one-peer cell.

The peers are real servers that accept only local connections. They use ports starting at 7070 and
9990 if those are free, so other commands work without --url. The demo removes its processes and
temporary files when it exits, even if it is killed.";

/// The examples and notes in `skein console --help`.
pub const CONSOLE_HELP: &str = "\
Examples:
  skein console
  skein console --url https://db1.example:9990 --user ann

If the cell has users, the command signs you in with a new token that expires after one hour. This
requires the `access` permission. The BROWSER environment variable selects the browser.";

/// The examples and notes in `skein completions --help`.
pub const COMPLETIONS_HELP: &str = "\
Examples:
  source <(skein completions bash)          in ~/.bashrc
  source <(skein completions zsh)           in ~/.zshrc, after compinit
  skein completions fish | source           in ~/.config/fish/config.fish

The shell then completes commands and flags, and the host IDs and tables of the running cell.";

/// Arguments of `skein demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Initial number of peers, from 3 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    pub peers: u8,
    /// Port for the web page. 0 selects a free port. With any port but the default, the peers
    /// use free ports
    #[arg(long, default_value_t = DEMO_PORT)]
    pub port: u16,
    /// Generated load in requests per second; 0 disables the load
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub rate: u32,
    /// Keep the data in DIR, reusing any data left there by an earlier demo
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// Print the addresses as one line of JSON when the cell is ready
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `skein console`.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// The peer that serves the page.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Sign in as this user [default: the owner of SKEIN_TOKEN, or the cell's only user]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Print the address instead of opening a browser
    #[arg(long)]
    pub print: bool,
}

/// Arguments of `skein completions`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell
    pub shell: Shell,
}

/// A shell for which completions are available.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Shell {
    /// Bash
    Bash,
    /// The Z shell
    Zsh,
    /// The friendly interactive shell
    Fish,
}

/// Arguments of `skein man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// Directory for the pages; created if missing
    pub dir: PathBuf,
}
