//! The arguments of `skein init` and `skein serve`.

use clap::{Args, ValueEnum};
use serde::Deserialize;
use skein_cli::import::once::Load;
use skein_cli::units::{Bytes, CopyRate, Memory, Span};
use skein_model::{CellId, HostId};
use std::num::NonZeroU8;
use std::path::PathBuf;

pub(super) const SERVE_HELP: &str = "\
Examples:
  skein serve --solo --init ./data          create a database and serve it
  skein serve --solo --open ./data          let other machines use it, too

The server listens on this machine only and asks for nothing, until it has its first user (skein
user). On an address that other machines reach, every request needs a user. --open turns that off.
Settings come from flags, then SKEIN_* variables, then DIR/skein.toml, then defaults.
Without --solo, a new server serves no rows until an atlas names its host (skein atlas apply).

A cell of three peers, on one machine (more in docs/operations/deploy.md):
  skein serve --init --cell 0xCE11 --host 1 db1
  skein serve --init --cell 0xCE11 --host 2 --hail localhost:6278 --peer-addr :6279 --http-addr :7071 --admin-addr :9991 db2
  skein serve --init --cell 0xCE11 --host 3 --hail localhost:6278 --peer-addr :6280 --http-addr :7072 --admin-addr :9992 db3
  skein atlas apply --hosts 1,2,3";

/// Arguments of `skein init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// IDs for the directory.
    #[command(flatten)]
    pub ids: IdArgs,
    /// Directory to prepare; created if missing, otherwise it must be empty
    pub dir: PathBuf,
}

/// The IDs that are written to a directory once.
#[derive(Debug, Args)]
pub struct IdArgs {
    /// 64-bit ID of this server [default: random]
    #[arg(long, value_name = "ID", env = "SKEIN_HOST")]
    pub host: Option<HostId>,
    /// 64-bit ID of the cell (the database) that this server belongs to [default: random]
    #[arg(long, value_name = "ID", env = "SKEIN_CELL")]
    pub cell: Option<CellId>,
}

/// Arguments of `skein serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Prepare the directory first if that has not been done, as `skein init` does
    #[arg(long)]
    pub init: bool,
    /// Prepare the directory with the ticket in FILE, or on standard input for -, and join its
    /// cell. A directory that has joined already needs no ticket
    #[arg(long, value_name = "FILE", conflicts_with = "solo")]
    pub join: Option<PathBuf>,
    /// If the directory is new, first restore the newest backup in TARGET. With --init, a TARGET
    /// that exists and has no backups gives an empty cell
    #[arg(long, value_name = "TARGET", conflicts_with_all = ["join", "cell", "host"])]
    pub restore_from: Option<String>,
    /// IDs for `--init`. Without `--init` they must match those of the directory.
    #[command(flatten)]
    pub ids: IdArgs,
    /// Settings that the configuration file may also contain.
    #[command(flatten)]
    pub settings: Settings,
    /// Configuration file [default: DIR/skein.toml if it exists]
    #[arg(long, value_name = "FILE", env = "SKEIN_CONFIG")]
    pub config: Option<PathBuf>,
    /// After the start, load FILE into TABLE once; the JSON member or CSV column KEY is the row's
    /// key. Adds the table to the schema if it is missing
    #[arg(long, value_name = "TABLE:KEY=FILE", value_parser = parse_load)]
    pub import: Vec<Load>,
    /// Write process ID and addresses to FILE as JSON once the server is ready; removed at exit
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
    /// End at once when this process, the parent, ends; for `skein demo`
    #[arg(long, value_name = "PID", hide = true)]
    pub child_of: Option<i32>,
    /// Directory to serve
    #[arg(env = "SKEIN_DIR")]
    pub dir: PathBuf,
}

