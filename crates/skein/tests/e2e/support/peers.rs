//! The test cluster: the peers of a cell, each a process with its own directory.

use crate::support::start::Starting;
use crate::support::wire::{Reply, ask};
use crate::support::{Server, run, said, within};
use serde_json::{Value, json};
use std::assert_matches;
use std::path::PathBuf;
use std::process::Command;

/// The cell ID in the published user guide.
pub const CELL: &str = "0x3B69376FF6CE2141";
/// The host IDs in the published user guide.
pub const FIRST: &str = "0xF47F4AA7602F3857";
pub const SECOND: &str = "0x4A348994B2B21DA3";
pub const THIRD: &str = "0x4FC3013EE2AE1737";
pub const HOSTS: [&str; 3] = [FIRST, SECOND, THIRD];

/// A running peer.
pub struct Peer {
    pub host: &'static str,
    pub server: Server,
}

/// The data directories of a cell.
pub struct Ground {
    root: tempfile::TempDir,
}

impl Ground {
    pub fn new() -> Ground {
        Ground { root: tempfile::tempdir().unwrap() }
    }

    /// A host's data directory.
    pub fn dir(&self, host: &str) -> PathBuf {
        self.root.path().join(host)
    }

    /// The path for an auxiliary test file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Starts the [`HOSTS`] without an atlas, passing the additional flags to the first host.
    pub fn start_three(&self, more: &[&str]) -> [Peer; 3] {
        let peers = start_all(&HOSTS, |host, hail| {
            self.start_with(host, hail, if hail.is_none() { more } else { &[] })
        });
        peers.try_into().unwrap_or_else(|_| unreachable!("there are three hosts"))
    }

    /// Like [`Ground::start_three`], but replicates one cohort and the catalog on all three peers.
    pub fn cell_of_three(&self, more: &[&str]) -> [Peer; 3] {
        let peers = self.start_three(more);
        replicate(&peers, 1);
        within(|| {
            let status = peers[0].status();
            let voters = status["catalog"]["members"].as_array()?.iter().filter(|it| it["votes"] == true);
            (voters.count() == peers.len()).then_some(())
        });
        peers
    }

    /// Starts a peer, using `hail` as its seed peer. Initialises the data directory if necessary.
    pub fn start(&self, host: &'static str, hail: Option<&Peer>) -> Peer {
        self.start_with(host, hail, &[])
    }

    /// Like [`Ground::start`], with additional flags.
    pub fn start_with(&self, host: &'static str, hail: Option<&Peer>, more: &[&str]) -> Peer {
        let flags = flags(host, hail, more);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Peer { host, server: Server::start(&flags, &self.dir(host)) }
    }

    /// Like [`Ground::start_with`], but runs the binary through a custom command.
    pub fn start_as(&self, binary: Command, host: &'static str, hail: Option<&Peer>, more: &[&str]) -> Peer {
        let flags = flags(host, hail, more);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let started = Starting::spawn_as(binary, &flags, &self.dir(host)).ready();
        let refused = |refused| panic!("the server did not become ready: {refused:?}");
        Peer { host, server: started.unwrap_or_else(refused) }
    }
}

/// Starts each host by calling `start` with the seed peer. Returns once the seed peer has
/// discovered all the others.
pub fn start_all(hosts: &[&'static str], start: impl Fn(&'static str, Option<&Peer>) -> Peer) -> Vec<Peer> {
    let mut peers = Vec::new();
    for host in hosts {
        peers.push(start(host, peers.first()));
    }
    within(|| (peers[0].status()["peers"].as_array()?.len() == hosts.len()).then_some(()));
    peers
}

/// Replicates `cohorts` cohorts on all peers, and waits until every peer has the settled atlas.
pub fn replicate(peers: &[Peer], cohorts: usize) {
    let hosts: Vec<&str> = peers.iter().map(|peer| peer.host).collect();
    let atlas = vec![&hosts[..]; cohorts];
    peers[0].put_atlas(&atlas);
    wait_for_atlas(&peers.iter().collect::<Vec<_>>(), &settled(&atlas));
}

