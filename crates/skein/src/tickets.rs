//! `skein tickets`: provisions the peers for a network-accessible cell. A ticket contains
//! everything that one host needs for `skein serve --join`: IDs, addresses and certificates.

use crate::cert::{self, keep_pem, read_pem, replace_pem};
use crate::certificates::names;
use crate::config::TlsFiles;
use crate::data_dir::{TLS_DIR, read_identity};
use crate::joined::{JOINED_FILE, Joined, bracketed};
use serde::{Deserialize, Serialize};
use skein_cli::args::TicketsArgs;
use skein_cli::error::{CliError, Exit};
use skein_cli::local_key::draw;
use skein_cli::output;
use skein_model::access::AccessToken;
use skein_model::{CellId, HostId};
use skein_transport::cert::{Pem, make_ca, make_peer};
use std::net::Ipv6Addr;
use std::path::Path;
use std::{fs, io};

/// The file that describes the cell, for issuing additional tickets.
const CELL_FILE: &str = "cell.json";
/// Settings for the first administrator's shell.
const ADMIN_FILE: &str = "admin.env";
/// The maximum hostname length, in bytes. The hostname is also used in a file name.
const NAME_BYTES_MAX: usize = 200;
const PEER_PORT: u16 = 6278;
const HTTP_PORT: u16 = 7070;

/// A cell, as its tickets describe it.
#[derive(Clone, Serialize, Deserialize)]
struct CellPlan {
    cell: String,
    /// The peers, each as `ID=host:port`.
    peers: Vec<String>,
    /// See [`Joined::first_admin`].
    first_admin: String,
}

/// The settings and credentials that a host needs to join a cell.
#[derive(Serialize, Deserialize)]
pub struct Ticket {
    cell: String,
    host: String,
    /// The settings that the server keeps after joining.
    #[serde(flatten)]
    pub joined: Joined,
    ca: String,
    certificate: String,
    key: String,
}

