//! A running server's TLS certificates. They are loaded at startup and reloaded when their files
//! change.

use crate::cert::{read_pem, replace_pem};
use crate::config::{CheckedConfig, HttpsFiles, TlsFiles};
use skein_api::alerts::AlertKind;
use skein_cell::Cell;
use skein_cli::error::{CliError, Exit};
use skein_client::host_of;
use skein_model::HostId;
use skein_model::access::expires_soon;
use skein_transport::cert::{make_ca, make_peer};
use skein_transport::{Https, Tls, TlsError};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The directory that holds the server's auto-generated certificate.
const OWN_DIR: &str = "https";
/// How often the files are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// The hostnames and addresses that local clients use to reach the server.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The names to include in a server certificate: the advertised host and the loopback names.
pub fn names(host: &str) -> Vec<String> {
    let mut names = vec![host.to_owned()];
    names.extend(LOCAL_NAMES.iter().filter(|name| **name != host).map(|name| (*name).to_owned()));
    names
}

/// A server's certificates and their source files.
pub struct Certificates {
    /// The TLS configuration for peer connections.
    pub peers: Option<Tls>,
    /// The TLS configuration for client connections.
    pub https: Option<Https>,
    files: Files,
    /// The state of the files before they were read.
    seen: Vec<FileState>,
    host: HostId,
    /// The name or IP address by which clients reach the server.
    name: String,
}

struct Files {
    peers: Option<TlsFiles>,
    https: Option<HttpsFiles>,
    client_ca: Option<PathBuf>,
}

/// The metadata used to detect a changed file: inode, size and time. `None` if it cannot be read.
type FileState = Option<(u64, u64, i64, i64)>;

impl Files {
    fn state(&self) -> Vec<FileState> {
        let peers = self.peers.iter().flat_map(|files| [&files.ca, &files.cert, &files.key]);
        let https = self.https.iter().flat_map(|files| [&files.cert, &files.key]).chain(&self.client_ca);
        let state = |file: &PathBuf| {
            let found = fs::metadata(file).ok()?;
            Some((found.ino(), found.len(), found.mtime(), found.mtime_nsec()))
        };
        peers.chain(https).map(state).collect()
    }
}

impl Files {
    /// Reads the certificate presented to clients, or returns `None` if there is none.
    fn read_https(&self) -> Option<Result<Https, CliError>> {
        self.https.as_ref().map(|files| read_https(files, self.client_ca.as_deref()))
    }
}

impl Certificates {
    /// Loads the configured certificates. If the server needs an HTTPS certificate and has none,
    /// generates one in `dir`.
    pub fn load(config: &CheckedConfig, dir: &Path, host: HostId) -> Result<Certificates, CliError> {
        let shared = config.share_http_addr.as_deref().unwrap_or("localhost");
        let name = host_of(shared).to_owned();
        let (peers, https, client_ca) =
            (config.peer_tls.clone(), config.https.clone(), config.client_ca.clone());
        let mut files = Files { peers, https, client_ca };
        if files.https.is_none() && config.needs_https() {
            files.https = Some(create(&dir.join(OWN_DIR), host, &name)?);
        }
        let seen = files.state();
        let peers = files.peers.as_ref().map(|files| {
            read_peers(files).map_err(|trouble| {
                trouble.next(
                    "use the files that `skein cert` created, or omit all three peer TLS settings if \
                        you trust the network",
                )
            })
        });
        let (peers, https) = (peers.transpose()?, files.read_https().transpose()?);
        if let Some(Err(TlsError::OutOfDate)) = https.as_ref().map(|it| it.check_date(SystemTime::now())) {
            // Warn instead of failing, because peers and local clients can still access the rows.
            tracing::warn!(
                "the certificate for clients is outside its validity period, so clients will reject it; \
                 replace the certificate file"
            );
        }
        Ok(Certificates { peers, https, files, seen, host, name })
    }

    /// Makes SIGHUP reload the certificates. Returns `None` if there are no certificates, in which
    /// case the server exits when its terminal closes.
    pub fn listen(&self) -> Option<Signal> {
        let has_any = self.peers.is_some() || self.https.is_some();
        has_any.then(|| signal(SignalKind::hangup()).ok()).flatten()
    }