fn flags(host: &str, hail: Option<&Peer>, more: &[&str]) -> Vec<String> {
    let hail = hail.map(|peer| ["--hail".to_owned(), format!("{}={}", peer.host, peer.server.peer)]);
    let first = ["--init", "--host", host, "--cell", CELL].map(str::to_owned);
    first
        .into_iter()
        .chain(hail.into_iter().flatten())
        .chain(more.iter().map(|flag| (*flag).to_owned()))
        .collect()
}

impl Peer {
    /// Sends a request to the data port.
    pub fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        ask(&self.server.http, method, target, headers, body.as_bytes())
    }

    pub fn get(&self, target: &str) -> Reply {
        self.ask("GET", target, &[], "")
    }

    /// Writes a row. Retries on 503 and 504, as a client does.
    pub fn put(&self, target: &str, body: &str) -> Reply {
        within(|| {
            let reply = self.ask("PUT", target, &[], body);
            assert_matches!(reply.status, 200 | 503 | 504, "{reply:?}");
            (reply.status == 200).then_some(reply)
        })
    }

    pub fn atlas(&self) -> Value {
        self.get("/atlas").json()
    }

    /// Sets the atlas, with one cohort for each list of hosts.
    pub fn put_atlas(&self, cohorts: &[&[&str]]) {
        let body = json!(cohorts.iter().map(|hosts| json!({ "hosts": hosts })).collect::<Vec<_>>());
        let reply = within(|| {
            let reply = self.ask("PUT", "/atlas", &[("content-type", "application/json")], &body.to_string());
            // A peer that has just started may not have joined yet.
            (!reply.text().contains("atlas-unsupported")).then_some(reply)
        });
        assert_eq!((reply.status, reply.said("content-length")), (200, "0"), "{reply:?}");
    }

    pub fn status(&self) -> Value {
        self.server.status()
    }

    /// Writes `rows` 100-byte rows to table 0x2, using maximum-size batches.
    pub fn load(&self, rows: usize) {
        let value = "x".repeat(98);
        let keys: Vec<usize> = (0..rows).collect();
        for batch in keys.chunks(10_000) {
            let op = |row: &usize| json!({"table": "0x2", "key": format!("{row:08}"), "op": "update", "value": value});
            let ops = json!(batch.iter().map(op).collect::<Vec<_>>()).to_string();
            within(|| {
                let reply = self.ask("POST", "/batch-write", &[], &ops);
                assert_matches!(reply.status, 200 | 503 | 504, "{reply:?}");
                (reply.status == 200).then_some(())
            });
        }
    }

    /// Runs a command against the admin port, checks that it succeeds, and returns its output.
    pub fn command(&self, words: &[&str]) -> String {
        let url = self.server.admin_url();
        let output = run(&[words, &["--url", &url]].concat());
        assert_eq!(output.status.code(), Some(0), "{words:?}: {}", said(&output));
        said(&output)
    }
}

/// The expected atlas once these cohorts have settled. The server lists hosts in ascending order.
pub fn settled(cohorts: &[&[&str]]) -> Value {
    json!(
        cohorts
            .iter()
            .map(|hosts| {
                let mut hosts = hosts.to_vec();
                hosts.sort_unstable();
                json!({ "state": "settled", "hosts": hosts })
            })
            .collect::<Vec<_>>()
    )
}

/// Waits until every peer has this atlas. Copying is throttled in favour of client writes, so a
/// resharding can take minutes on a busy machine. Each new atlas version restarts the timeout.
pub fn wait_for_atlas(peers: &[&Peer], atlas: &Value) {
    const VERSIONS_MAX: usize = 1000;
    for peer in peers {
        let mut reply = peer.get("/atlas");
        for _ in 0..VERSIONS_MAX {
            if reply.json() == *atlas {
                break;
            }
            reply = within(|| {
                Some(peer.get("/atlas"))
                    .filter(|next| next.header("etag") != reply.header("etag") || next.body != reply.body)
            });
        }
        assert_eq!(reply.json(), *atlas);
    }
}
