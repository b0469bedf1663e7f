//! Client configuration.

use crate::error::Error;
use crate::socket::{Address, ca_from_env};
use http::HeaderValue;
use skein_model::CellId;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

/// The upper bound for all configured durations. Larger values could overflow the clock.
pub(crate) const TIME_MAX: Duration = Duration::from_secs(365 * 86_400);

/// A user's access token. It is redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(HeaderValue);

impl From<&str> for Token {
    fn from(token: &str) -> Token {
        // Valid tokens are plain text. If this token is not a valid header value, substitute a
        // placeholder that the server will reject.
        let value = HeaderValue::try_from(format!("Bearer {}", token.trim()));
        let mut value = value.unwrap_or_else(|_| HeaderValue::from_static("Bearer malformed"));
        value.set_sensitive(true);
        Token(value)
    }
}

impl Token {
    /// The token in `SKEIN_TOKEN`, if set. A list of tokens, as accepted by `skein group`, is
    /// ignored: a server must not see the tokens of other cells.
    pub fn from_env() -> Option<Token> {
        std::env::var("SKEIN_TOKEN")
            .ok()
            .filter(|token| !token.is_empty() && !token.contains(','))
            .map(|token| token.as_str().into())
    }

    /// The value of the `Authorization` header.
    pub fn header(&self) -> HeaderValue {
        self.0.clone()
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// Client configuration. [`Config::new`] provides the defaults.
#[derive(Debug, Clone)]
pub struct Config {
    /// Addresses at which peers serve rows, such as `https://db1.example:7070` or `localhost:7070`.
    /// One reachable peer is enough. May be empty if `topology_file` names a file from an earlier
    /// run. With `https`, the connections to all peers use TLS.
    pub contacts: Vec<String>,
    /// The address of an admin port, for creating and dropping tables and indexes. By default, the
    /// client asks a peer for its admin port, which may be impossible behind a proxy. The scheme
    /// must be the same as that of the contacts.
    pub admin_url: Option<String>,
    /// The path to a PEM file containing the CA that signed the peers' certificates. Defaults to
    /// the system trust store.
    pub ca: Option<PathBuf>,
    /// The cell to which the peers must belong. Defaults to the cell in the topology file, or else
    /// the cell of the first peer that responds.
    pub cell: Option<CellId>,
    /// The user's access token. Not required if the cell has no users.
    pub token: Option<Token>,
    /// A file that caches the cell's ID and addresses between runs. The client creates the file,
    /// and ignores it if it is corrupt. Delete it if the peers now belong to another cell.
    pub topology_file: Option<PathBuf>,
    /// The overall timeout for a request, including all retries. [`crate::Client::within`]
    /// overrides it.
    pub deadline: Duration,
    /// How long to wait for one peer before trying another. Set this slightly higher than the
    /// servers' `--request-timeout`, so that the client receives their timeout errors.
    pub attempt: Duration,
    /// Timeout for opening a connection.
    pub connect: Duration,
    /// How often to fetch the topology. The client also fetches it whenever it seems to be out of
    /// date.
    pub refresh: Duration,
    /// The maximum number of concurrent requests. Additional requests queue, subject to their
    /// deadlines. Each request may need memory for a 16 MiB value.
    pub requests_max: usize,
    /// The maximum number of idle connections per peer.
    pub idle_max: usize,
    /// Size of the row cache in bytes; 0 disables it.
    pub cache_bytes_max: usize,
}

impl Config {
    /// Creates a default configuration with the given seed addresses.
    pub fn new<S: Into<String>>(contacts: impl IntoIterator<Item = S>) -> Config {
        Config {
            contacts: contacts.into_iter().map(Into::into).collect(),
            admin_url: None,
            ca: None,
            cell: None,
            token: None,
            topology_file: None,
            deadline: Duration::from_secs(20),
            attempt: Duration::from_secs(7),
            connect: Duration::from_secs(2),
            refresh: Duration::from_secs(10),
            requests_max: 256,
            idle_max: 32,
            cache_bytes_max: 0,
        }
    }

    /// Creates a default configuration with the given seed addresses, taking the token from
    /// `SKEIN_TOKEN` and the CA file path from `SKEIN_CA`.
    pub fn from_env<S: Into<String>>(contacts: impl IntoIterator<Item = S>) -> Config {
        Config { token: Token::from_env(), ca: ca_from_env(), ..Config::new(contacts) }
    }

    /// Validates the settings and normalises the contacts to `host:port`. Also returns whether they
    /// use TLS, or `None` if there are no contacts.
    pub(crate) fn check(mut self) -> Result<(Config, Option<bool>), Error> {
        let mut tls = Vec::new();
        for contact in &mut self.contacts {
            let address = Address::parse(contact).ok_or_else(|| Error::Invalid {
                what: "contacts",
                why: format!(
                    "{contact:?} is not a valid address; expected an address such as localhost:7070"
                ),
            })?;
            *contact = address.host_port;
            tls.push(address.is_tls);
        }
        let is_tls = tls.first().copied();
        if tls.iter().any(|other| Some(*other) != is_tls) {
            return Err(Error::Invalid {
                what: "contacts",
                why: "some start with https:// and others do not; the client uses TLS with all peers or \
                      with none"
                    .to_owned(),
            });
        }
        if self.contacts.is_empty() && self.topology_file.is_none() {
            return Err(Error::Invalid {
                what: "contacts",
                why: "there are no contacts and no topology file from an earlier run; add the address of at least one peer"
                    .to_owned(),
            });
        }
        for (what, zero) in [
            ("deadline", self.deadline.is_zero()),
            ("attempt", self.attempt.is_zero()),
            ("connect", self.connect.is_zero()),
            ("refresh", self.refresh.is_zero()),
            ("requests_max", self.requests_max == 0),
        ] {
            if zero {
                return Err(Error::Invalid { what, why: "must be greater than zero".to_owned() });
            }
        }
        for time in [&mut self.deadline, &mut self.attempt, &mut self.connect, &mut self.refresh] {
            *time = (*time).min(TIME_MAX);
        }
        // Stay within the capacity of the request semaphore.
        self.requests_max = self.requests_max.min(1 << 20);
        Ok((self, is_tls))
    }

    /// Validates `admin_url` and normalises it to `host:port`.
    pub(crate) fn check_admin_url(&mut self, is_tls: bool) -> Result<(), Error> {
        let Some(url) = &mut self.admin_url else { return Ok(()) };
        let Some(address) = Address::parse(url).filter(|it| it.is_tls == is_tls) else {
            let example = Address { host_port: "localhost:9990".to_owned(), is_tls };
            let why =
                format!("expected an address with the peers' scheme, such as {example}, but got {url:?}");
            return Err(Error::Invalid { what: "admin_url", why });
        };
        *url = address.host_port;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_make_no_sense_are_told_by_name() {
        let refused = |config: Config| match config.check() {
            Err(Error::Invalid { what, .. }) => what,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(Config::new(Vec::<String>::new())), "contacts");
        assert_eq!(
            refused(Config::new(["nonsense/"]).clone_with(|c| c.contacts = vec!["a b".into()])),
            "contacts"
        );
        assert_eq!(refused(Config::new(["https://a:1", "b:1"])), "contacts");
        assert_eq!(refused(Config::new(["a:1"]).clone_with(|c| c.attempt = Duration::ZERO)), "attempt");
        assert_eq!(refused(Config::new(["a:1"]).clone_with(|c| c.requests_max = 0)), "requests_max");
    }

    impl Config {
        fn clone_with(mut self, change: impl FnOnce(&mut Config)) -> Config {
            change(&mut self);
            self
        }
    }
}