/// Settings that can come from a flag, the environment or the configuration file.
#[derive(Debug, Clone, Default, Args)]
pub struct Settings {
    /// Run a cell of one server: a single cohort on this host
    #[arg(long, value_name = "BOOL", env = "SKEIN_SOLO", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub solo: Option<bool>,
    /// Let everybody who reaches this server use it, as long as the cell has no users. For a
    /// network that you trust
    #[arg(long, value_name = "BOOL", env = "SKEIN_OPEN", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub open: Option<bool>,
    /// Accept tokens in clear text, because TLS ends in a proxy in front of this server
    #[arg(long, value_name = "BOOL", env = "SKEIN_BEHIND_PROXY", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub behind_proxy: Option<bool>,
    /// Address for row requests; ":port" means this machine only or, with --open, all of its
    /// addresses [default: :7070]
    #[arg(long, visible_alias = "port", value_name = "ADDR", env = "SKEIN_HTTP_ADDR")]
    pub http_addr: Option<String>,
    /// Address for administration, metrics and health [default: :9990]
    #[arg(long, value_name = "ADDR", env = "SKEIN_ADMIN_ADDR")]
    pub admin_addr: Option<String>,
    /// Address for connections from other peers [default: :6278; none with --solo]
    #[arg(long, value_name = "ADDR", env = "SKEIN_PEER_ADDR")]
    pub peer_addr: Option<String>,
    /// Address at which other peers reach this one [default: peer-addr; for ":port", the local
    /// address that is used to reach the hailed peers]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_PEER_ADDR")]
    pub share_peer_addr: Option<String>,
    /// Peers to contact first, as HOST:PORT or ID=HOST:PORT. One that is running is enough: gossip
    /// finds the others. A name may have several addresses, also this peer's own. A name without a
    /// port stands for its SRV records
    #[arg(long, value_name = "ADDR", env = "SKEIN_HAIL", value_delimiter = ',')]
    pub hail: Vec<String>,
    /// File with more peers to contact, one HOST:PORT per line; it may change while the server runs
    #[arg(long, value_name = "FILE", env = "SKEIN_HAIL_FILE")]
    pub hail_file: Option<PathBuf>,
    /// Find the other peers of the cell by multicast; needs --secret-file
    #[arg(long, value_name = "WHERE", env = "SKEIN_FIND")]
    pub find: Option<Find>,
    /// TTL of that multicast; 1 passes no router [default: 1]
    #[arg(long, value_name = "N", env = "SKEIN_FIND_TTL")]
    pub find_ttl: Option<NonZeroU8>,
    /// File with a secret that all peers share. Without certificates, a peer has to prove it to
    /// connect
    #[arg(long, value_name = "FILE", env = "SKEIN_SECRET_FILE")]
    pub secret_file: Option<PathBuf>,
    /// CA certificate (PEM) that signed the certificates of all peers; turns on mutual TLS between
    /// peers
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_CA")]
    pub peer_tls_ca: Option<PathBuf>,
    /// Certificate of this host (PEM); `skein cert peer` creates one
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_CERT")]
    pub peer_tls_cert: Option<PathBuf>,
    /// Private key of this host's certificate (PEM)
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_KEY")]
    pub peer_tls_key: Option<PathBuf>,
    /// Certificate for clients (PEM), followed by those of the CAs between it and one that clients
    /// trust [default: the one for peers]
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_CERT")]
    pub http_tls_cert: Option<PathBuf>,
    /// Private key of the certificate for clients (PEM)
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_KEY")]
    pub http_tls_key: Option<PathBuf>,
    /// CA certificate (PEM) of users with client certificates, which the access list names
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_CLIENT_CA")]
    pub http_tls_client_ca: Option<PathBuf>,
    /// Address at which clients and other peers reach the row port [default: http-addr, with this
    /// machine's name for ":port"]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_HTTP_ADDR")]
    pub share_http_addr: Option<String>,
    /// Address at which browsers reach the console on the admin port [default: the name in
    /// share-http-addr]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_ADMIN_ADDR")]
    pub share_admin_addr: Option<String>,
    /// How long a request waits for a quorum before it fails with 504; at most 10m [default: 5s]
    #[arg(long, value_name = "TIME", env = "SKEIN_REQUEST_TIMEOUT")]
    pub request_timeout: Option<Span>,
    /// Confirm leadership with a majority on each read. Needed on virtual machines that may be
    /// paused and resumed; costs one round trip between peers
    #[arg(long, value_name = "BOOL", env = "SKEIN_CONFIRM_READS", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub confirm_reads: Option<bool>,
    /// Lead only the cohorts that no other peer can lead; for peers that are far from the clients
    #[arg(long, value_name = "BOOL", env = "SKEIN_LEAD_LAST", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub lead_last: Option<bool>,
    /// Back the cell up all the time, to a directory or to s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET", env = "SKEIN_BACKUP_TO")]
    pub backup_to: Option<String>,
    /// Encrypt these backups with the key in FILE, from `skein backup key`
    #[arg(long, value_name = "FILE", env = "SKEIN_BACKUP_KEY_FILE")]
    pub backup_key_file: Option<PathBuf>,
    /// Directory with CELL.token and CELL.pem for each other cell of a group [default: DIR/groups]
    #[arg(long, value_name = "DIR", env = "SKEIN_GROUP_CREDENTIALS")]
    pub group_credentials: Option<PathBuf>,
    /// Log requests that take longer than this, at level info [default: 1s]
    #[arg(long, value_name = "TIME", env = "SKEIN_SLOW_REQUEST")]
    pub slow_request: Option<Span>,
    /// Memory budget of the whole process, as a share of RAM or in bytes; at least 128MiB [default:
    /// 25%]
    #[arg(long, value_name = "SIZE", env = "SKEIN_MEMORY")]
    pub memory: Option<Memory>,
    /// Refuse writes with 507 while the disk has less free space than this [default: 256MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_DISK_RESERVE")]
    pub disk_reserve: Option<Bytes>,
    /// Size of one file of the durable log. A transaction can take three quarters of it at most
    /// [default: 64MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_LOG_SEGMENT")]
    pub log_segment: Option<Bytes>,
    /// Checkpoint the store when the log holds this much, and reuse the log before it [default:
    /// 96MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_CHECKPOINT_EVERY")]
    pub checkpoint_every: Option<Bytes>,
    /// Speed at which rows are copied to new replicas: adaptive (slows down for writers),
    /// unlimited, or bytes per second such as 50MB [default: adaptive]
    #[arg(long, value_name = "RATE", env = "SKEIN_COPY_RATE")]
    pub copy_rate: Option<CopyRate>,
    /// Format of log lines [default: text]
    #[arg(long, value_name = "FORMAT", env = "SKEIN_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Which log lines to write: error, warn, info, debug, trace, or a level per module such as
    /// info,skein_server=debug [default: info]
    #[arg(long, value_name = "LEVEL", env = "SKEIN_LOG_LEVEL")]
    pub log_level: Option<String>,
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people
    Text,
    /// One JSON object per line
    Json,
}

fn parse_load(text: &str) -> Result<Load, String> {
    let parts = text.split_once('=').and_then(|(to, file)| Some((to.split_once(':')?, file)));
    match parts {
        Some(((table, key), file)) if !table.is_empty() && !key.is_empty() && !file.is_empty() => {
            Ok(Load { table: table.into(), key: key.into(), file: file.into() })
        }
        _ => Err("expected TABLE:KEY=FILE, for example airports:iata=data/airports.jsonl".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_to_load_names_table_key_and_file() {
        let load = Load { table: "airports".into(), key: "iata".into(), file: "a=b:c.jsonl".into() };
        assert_eq!(parse_load("airports:iata=a=b:c.jsonl"), Ok(load));
        for text in
            ["", "airports", "airports:iata", "airports=x", ":iata=x", "airports:=x", "airports:iata="]
        {
            assert!(parse_load(text).is_err(), "{text}");
        }
    }
}

/// Where a server looks for peers that it was not told of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Find {
    /// On all networks of this machine.
    Lan,
}