    /// Reloads the certificates whenever their files change. If the new certificates are unusable,
    /// logs the reason and keeps the old ones. Never returns.
    pub async fn keep(mut self, mut hangup: Signal, cell: Cell) {
        loop {
            self.watch_expiry(&cell);
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                _ = hangup.recv() => {}
            }
            let now = self.files.state();
            if now != self.seen {
                self.seen = now;
                self.reload();
            }
        }
    }

    fn reload(&self) {
        let now = SystemTime::now();
        let wrong =
            |error: &TlsError| CliError::new(Exit::Config, "cannot use a certificate").because_of(error);
        if let (Some(tls), Some(files)) = (&self.peers, &self.files.peers) {
            let replaced = read_peers(files)
                .and_then(|new| tls.replace(new, self.host, now).map_err(|error| wrong(&error)));
            report("peers", replaced);
        }
        if let (Some(https), Some(read)) = (&self.https, self.files.read_https()) {
            let replaced =
                read.and_then(|new| https.replace(new, &self.name, now).map_err(|error| wrong(&error)));
            report("clients", replaced);
        }
    }

    /// Updates the metrics and the alerts for the certificates in use.
    fn watch_expiry(&self, cell: &Cell) {
        let peers = self.peers.as_ref().map(|tls| ("peers", tls.valid()));
        let clients = self.https.as_ref().map(|https| ("clients", https.valid()));
        let ca = self.peers.as_ref().and_then(Tls::ca_valid).map(|valid| ("ca", valid));
        let mut alerts = BTreeMap::new();
        for (whom, (from, until)) in peers.into_iter().chain(clients).chain(ca) {
            let since = |start| until.duration_since(start).unwrap_or_default();
            metrics::gauge!("skein_tls_ends_seconds", "for" => whom).set(since(UNIX_EPOCH).as_secs_f64());
            let left = since(SystemTime::now());
            if expires_soon(since(from), left) {
                let verb = if left.is_zero() { "expired" } else { "expires" };
                let at = humantime::format_rfc3339_seconds(until);
                let (subject, advice) = match whom {
                    // Peers ignore the validity period of a trust anchor, but OpenSSL checks it.
                    "ca" => (
                        format!("CA certificate of {}", self.host),
                        "clients that rely on this CA may reject this host; renew or rotate the CA".into(),
                    ),
                    _ => (
                        format!("certificate of {} for {whom}", self.host),
                        format!("{whom} will reject this host; replace its files"),
                    ),
                };
                alerts.insert(subject, format!("the certificate {verb} at {at}, after which {advice}"));
            }
        }
        cell.alerts().set(AlertKind::CertificateExpiring, alerts);
    }
}

fn report(whom: &str, replaced: Result<(), CliError>) {
    match replaced {
        Ok(()) => tracing::info!("reloaded the certificate for {whom}"),
        Err(trouble) => {
            let why = trouble.render().trim_end().replace('\n', "; ");
            tracing::warn!(
                why,
                "the changed certificate for {whom} cannot be used, so the old one stays in use"
            );
        }
    }
}

fn read(what: &str, path: &Path) -> Result<String, CliError> {
    read_pem(path).map_err(|error| {
        CliError::new(Exit::Config, what)
            .because(format!("cannot read {}", path.display()))
            .because_of(&error)
    })
}

fn read_peers(files: &TlsFiles) -> Result<Tls, CliError> {
    let what = "cannot use the certificates for peers";
    Tls::from_pem(&read(what, &files.ca)?, &read(what, &files.cert)?, &read(what, &files.key)?).map_err(
        |error| {
            CliError::new(Exit::Config, what)
                .because_of(&error)
                .next("create a CA and matching certificates with `skein cert`")
        },
    )
}

fn read_https(files: &HttpsFiles, client_ca: Option<&Path>) -> Result<Https, CliError> {
    let what = "cannot use the certificate for clients";
    let client_ca = client_ca.map(|ca| read(what, ca)).transpose()?;
    let (chain, key) = (read(what, &files.cert)?, read(what, &files.key)?);
    Https::from_pem(&chain, &key, client_ca.as_deref()).map_err(|error| {
        let files = format!("{} and {}", files.cert.display(), files.key.display());
        CliError::new(Exit::Config, what)
            .because(format!("{files} do not work together"))
            .because_of(&error)
            .next(
                "http_tls_cert must be a certificate chain whose first certificate matches the key in \
                http_tls_key",
            )
    })
}

/// Generates a certificate for a server that is reachable from other machines. The CA key is
/// discarded, so the CA cannot sign anything else.
fn create(dir: &Path, host: HostId, name: &str) -> Result<HttpsFiles, CliError> {
    let files = TlsFiles::in_dir(dir);
    let own = HttpsFiles { cert: files.cert.clone(), key: files.key.clone() };
    // Also regenerate unreadable files, which an interrupted startup may have left behind.
    if !files.ca.exists() || read_https(&own, None).is_err() {
        let what = "cannot create a certificate for clients";
        let made = make_ca().and_then(|ca| make_peer(&ca, host, &names(name)).map(|pem| (ca, pem)));
        let (ca, pem) = made.map_err(|error| CliError::new(Exit::Failed, what).because_of(&error))?;
        replace_pem(what, &files.ca, &ca.certificate, 0o644)?;
        replace_pem(what, &files.key, &pem.key, 0o600)?;
        replace_pem(what, &files.cert, &pem.certificate, 0o644)?;
    }
    Ok(own)
}
