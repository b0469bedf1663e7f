//! A solo server shared by concurrent tests, with a separate table for each test.

use super::Server;
use super::wire::{Reply, ask};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tempfile::TempDir;

/// Number of tables in the schema of the shared server: `t1` has the ID `0x1001`, and so on.
const TABLES: u64 = 500;
/// The ID of table `t0`, which does not exist.
const FIRST_TABLE: u64 = 0x1000;

/// The shared server. It stops when no test is using it, so that no process is left behind.
pub struct Solo {
    /// The process.
    pub server: Server,
    next_table: AtomicU64,
    _dir: TempDir,
}

/// Returns the shared server, and starts it if necessary.
pub fn solo() -> Arc<Solo> {
    static SHARED: Mutex<Weak<Solo>> = Mutex::new(Weak::new());
    let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(solo) = shared.upgrade() {
        return solo;
    }
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init", "--advertise-http-addr", "db.example:80"], dir.path());
    let schema: String =
        (1..=TABLES).map(|n| format!("table t{n} {{ id : {:#x}; }};\n", FIRST_TABLE + n)).collect();
    let put = ask(&server.admin, "PUT", "/admin/schema", &[], schema.as_bytes());
    assert_eq!(put.status, 200, "{put:?}");
    let solo = Arc::new(Solo { server, next_table: AtomicU64::new(1), _dir: dir });
    *shared = Arc::downgrade(&solo);
    solo
}

impl Solo {
    /// Sends a request to the data port.
    pub fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        ask(&self.server.http, method, target, headers, body.as_bytes())
    }

    /// Sends a request to the admin port.
    pub fn admin(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        ask(&self.server.admin, method, target, headers, body.as_bytes())
    }

    /// Sends a GET request to the data port.
    pub fn get(&self, target: &str) -> Reply {
        self.ask("GET", target, &[], "")
    }

    /// Posts a batch.
    pub fn batch(&self, headers: &[(&str, &str)], body: &str) -> Reply {
        self.ask("POST", "/batch-write", headers, body)
    }
}

/// A table on the shared server, private to one test.
pub struct Table {
    /// The server.
    pub solo: Arc<Solo>,
    number: u64,
}

impl Table {
    /// Allocates a new table.
    pub fn new() -> Table {
        let solo = solo();
        let number = solo.next_table.fetch_add(1, Ordering::Relaxed);
        assert!(number <= TABLES, "raise TABLES");
        Table { solo, number }
    }

    /// The table name in the schema.
    pub fn name(&self) -> String {
        format!("t{}", self.number)
    }

    /// The ID, as `0x…`.
    pub fn id(&self) -> String {
        format!("{:#x}", FIRST_TABLE + self.number)
    }

    /// The path by ID: `/table/0x…`.
    pub fn path(&self) -> String {
        format!("/table/{}", self.id())
    }

    /// A row's path, addressed by table ID. `key` must be encoded as a query parameter.
    pub fn row(&self, key: &str) -> String {
        format!("{}?key={key}", self.path())
    }

    /// A row's path, addressed by table name. `key` must be encoded as a path segment.
    pub fn named_row(&self, key: &str) -> String {
        format!("/{}/{key}", self.name())
    }

    /// Sends a request for a row.
    pub fn ask(&self, method: &str, key: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        self.solo.ask(method, &self.row(key), headers, body)
    }

    /// Reads a row.
    pub fn get(&self, key: &str) -> Reply {
        self.ask("GET", key, &[], "")
    }

    /// Writes a row and returns its timestamp.
    pub fn put(&self, key: &str, value: &str) -> u64 {
        written(&self.ask("PUT", key, &[], value))
    }

    /// Deletes a row and returns the timestamp of the deletion.
    pub fn delete(&self, key: &str) -> u64 {
        written(&self.ask("DELETE", key, &[], ""))
    }

    /// Scans the table by ID. `query` must not include the leading `?`.
    pub fn scan(&self, query: &str) -> Reply {
        self.solo.get(&format!("{}?{query}", self.path()))
    }
}

/// Checks that a write succeeded, and returns its timestamp.
pub fn written(reply: &Reply) -> u64 {
    assert_eq!(reply.status, 200, "{reply:?}");
    assert!(reply.whole && reply.body.is_empty(), "{reply:?}");
    reply.number("value-txclock")
}

/// The ETag of a version, as the server formats it.
pub fn etag(time: u64) -> String {
    format!("\"0x{time:X}\"")
}

/// Checks that a response is a complete problem document of this kind, and returns it.
pub fn problem(reply: &Reply, status: u16, kind: &str) -> serde_json::Value {
    assert_eq!(reply.status, status, "{reply:?}");
    assert!(reply.whole, "{reply:?}");
    assert_eq!(reply.said("content-type"), "application/problem+json", "{reply:?}");
    let json = reply.json();
    assert_eq!(json["type"], format!("urn:skein:problem:{kind}"), "{reply:?}");
    assert_eq!(json["status"], status);
    let request = reply.said("x-request-id");
    assert_eq!(json["requestId"], request);
    assert_eq!(json["instance"], format!("urn:skein:request:{request}"));
    for member in ["title", "detail"] {
        assert!(json[member].as_str().is_some_and(|text| !text.is_empty()), "no {member} in {reply:?}");
    }
    json
}

/// Like [`problem`], but also checks that `detail` contains `text`.
pub fn problem_saying(reply: &Reply, status: u16, kind: &str, text: &str) -> serde_json::Value {
    let json = problem(reply, status, kind);
    let detail = json["detail"].as_str().unwrap();
    assert!(detail.contains(text), "{detail:?} does not hold {text:?}");
    json
}