/// Runs `skein tickets`.
pub fn run(args: &TicketsArgs) -> Result<Exit, CliError> {
    let dir = &args.dir;
    let what = format!("cannot create tickets in {}", dir.display());
    let failed =
        |error: &(dyn std::error::Error + 'static)| CliError::new(Exit::Failed, &what).because_of(error);
    let wrong = |why: String| CliError::new(Exit::Config, &what).because(why);
    let hosts = args.hosts.iter().map(|text| parse_host(text)).collect::<Result<Vec<_>, _>>();
    let hosts = hosts.map_err(|why| wrong(why).next("specify a host such as db1.example or 10.0.0.1"))?;
    for (at, (name, _)) in hosts.iter().enumerate() {
        if hosts[..at].iter().any(|(other, _)| other == name) {
            return Err(wrong(format!("{name} is listed twice")).next("list each host only once"));
        }
        let path = dir.join(format!("{name}.ticket"));
        if path.exists() && !args.new_id {
            return Err(wrong(format!(
                "{} already exists, and each ticket can be used by only one host",
                path.display()
            ))
            .next("omit this host or, to create a new ticket for it, remove the file first"));
        }
    }
    let is_new = !dir.join(CELL_FILE).exists();
    let (mut plan, ca, token) = if is_new { begin(&what)? } else { read_cell(&what, dir)? };
    let mut ids = Vec::new();
    for (name, port) in &hosts {
        let addr = format!("{}:{port}", bracketed(name));
        plan.peers.retain(|peer| !(args.new_id && peer.ends_with(&format!("={addr}"))));
        // If the host is already known, its ticket was deleted or never written. Reuse its host ID,
        // because other tickets already refer to that ID.
        let known = plan.peers.iter().filter_map(|peer| peer.split_once('='));
        let known = known.filter(|(_, at)| *at == addr).find_map(|(id, _)| id.parse().ok());
        let host = match known {
            Some(host) => host,
            None => {
                let host = HostId(random().map_err(|error| failed(&error))?);
                plan.peers.push(format!("{host}={addr}"));
                host
            }
        };
        ids.push((host, (is_new || known.is_some()).then(|| plan.first_admin.clone())));
    }
    let mut tickets = Vec::new();
    for ((name, peer_port), (host, first_admin)) in hosts.iter().zip(ids) {
        let own = make_peer(&ca, host, &names(name)).map_err(|error| failed(&error))?;
        let is_other = |peer: &&String| !peer.starts_with(&format!("{host}="));
        let ticket = Ticket {
            cell: plan.cell.clone(),
            host: host.to_string(),
            joined: Joined {
                name: name.clone(),
                peer_port: *peer_port,
                hail: plan.peers.iter().filter(is_other).cloned().collect(),
                first_admin,
            },
            ca: ca.certificate.clone(),
            certificate: own.certificate,
            key: own.key,
        };
        let text = serde_json::to_string_pretty(&ticket).map_err(|error| failed(&error))?;
        tickets.push((dir.join(format!("{name}.ticket")), text));
    }
    // Validation is complete, so write the files.
    if let Some(token) = token {
        let (certificate, key) = cert::files(dir, cert::CA);
        cert::refuse_to_replace(&what, &[&certificate, &key, &dir.join(ADMIN_FILE)])?;
        keep_pem(&what, &key, &ca.key, 0o600)?;
        keep_pem(&what, &certificate, &ca.certificate, 0o644)?;
        let certificate = fs::canonicalize(&certificate).map_err(|error| failed(&error))?;
        let env = admin_env(&bracketed(&hosts[0].0), &certificate, &token);
        keep_pem(&what, &dir.join(ADMIN_FILE), &env, 0o600)?;
    }
    let text = serde_json::to_string_pretty(&plan).map_err(|error| failed(&error))?;
    skein_files::put(&dir.join(CELL_FILE), format!("{text}\n").as_bytes()).map_err(|error| failed(&error))?;
    for (path, text) in &tickets {
        replace_pem(&what, path, &format!("{text}\n"), 0o600)?;
    }
    let shown = dir.display();
    let first = &hosts[0].0;
    output::out(format_args!(
        "created {}{} in {shown}\nnext:  copy each ticket to its host, and keep ca.key here\n       on \
         each host:  skein serve --join {first}.ticket /var/lib/skein{}",
        output::count(tickets.len(), "ticket"),
        if is_new { ", admin.env, ca.pem and ca.key" } else { "" },
        match is_new {
            true =>
                format!("\n       then here:     . {shown}/{ADMIN_FILE} && skein atlas apply --spread all"),
            false => String::new(),
        },
    ));
    Ok(Exit::Done)
}

/// Generates the shell environment for the initial administrator.
fn admin_env(host: &str, ca: &Path, token: &AccessToken) -> String {
    format!(
        "# For the shell of the cell's first administrator. Keep it secret.\nexport SKEIN_URL=https://{host}:{HTTP_PORT}\n\
         unset SKEIN_ADMIN_URL\nexport SKEIN_CA='{}'\nexport SKEIN_TOKEN={}\n",
        ca.display().to_string().replace('\'', "'\\''"),
        token.reveal()
    )
}

/// Generates the ID and the CA of a new cell, and the token of its first administrator.
fn begin(what: &str) -> Result<(CellPlan, Pem, Option<AccessToken>), CliError> {
    let failed =
        |error: &(dyn std::error::Error + 'static)| CliError::new(Exit::Failed, what).because_of(error);
    let ca = make_ca().map_err(|error| failed(&error))?;
    let cell = CellId(random().map_err(|error| failed(&error))?);
    let token = draw().map_err(|error| failed(&error))?;
    let first_admin = format!("{} {}", token.id, skein_api::access::hash(&token).to_hex());
    Ok((CellPlan { cell: cell.to_string(), peers: Vec::new(), first_admin }, ca, Some(token)))
}

/// Reads the description of a cell that already has tickets.
fn read_cell(what: &str, dir: &Path) -> Result<(CellPlan, Pem, Option<AccessToken>), CliError> {
    let read = |path: &Path| {
        read_pem(path).map_err(|error| {
            CliError::new(Exit::Config, what)
                .because(format!("cannot read {}", path.display()))
                .because_of(&error)
                .next(
                    "to create additional tickets, use the original ticket directory, which contains \
                    ca.pem and ca.key",
                )
        })
    };
    let (certificate, key) = cert::files(dir, cert::CA);
    let plan = serde_json::from_str(&read(&dir.join(CELL_FILE))?).map_err(|error| {
        CliError::new(Exit::Config, what)
            .because(format!("{} is damaged", dir.join(CELL_FILE).display()))
            .because_of(&error)
    })?;
    Ok((plan, Pem { certificate: read(&certificate)?, key: read(&key)? }, None))
}

/// Parses a host argument into a hostname or IP address and a peer port.
fn parse_host(text: &str) -> Result<(String, u16), String> {
    let (name, port) = match text.rsplit_once(':') {
        _ if text.parse::<Ipv6Addr>().is_ok() => (text, PEER_PORT),
        Some((name, port)) if !text.ends_with(']') => {
            (name, port.parse().map_err(|_| format!("{text:?} does not end with a port"))?)
        }
        _ => (text, PEER_PORT),
    };
    let name = name.trim_start_matches('[').trim_end_matches(']');
    let is_fit = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_name =
        (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_fit) && !name.starts_with('.');
    if !is_name && name.parse::<Ipv6Addr>().is_err() {
        return Err(format!("{text:?} is not a host name or an IP address"));
    }
    Ok((name.to_owned(), port))
}

fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(u64::from_le_bytes(bytes))
}

impl Ticket {
    /// Reads a ticket from a file, or from standard input for `-`.
    pub fn read(path: &Path) -> Result<Ticket, CliError> {
        let wrong = || {
            let next = "use a complete, unmodified file that `skein tickets` created for this host";
            CliError::new(Exit::Config, format!("cannot use the ticket {}", path.display())).next(next)
        };
        let text = skein_files::read_text(path).map_err(|error| wrong().because_of(&error))?;
        serde_json::from_str(&text).map_err(|error| wrong().because_of(&error))
    }

    /// The host and the cell for which the ticket was issued.
    pub fn ids(&self) -> Result<(HostId, CellId), CliError> {
        let ids = (self.host.parse().ok(), self.cell.parse().ok());
        let (Some(host), Some(cell)) = ids else {
            return Err(CliError::new(Exit::Config, "cannot use the ticket")
                .because("the IDs in the ticket are damaged")
                .next("use a complete, unmodified file that `skein tickets` created"));
        };
        Ok((host, cell))
    }

    /// Writes the ticket's contents to the server's directory, unless the host has already joined.
    pub fn keep(&self, data_dir: &Path) -> Result<(), CliError> {
        let what = "cannot save the contents of the ticket";
        let failed =
            |error: &(dyn std::error::Error + 'static)| CliError::new(Exit::Failed, what).because_of(error);
        let dir = data_dir.join(TLS_DIR);
        let last = dir.join(JOINED_FILE);
        if last.exists() && read_identity(data_dir).is_ok() {
            return Ok(());
        }
        let _ = fs::remove_file(&last);
        let joined = serde_json::to_string_pretty(&self.joined).map_err(|error| failed(&error))?;
        let files = TlsFiles::in_dir(&dir);
        let texts = [
            (files.ca, &self.ca, 0o644),
            (files.key, &self.key, 0o600),
            (files.cert, &self.certificate, 0o644),
            (last, &joined, 0o600),
        ];
        for (path, text, mode) in texts {
            replace_pem(what, &path, text, mode)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_name_or_an_address() {
        let ok = |name: &str, port| Ok((name.to_owned(), port));
        assert_eq!(parse_host("db1.example"), ok("db1.example", 6278));
        assert_eq!(parse_host("db1:7000"), ok("db1", 7000));
        assert_eq!(parse_host("::1"), ok("::1", 6278));
        assert_eq!(parse_host("[::1]"), ok("::1", 6278));
        assert_eq!(parse_host("[::1]:7000"), ok("::1", 7000));
        for wrong in ["", ":7000", "a:b:c", "db1:x", "../db1", "db 1", "http://db1"] {
            assert!(parse_host(wrong).is_err(), "{wrong}");
        }
    }
}
