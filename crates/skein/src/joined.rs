//! The settings from a server's join ticket, persisted in its data directory.

use crate::data_dir::TLS_DIR;
use serde::{Deserialize, Serialize};
use skein_model::access::{SecretHash, TokenId};
use std::path::Path;
use std::{fs, io};

/// The file in a server's certificate directory that stores the settings from its ticket.
pub const JOINED_FILE: &str = "joined.json";

/// A ticket's settings for a host and its cell, as stored in the server's directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The advertised hostname or IP address.
    pub name: String,
    /// The port for peer connections.
    pub peer_port: u16,
    /// The other peers, each as `ID=host:port`.
    pub hail: Vec<String>,
    /// The ID and secret hash of the initial administrator token. Only a cell's initial hosts
    /// receive these, because the token may have been revoked by the time other hosts join.
    pub first_admin: Option<String>,
}

impl Joined {
    /// Reads the stored ticket settings. Returns `None` if the server joined without a ticket.
    pub fn read(dir: &Path) -> Result<Option<Joined>, String> {
        let path = dir.join(TLS_DIR).join(JOINED_FILE);
        let damaged = |why: String| format!("{}: {why}", path.display());
        match fs::read_to_string(&path) {
            Ok(text) => serde_json::from_str(&text).map(Some).map_err(|error| damaged(error.to_string())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(damaged(error.to_string())),
        }
    }

    /// Returns the advertised address for `port`, or `None` for port 0.
    pub fn address(&self, port: u16) -> Option<String> {
        (port != 0).then(|| format!("{}:{port}", bracketed(&self.name)))
    }

    /// The initial administrator token.
    pub fn first_admin(&self) -> Option<(TokenId, SecretHash)> {
        let (id, hash) = self.first_admin.as_deref()?.split_once(' ')?;
        Some((id.parse().ok()?, SecretHash::from_hex(hash)?))
    }
}

/// Formats a host for use in a URL.
pub fn bracketed(name: &str) -> String {
    if name.contains(':') { format!("[{name}]") } else { name.to_owned() }
}
