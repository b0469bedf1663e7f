//! A test server that requires authentication.

use super::wire::{Reply, ask};
use super::{Server, skein};
use std::path::PathBuf;

/// A server whose cell has users.
pub struct Locked {
    /// The server.
    pub server: Server,
    /// The data directory.
    pub dir: PathBuf,
    /// The token of a user with all permissions.
    pub root: String,
    _scratch: tempfile::TempDir,
}

impl Locked {
    /// Fetches a metric value, authenticating as the first user.
    pub fn metric(&self, name: &str) -> f64 {
        let metrics = self.admin(&self.root, "GET", "/metrics", "");
        metrics.text().lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
    }

    /// Starts a server with the tables `orders` and `airports`, and the user `root`.
    pub fn new() -> Locked {
        Locked::with(&[])
    }

    /// Starts the server with additional flags.
    pub fn with(flags: &[&str]) -> Locked {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("db");
        let server = Server::start(&[&["--solo", "--init"], flags].concat(), &dir);
        for table in ["orders", "airports"] {
            let created = ask(&server.admin, "PUT", &format!("/admin/tables/{table}"), &[], b"");
            assert_eq!(created.status, 201, "{created:?}");
        }
        let mut locked = Locked { server, dir, root: String::new(), _scratch: scratch };
        locked.root = locked.user("root", "all");
        locked
    }

    /// Runs `skein user` on the server's machine.
    pub fn command(&self, words: &[&str]) -> (bool, String, String) {
        let mut command = skein();
        command.arg("user").args(words).args(["--url", &self.server.admin]).env("SKEIN_DIR", &self.dir);
        let output = command.output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        (output.status.success(), text(&output.stdout), text(&output.stderr))
    }

    /// Adds a user with the given permissions, and returns the user's token.
    pub fn user(&self, name: &str, may: &str) -> String {
        let (done, token, trouble) = self.command(&["add", name, "--grant", may]);
        assert!(done, "{trouble}");
        token
    }

    /// Sends a request with a token to the data port.
    pub fn data(&self, token: &str, method: &str, target: &str, body: &str) -> Reply {
        ask(&self.server.http, method, target, &[("Authorization", &bearer(token))], body.as_bytes())
    }

    /// Sends a request with a token to the admin port.
    pub fn admin(&self, token: &str, method: &str, target: &str, body: &str) -> Reply {
        ask(&self.server.admin, method, target, &[("Authorization", &bearer(token))], body.as_bytes())
    }
}

/// The `Authorization` header value for a token.
pub fn bearer(token: &str) -> String {
    format!("Bearer {token}")
}
