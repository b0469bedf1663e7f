//! Clients that write and read until the server stops, and record all responses.

use crate::support::wire::{Connection, Reply, ask};
use crate::support::{Server, run, said};
use crate::torture::history::{Row, try_ask};
use crate::torture::ledger::{Attempt, Change, Ledger, Seen, WriteCertainty, value_of};
use crate::torture::rng::Rng;
use std::assert_matches;
use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Time after which a client tries another peer. Longer than a peer's own request timeout.
const PATIENCE_WITH_ONE_PEER: Duration = Duration::from_secs(12);

/// One named table, and one table addressed only by ID.
pub const TABLES: [&str; 2] = ["fruit", "0x2"];
/// A schema that defines the first table.
pub const SCHEMA: &str = "table fruit { id: 0x1001; };";

/// Starts a server in a new directory, with the schema.
pub fn serve_new(flags: &[&str], dir: &Path) -> Server {
    let server = Server::start(&[flags, &["--init"]].concat(), dir);
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], SCHEMA.as_bytes()).status, 200);
    server
}

/// Checks that `skein doctor` reports no damage in a stopped server's data directory.
pub fn assert_healthy(dir: &Path) {
    let doctor = run(&["doctor", dir.to_str().unwrap()]);
    assert_eq!(doctor.status.code(), Some(0), "{}: {}", dir.display(), said(&doctor));
}

/// The number of private rows per client in each table. No other client writes to them.
const OWN_ROWS: u64 = 12;
/// Number of rows in each table that all clients write.
const HOT_ROWS: u64 = 4;

/// State shared by all clients.
#[derive(Default)]
pub struct Load {
    /// The next attempt number. Not reset on restart.
    pub next: AtomicU64,
    /// Number of acknowledged writes.
    pub acknowledged: AtomicU64,
    /// The number of writes rejected because the disk is full or has failed.
    pub full: AtomicU64,
    /// The latest write timestamp that any client has received.
    pub latest_time: AtomicU64,
    /// Whether the server may stop.
    pub may_remove: AtomicBool,
    /// Set to stop the clients.
    pub stop: AtomicBool,
    /// Whether the server may report that its disk is full or has failed.
    pub disk_may_fill: bool,
    /// Approximate size of the largest value in bytes.
    pub value_bytes_max: u64,
    /// Whether the target is a cell whose peers fail and recover. If so, clients fail over between
    /// peers and may receive no-quorum errors.
    pub of_a_cell: bool,
    /// Whether the rows are in several cohorts with independent clocks.
    pub several_cohorts: bool,
}

/// A client with its connection, and the timestamps of its own rows.
pub struct Client<'a> {
    load: &'a Load,
    rng: Rng,
    name: u64,
    /// The server addresses that the client may use.
    doors: Vec<String>,
    door: usize,
    /// `None` while no server accepts a connection.
    connection: Option<Connection>,
    own: HashMap<Row, u64>,
    /// The client's record of requests and responses.
    pub ledger: Ledger,
}

/// What the client does after a response.
enum Next {
    Go,
    Stop,
}

