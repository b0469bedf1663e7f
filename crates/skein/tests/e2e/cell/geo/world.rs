//! A test fixture for the replication group `shop`, with one process per cell. Only the first cell
//! writes orders, but all cells write carts. Links go through relays, so that tests can cut them.
#![allow(dead_code, reason = "each test uses its own part")]

use crate::support::start::{Starting, own_loopback};
use crate::support::{Server, get, http, next_release, run, said};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub const SCHEMA: &str = "table orders { id: 1; }; table carts { id: 2; }; table notes { id: 8; };";

/// Waits for a condition, for a minute at most.
pub fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !holds() {
        assert!(Instant::now() < deadline, "not within a minute: {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Asserts that a command exited with `code`, and returns its output.
pub fn ended(code: i32, output: &Output) -> String {
    assert_eq!(output.status.code(), Some(code), "{}", said(output));
    said(output)
}

#[derive(Default)]
struct Network {
    cut: BTreeSet<String>,
    /// The open relay connections, each with its requesting cell, its responding cell and a socket.
    open: Vec<(String, String, TcpStream)>,
    is_over: bool,
}

struct Member {
    name: String,
    id: String,
    /// The addresses of the cell's data port and admin port.
    addrs: [String; 2],
    server: Option<Server>,
}

pub struct World {
    members: Vec<Member>,
    flags: Vec<String>,
    /// The relay address for each pair of requesting and responding cells.
    relays: BTreeMap<(String, String), String>,
    network: Arc<Mutex<Network>>,
    root: tempfile::TempDir,
}

impl World {
    /// Starts the cells and creates their tables, without forming a group yet.
    pub fn start(names: &[&str]) -> World {
        World::start_in(tempfile::tempdir().unwrap(), names, &[])
    }

    /// Starts the cells under `root`, each in a data directory named after the cell.
    pub fn start_in(root: tempfile::TempDir, names: &[&str], flags: &[&str]) -> World {
        let mut world = World {
            members: Vec::new(),
            flags: flags.iter().map(|flag| flag.to_string()).collect(),
            relays: BTreeMap::new(),
            network: Arc::default(),
            root,
        };
        for (id, name) in (0xA1..).zip(names) {
            let (id, any) = (format!("{id:#X}"), format!("{}:0", own_loopback()));
            let own = ["--solo", "--init", "--cell", &id, "--http-addr", &any, "--admin-addr", &any];
            let server = Server::start(&[&own, flags].concat(), &world.dir(name));
            let schema = http(&server.admin, "PUT", "/admin/schema", &[], SCHEMA);
            assert_eq!(schema.status, 200, "{schema:?}");
            for from in names.iter().filter(|from| *from != name) {
                let relay = relay(from, name, &server.http, &world.network);
                world.relays.insert((from.to_string(), name.to_string()), relay);
            }
            let addrs = [server.http.clone(), server.admin.clone()];
            world.members.push(Member { name: name.to_string(), id, addrs, server: Some(server) });
        }
        world
    }

    fn position(&self, name: &str) -> usize {
        self.members.iter().position(|member| member.name == name).unwrap()
    }

    fn running(&self) -> impl Iterator<Item = &str> {
        self.members.iter().filter(|member| member.server.is_some()).map(|member| &member.name[..])
    }

    pub fn server(&self, name: &str) -> &Server {
        self.members[self.position(name)].server.as_ref().unwrap()
    }

    /// The path of a cell's data directory or of another test file.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// The group document, using the servers' direct addresses.
    pub fn document(&self) -> Value {
        let member = |it: &Member| {
            (it.name.clone(), json!({"cell": it.id, "at": [format!("http://{}", it.addrs[0])]}))
        };
        json!({
            "cells": self.members.iter().map(member).collect::<serde_json::Map<_, _>>(),
            "tables": [{"table": "orders", "writer": self.members[0].name}, {"table": "carts", "writer": "all"}],
        })
    }

    /// Writes a document to `shop.json`, and returns the path.
    pub fn file(&self, document: &Value) -> String {
        std::fs::write(self.dir("shop.json"), document.to_string()).unwrap();
        self.dir("shop.json").display().to_string()
    }

    /// Applies a document in each running cell, with the addresses of that cell's relays. Returns
    /// the output of the first command that fails, or of the last one.
    pub fn apply(&self, document: &Value) -> Output {
        let mut last = None;
        for name in self.running() {
            let mut text = document.to_string();
            for ((_, to), relay) in self.relays.iter().filter(|((from, _), _)| from == name) {
                let direct = &self.members[self.position(to)].addrs[0];
                text = text.replace(&format!("//{direct}\""), &format!("//{relay}\""));
            }
            let output = self.group(name, &["apply", &self.file(&serde_json::from_str(&text).unwrap())]);
            if !last.insert(output).status.success() {
                break;
            }
        }
        last.unwrap()
    }

    /// Applies the document in all cells, and waits for the initial copies.
    pub fn join(&self) {
        ended(0, &self.apply(&self.document()));
        self.wait_until_linked();
    }

    pub fn wait_until_linked(&self) {
        for name in self.running() {
            eventually(&format!("the links into {name} run"), || {
                let status = self.status(name);
                let all = |list: &str, holds: fn(&Value) -> bool| {
                    status[list].as_array().is_some_and(|list| list.iter().all(holds))
                };
                all("links", |link| link["consistent"] == true && link["waits"].is_null())
                    && all("ranges", |range| range["filling"] == false)
            });
        }
    }

    /// Runs `skein group` against a cell's admin port.
    pub fn group(&self, name: &str, words: &[&str]) -> Output {
        run(&[&["group"], words, &["--url", &self.server(name).admin_url()]].concat())
    }

    pub fn status(&self, name: &str) -> Value {
        serde_json::from_str(&get(&self.server(name).admin, "/admin/groups/shop/status").body).unwrap()
    }

    /// Cuts all replication links to and from the cell. Clients can still reach it.
    pub fn cut(&self, name: &str) {
        let mut network = self.network.lock().unwrap();
        network.cut.insert(name.to_owned());
        for (.., socket) in network.open.extract_if(.., |(from, to, _)| from == name || to == name) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    pub fn mend(&self, name: &str) {
        self.network.lock().unwrap().cut.remove(name);
    }

    pub fn kill(&mut self, name: &str) {
        let position = self.position(name);
        self.members[position].server.take().unwrap().kill();
    }

    /// Restarts a cell at the same addresses, killing it first if it is running.
    pub fn restart(&mut self, name: &str) {
        self.restart_with(name, &[]);
    }

    /// Like [`World::restart`], but with extra flags. The directory may now hold a different cell.
    pub fn restart_with(&mut self, name: &str, more: &[&str]) {
        self.restart_using(name, more, Server::start);
    }

    /// Like [`World::restart`], but the cell runs the fictitious next release.
    pub fn upgrade(&mut self, name: &str) {
        self.restart_using(name, &[], |flags, dir| {
            Starting::spawn_as(next_release(), flags, dir).ready().unwrap()
        });
    }

    fn restart_using(&mut self, name: &str, more: &[&str], start: fn(&[&str], &Path) -> Server) {
        let (position, dir) = (self.position(name), self.dir(name));
        let member = &mut self.members[position];
        member.server = None;
        let mut flags = vec!["--solo", "--http-addr", &member.addrs[0], "--admin-addr", &member.addrs[1]];
        flags.extend(self.flags.iter().map(String::as_str).chain(more.iter().copied()));
        let server = start(&flags, &dir);
        member.id = server.status()["cell"].as_str().unwrap_or(&member.id).to_owned();
        member.server = Some(server);
    }

    /// The keys of a table, with their values as JSON. Waits until the cell can serve the table.
    pub fn rows(&self, name: &str, table: &str) -> BTreeMap<String, String> {
        let mut response = None;
        eventually(&format!("{name} serves {table}"), || {
            response.insert(get(&self.server(name).http, &format!("/{table}"))).status == 200
        });
        let rows: Vec<Value> = serde_json::from_str(&response.unwrap().body).unwrap();
        rows.iter().map(|row| (row["key"].as_str().unwrap().to_owned(), row["value"].to_string())).collect()
    }

    /// Waits until the running cells have the same rows.
    pub fn become_equal(&self) {
        eventually("the cells are equal", || {
            let cells = self.running().map(|name| ["orders", "carts"].map(|table| self.rows(name, table)));
            cells.collect::<BTreeSet<_>>().len() == 1
        });
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.network.lock().unwrap().is_over = true;
        // Connect to each relay to wake it up.
        self.relays.values().for_each(|relay| drop(TcpStream::connect(relay)));
    }
}

/// Starts a relay that forwards to the data port of `to`, and returns its address.
fn relay(from: &str, to: &str, target: &str, network: &Arc<Mutex<Network>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let (from, to, target, network) = (from.to_owned(), to.to_owned(), target.to_owned(), network.clone());
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let mut network = network.lock().unwrap();
            if network.is_over {
                return;
            }
            if network.cut.contains(&from) || network.cut.contains(&to) {
                continue;
            }
            let Ok(far) = TcpStream::connect(&target) else { continue };
            // Discard closed connections. A socket that has been shut down no longer has a peer
            // address.
            network.open.retain(|(.., socket)| socket.peer_addr().is_ok());
            for (source, sink) in [(&near, &far), (&far, &near)] {
                let _ = sink.set_nodelay(true);
                network.open.push((from.clone(), to.clone(), source.try_clone().unwrap()));
                let (mut source, mut sink) = (source.try_clone().unwrap(), sink.try_clone().unwrap());
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut source, &mut sink);
                    let _ = sink.shutdown(Shutdown::Both);
                });
            }
        }
    });
    addr
}

