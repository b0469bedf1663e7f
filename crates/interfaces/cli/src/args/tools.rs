//! The arguments of `skein demo`, `skein console`, `skein completions` and `skein man`.

use super::AdminArgs;
use clap::{Args, ValueEnum};
use std::path::PathBuf;

/// The end of `skein demo --help`.
pub const DEMO_HELP: &str = "\
Examples:
  skein demo                                then open http://127.0.0.1:7090/
  skein demo --peers 5 --keep ./demo-data
  skein demo --port 0 --rate 0 --json       a cell for tests, on free ports

Keys, which the web page has as buttons:
  k  kill the peer that serves the page (SIGKILL)
  f  freeze that peer (SIGSTOP)
  r  restart or thaw all peers that are down
  a  add a peer
  s  spread the rows over all running peers
  z  rewind: show some rows as they were; this writes nothing
  q  end, as Ctrl-C does

The peers are real servers on this machine only. They take the ports from 7070 and from 9990 if
these are free, so other commands find them without flags. No process and no file is left at the
end, even if the demo is killed.";

/// The end of `skein console --help`.
pub const CONSOLE_HELP: &str = "\
Examples:
  skein console
  skein console --admin-url https://db1.example:9990 --user ann

If the cell has users, the command makes a token that ends after one hour, and passes it to the
page. This needs the right access. The variable BROWSER selects the browser.";

/// The end of `skein completions --help`.
pub const COMPLETIONS_HELP: &str = "\
Examples:
  source <(skein completions bash)          in ~/.bashrc
  source <(skein completions zsh)           in ~/.zshrc, after compinit
  skein completions fish | source           in ~/.config/fish/config.fish

The shell then completes commands and flags, and the host IDs and tables of the running cell.";

/// Arguments of `skein demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Number of peers at the start, from 3 to 9
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    pub peers: u8,
    /// Port of the web page. With 0, the page and all peers take any free ports
    #[arg(long, default_value_t = 7090)]
    pub port: u16,
    /// Requests a second that the demo sends to the cell; 0 for none
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(..=10_000))]
    pub rate: u32,
    /// Keep the data in DIR, and continue with the data of an earlier demo there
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
    /// Sign in as this user [default: the user of SKEIN_TOKEN, or else the cell's only user]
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

/// A shell with completions.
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
