//! Arguments of the commands for certificates, tickets and users.

use super::AdminArgs;
use crate::units::Span;
use clap::{Args, Subcommand};
use skein_model::HostId;
use std::path::PathBuf;

/// The end of `skein cert --help`.
pub const CERT_HELP: &str = "\
Examples:
  skein cert ca ./tls                       create ca.pem for all peers, and ca.key for this command
  skein cert peer 0xF47F4AA7602F3857 --ca ./tls
  skein serve --peer-tls-ca tls/ca.pem --peer-tls-cert tls/peer-….pem --peer-tls-key tls/peer-….key ./data

With certificates, peers use mutual TLS among themselves. Either all peers of a cell have
certificates, or none. `skein tickets` does all of this for a new cell.";

/// The end of `skein tickets --help`.
pub const TICKETS_HELP: &str = "\
Example:
  skein tickets ./acme db1.example db2.example db3.example
  skein serve --join db1.example.ticket /var/lib/skein      on each host, with its own ticket
  . acme/admin.env && skein atlas apply --spread all        where the tickets were made
  skein tickets ./acme db4.example                          later, for another host

A ticket holds the IDs, addresses and certificates with which one host joins the cell. With a ticket
one can read and change all rows. The command needs no network. Keep ca.key where it is: it makes
further tickets.";

/// The end of `skein user --help`.
pub const USER_HELP: &str = "\
Examples:
  TOKEN=$(skein user add web --may 'read airports; write sessions')
  curl -H \"Authorization: Bearer $TOKEN\" localhost:7070/airports/OSL
  skein user token web --replace --overlap 1d   make a new token; the old one ends tomorrow
  skein user revoke web                         end all tokens of a user
  skein user rules > access.txt                 show users, roles and rights; edit them, and then:
  skein user rules access.txt

From the first user on, every request needs a user. Commands send the token in SKEIN_TOKEN. On the
machine of a server, SKEIN_DIR can name its directory instead: the server keeps a token with all
rights there, which is new at each start.

Rights: get, read and write, each with a table, a table and a prefix as in read orders/\"eu:\", or *;
observe, operate, schema, backup, access, and all; copy, with the name of a group.";

/// Arguments of `skein cert`.
#[derive(Debug, Args)]
pub struct CertArgs {
    /// The kind of certificate.
    #[command(subcommand)]
    pub verb: CertVerb,
}

/// Actions of `skein cert`.
#[derive(Debug, Subcommand)]
pub enum CertVerb {
    /// Create a CA for one cell: ca.pem and ca.key
    Ca {
        /// Directory for the two files; created if missing
        #[arg(default_value = ".")]
        dir: PathBuf,
    },
    /// Create a certificate for one host: peer-ID.pem and peer-ID.key
    Peer {
        /// Host ID, as printed by `skein init`
        host: HostId,
        /// Directory that contains ca.pem and ca.key
        #[arg(long, value_name = "DIR", default_value = ".")]
        ca: PathBuf,
        /// Directory for the new files [default: the directory of the CA]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// An additional DNS name or IP address for the certificate, for uses outside Skein
        #[arg(long)]
        name: Vec<String>,
    },
}

/// Arguments of `skein tickets`.
#[derive(Debug, Args)]
pub struct TicketsArgs {
    /// Directory for the tickets; kept for further ones
    pub dir: PathBuf,
    /// Names or IP addresses by which the hosts are reached. A port is the one for peers [default:
    /// 6278]
    #[arg(required = true, value_name = "HOST")]
    pub hosts: Vec<String>,
    /// Give hosts that had a ticket a new ID, as they need after `skein forget --revoke`
    #[arg(long)]
    pub new_id: bool,
}

/// Arguments of `skein user`.
#[derive(Debug, Args)]
pub struct UserArgs {
    /// The server.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The task.
    #[command(subcommand)]
    pub verb: UserVerb,
}

/// Arguments of `skein audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// The server.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
}

/// The tasks of `skein user`.
#[derive(Debug, Clone, Subcommand)]
pub enum UserVerb {
    /// Add a user and print its token, which is shown only once
    Add {
        /// The user's name: ASCII letters, digits, _ and $
        name: String,
        /// Its roles and rights, as in 'read airports; write sessions'
        #[arg(long, value_name = "RIGHTS")]
        may: String,
        /// How long the token is valid [default: without end]
        #[arg(long, value_name = "TIME")]
        ends: Option<Span>,
    },
    /// Print another token for a user
    Token {
        /// The user's name
        name: String,
        /// End this token of the user. Without an ID, its only one
        #[arg(long, value_name = "ID", num_args = 0..=1)]
        replace: Option<Option<String>>,
        /// With --replace: how long the old token stays valid
        #[arg(long, value_name = "TIME", requires = "replace", default_value = "0s")]
        overlap: Span,
        /// How long the token is valid [default: without end]
        #[arg(long, value_name = "TIME")]
        ends: Option<Span>,
    },
    /// End one token of a user, or all of them
    Revoke {
        /// The user's name
        name: String,
        /// The ID of a token, as `skein user list` shows it
        id: Option<String>,
    },
    /// List the users and their tokens, without secrets
    List,
    /// Print the access list, or replace it by a file
    Rules {
        /// The new list; - reads standard input
        file: Option<PathBuf>,
    },
}