/// Starts a stub server and returns its address. The callback receives each request's first line
/// and headers, and returns a status and a body.
pub fn stub(response: impl Fn(&str, &[(&str, &str)]) -> (u16, String) + Send + Sync + 'static) -> String {
    stub_with_headers(move |line, headers| {
        let (status, body) = response(line, headers);
        (status, String::new(), body)
    })
}

/// Like [`stub`], but the response also has header lines, each of which ends with CR LF.
pub fn stub_with_headers(
    response: impl Fn(&str, &[(&str, &str)]) -> (u16, String, String) + Send + Sync + 'static,
) -> String {
    let (listener, response) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(response));
    let addr = listener.local_addr().unwrap().to_string();
    let serve = move |socket: TcpStream| -> Option<()> {
        let mut reader = BufReader::new(&socket);
        loop {
            let head: Vec<String> =
                (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let headers: Vec<_> = head.iter().filter_map(|line| line.split_once(": ")).collect();
            let length =
                headers.iter().find(|it| it.0 == "content-length").map_or(0, |it| it.1.parse().unwrap());
            reader.read_exact(&mut vec![0; length]).ok()?;
            let (status, more, body) = response(head.first()?, &headers);
            write!(&socket, "HTTP/1.1 {status} Stub\r\n{more}content-length: {}\r\n\r\n{body}", body.len())
                .ok()?;
        }
    };
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(socket));
        }
    });
    addr
}