impl<'a> Client<'a> {
    /// Creates a client with its own connection. `name` distinguishes its rows from those of other
    /// clients.
    pub fn new(load: &'a Load, rng: Rng, name: u64, addr: &str) -> Client<'a> {
        let mut client = Client::of_a_cell(load, rng, name, vec![addr.to_owned()]);
        client.connection = Some(Connection::open(addr));
        client
    }

    /// Creates a client that uses any of these servers.
    pub fn of_a_cell(load: &'a Load, rng: Rng, name: u64, doors: Vec<String>) -> Client<'a> {
        let door = name as usize % doors.len();
        Client {
            load,
            rng,
            name,
            doors,
            door,
            connection: None,
            own: HashMap::new(),
            ledger: Ledger::default(),
        }
    }

    /// Sends requests until the client is asked to stop or the server is gone.
    pub fn run(mut self) -> Ledger {
        while !self.load.stop.load(Ordering::Relaxed) {
            if self.connection.is_none() {
                self.reconnect();
                continue;
            }
            let next = if self.rng.percent(15) { self.read() } else { self.write() };
            if let Next::Stop = next {
                break;
            }
        }
        self.ledger
    }

    /// Connects to the next server.
    fn reconnect(&mut self) {
        self.door = (self.door + 1) % self.doors.len();
        self.connection = Connection::try_open(&self.doors[self.door], PATIENCE_WITH_ONE_PEER).ok();
        if self.connection.is_none() {
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn row(&mut self) -> Row {
        let table = TABLES[self.rng.below(2) as usize];
        let key = if self.rng.percent(25) {
            format!("hot-{}", self.rng.below(HOT_ROWS))
        } else {
            format!("c{}-{}", self.name, self.rng.below(OWN_ROWS))
        };
        (table, key)
    }

    fn read(&mut self) -> Next {
        let row = self.row();
        let latest_time = self.load.latest_time.load(Ordering::SeqCst);
        let asked = self.connection.as_mut().and_then(|c| try_ask(c, "GET", &path(&row), &[], ""));
        let Some(reply) = asked.filter(|reply| reply.whole) else {
            return self.gone();
        };
        if self.load.of_a_cell && matches!(reply.status, 503 | 504) {
            return self.turned_away();
        }
        if reply.status == 503 && reply.text().contains("shutting-down") && self.may_remove() {
            return Next::Stop;
        }
        assert_matches!(reply.status, 200 | 404, "{reply:?}");
        let (at, time) = (reply.number("read-txclock"), reply.number("value-txclock"));
        assert!(
            latest_time <= at || self.load.several_cohorts,
            "at {latest_time} something was over before this read began: {reply:?}"
        );
        if let Some(mine) = self.own.get(&row) {
            assert!(*mine <= time, "{row:?} was written at {mine}, and later read: {reply:?}");
        }
        self.ledger.seen.push(Seen { row, at, time });
        Next::Go
    }

    fn write(&mut self) -> Next {
        let number = self.load.next.fetch_add(1, Ordering::Relaxed);
        let mut attempt = self.draw(number);
        let latest_time = self.load.latest_time.load(Ordering::SeqCst);
        let reply = self.connection.as_mut().and_then(|connection| send(connection, &attempt));
        let reply = reply.filter(|reply| reply.whole);
        let next = match reply {
            None => self.gone(),
            Some(reply) => {
                attempt.fate = self.fate(&reply);
                if let WriteCertainty::Committed(time) = attempt.fate {
                    assert!(
                        latest_time < time || self.load.several_cohorts,
                        "at {latest_time} something was over before this began: {reply:?}"
                    );
                    self.load.latest_time.fetch_max(time, Ordering::SeqCst);
                    self.load.acknowledged.fetch_add(1, Ordering::Relaxed);
                    for change in &attempt.changes {
                        if !change.row.1.starts_with("hot") {
                            self.own.insert(change.row.clone(), time);
                        }
                    }
                }
                if self.load.of_a_cell && matches!(reply.status, 503 | 504) {
                    self.turned_away()
                } else if reply.text().contains("shutting-down") {
                    Next::Stop
                } else {
                    Next::Go
                }
            }
        };
        self.ledger.attempts.insert(number, attempt);
        next
    }

    fn draw(&mut self, number: u64) -> Attempt {
        let method = match self.rng.below(100) {
            0..45 => "PUT",
            45..57 => "POST",
            57..67 => "DELETE",
            _ => "BATCH",
        };
        let mut changes: Vec<Change> = Vec::new();
        let wanted = if method == "BATCH" { 2 + self.rng.below(5) } else { 1 };
        while (changes.len() as u64) < wanted {
            let row = self.row();
            if changes.iter().any(|change| change.row == row) {
                continue;
            }
            // Every batch writes at least one value, so that the check can tell whether it
            // committed.
            let deletes = method == "DELETE" || (!changes.is_empty() && self.rng.percent(20));
            let bytes = self.rng.below(self.load.value_bytes_max) as usize;
            let value = (!deletes).then(|| value_of(number, &row, bytes));
            changes.push(Change { row, value });
        }
        let known = changes.iter().filter_map(|change| self.own.get(&change.row)).max().copied();
        let condition = known.filter(|_| method != "POST" && self.rng.percent(20));
        // A single-row deletion leaves no value behind, so its outcome can be determined only from
        // its transaction ID.
        let named = method == "DELETE" || self.rng.percent(50);
        let id = named.then(|| format!("{:x}{number:08x}", self.rng.next() | 1 << 63));
        Attempt { number, id, method, condition, changes, fate: WriteCertainty::Unknown }
    }

    fn fate(&self, reply: &Reply) -> WriteCertainty {
        let problem = |name: &str| reply.text().contains(&format!("urn:skein:problem:{name}\""));
        let full = self.load.disk_may_fill;
        match reply.status {
            200 => WriteCertainty::Committed(reply.number("value-txclock")),
            409 if problem("collision") => WriteCertainty::Dead,
            412 if problem("stale") => WriteCertainty::Dead,
            503 if problem("shutting-down") && self.may_remove() => WriteCertainty::Undecided,
            507 | 503 if (problem("disk-full") || problem("disk-failed")) && full => {
                self.load.full.fetch_add(1, Ordering::Relaxed);
                WriteCertainty::Undecided
            }
            504 if problem("outcome-unknown") && self.load.of_a_cell => WriteCertainty::Unknown,
            503 | 504 if self.load.of_a_cell => WriteCertainty::Undecided,
            // The log ran out of space between two segments. The outcome is reported as unknown, so
            // the write may or may not exist.
            504 if problem("outcome-unknown") && (full || self.may_remove()) => WriteCertainty::Unknown,
            _ => panic!("{reply:?}"),
        }
    }

    fn may_remove(&self) -> bool {
        self.load.may_remove.load(Ordering::SeqCst)
    }

    /// Handles a rejection from a server that has no quorum or is about to stop. Another server may
    /// be able to respond.
    fn turned_away(&mut self) -> Next {
        self.connection = None;
        Next::Go
    }

    /// Handles a broken connection.
    fn gone(&mut self) -> Next {
        if self.load.of_a_cell {
            return self.turned_away();
        }
        assert!(self.may_remove(), "the server exited unexpectedly");
        Next::Stop
    }
}

/// The path of a row.
pub fn path((table, key): &Row) -> String {
    format!("/table/{table}?key={key}")
}

/// Sends or resends an attempt.
pub fn send(connection: &mut Connection, attempt: &Attempt) -> Option<Reply> {
    let condition = attempt.condition.map(|time| time.to_string());
    let mut headers = Vec::new();
    headers.extend(attempt.id.as_deref().map(|id| ("Transaction-ID", id)));
    headers.extend(condition.as_deref().map(|time| ("Condition-TxClock", time)));
    if attempt.method != "BATCH" {
        let Change { row, value } = &attempt.changes[0];
        let body = value.as_deref().unwrap_or_default();
        return try_ask(connection, attempt.method, &path(row), &headers, body);
    }
    let ops: Vec<String> = attempt
        .changes
        .iter()
        .map(|Change { row: (table, key), value }| match value {
            Some(value) => format!(r#"{{"table":"{table}","key":"{key}","op":"update","value":{value}}}"#),
            None => format!(r#"{{"table":"{table}","key":"{key}","op":"delete"}}"#),
        })
        .collect();
    try_ask(connection, "POST", "/batch-write", &headers, &format!("[{}]", ops.join(",")))
}
