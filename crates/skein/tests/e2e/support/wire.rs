//! A strict HTTP/1.1 client that sends exactly the given bytes, and panics on any protocol
//! violation in a response.

use skein_model::frames;
use std::assert_matches;
use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// A complete response.
#[derive(Clone)]
pub struct Reply {
    /// The HTTP status.
    pub status: u16,
    /// Headers in the order received, with lower-case names.
    pub headers: Vec<(String, String)>,
    /// The body without its framing.
    pub body: Vec<u8>,
    /// Whether the body is complete according to its framing. False if the connection broke.
    pub whole: bool,
}

impl fmt::Debug for Reply {
    /// Shows only the start of a long body.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (status, bytes, whole) =
            (self.status, self.body.len(), if self.whole { "" } else { ", broken off" });
        let start = String::from_utf8_lossy(&self.body[..bytes.min(600)]);
        write!(f, "{status} with {:?} and {bytes} bytes{whole}: {start:?}", self.headers)
    }
}

impl Reply {
    /// Returns a header by its lower-case name. Panics if it occurs twice.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut found = self.headers.iter().filter(|(n, _)| n == name).map(|(_, v)| v.as_str());
        let first = found.next();
        assert_eq!(found.next(), None, "{name} stands twice in {self:?}");
        first
    }

    /// Returns a header that must exist.
    pub fn said(&self, name: &str) -> &str {
        self.header(name).unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }

    /// Returns a header that must exist and be a decimal number.
    pub fn number(&self, name: &str) -> u64 {
        let text = self.said(name);
        let number: u64 = text.parse().unwrap_or_else(|e| panic!("{name}: {text:?}: {e}"));
        assert_eq!(number.to_string(), text, "{name} is not plain decimal");
        number
    }

    /// Returns the body, which must be UTF-8.
    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap_or_else(|e| panic!("{e} in {self:?}"))
    }

    /// Returns the body, which must be JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e} in {self:?}"))
    }
}

/// Names and values of headers to send.
pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// A persistent connection for sequential requests.
pub struct Connection {
    stream: TcpStream,
    /// Bytes received but not yet parsed.
    buffer: Vec<u8>,
    /// Whether a timeout counts as the end of the connection instead of a failure.
    forgiving: bool,
}

impl Connection {
    /// Connects to `addr`.
    pub fn open(addr: &str) -> Connection {
        let stream = TcpStream::connect(addr).unwrap();
        stream.set_read_timeout(Some(super::PATIENCE)).unwrap();
        stream.set_write_timeout(Some(super::PATIENCE)).unwrap();
        stream.set_nodelay(true).unwrap();
        Connection { stream, buffer: Vec::new(), forgiving: false }
    }

    /// Connects with a timeout of `patience`. The same timeout applies to reads, and a read that
    /// times out is treated as a closed connection.
    pub fn try_open(addr: &str, patience: Duration) -> io::Result<Connection> {
        let addr = addr.parse().map_err(io::Error::other)?;
        let stream = TcpStream::connect_timeout(&addr, patience)?;
        stream.set_read_timeout(Some(patience))?;
        stream.set_write_timeout(Some(patience))?;
        stream.set_nodelay(true)?;
        Ok(Connection { stream, buffer: Vec::new(), forgiving: true })
    }

    /// Sends these bytes. An error is often harmless: the server may respond and close before it
    /// has read everything.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Closes the sending side of the connection.
    pub fn finish(&mut self) {
        // The server may have closed the connection already.
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Sends a request and reads the response.
    pub fn ask(&mut self, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Reply {
        let sent = self.send(&head(method, target, headers, body)).and_then(|()| self.send(body));
        self.reply_to(method).unwrap_or_else(|| panic!("no response to {method} {target} ({sent:?})"))
    }

    /// Reads the next response. Returns `None` if the connection closes first.
    pub fn reply_to(&mut self, method: &str) -> Option<Reply> {
        loop {
            let end = self.until(|buffer| find(buffer, b"\r\n\r\n"))?;
            let head: Vec<u8> = self.buffer.drain(..end + 4).collect();
            let mut reply = parse_head(&head[..end]);
            if reply.status == 100 {
                continue;
            }
            self.read_body(&mut reply, method);
            return Some(reply);
        }
    }

    fn read_body(&mut self, reply: &mut Reply, method: &str) {
        if method == "HEAD" || matches!(reply.status, 101 | 204 | 304) {
            return;
        }
        if reply.header("transfer-encoding") == Some("chunked") {
            assert_eq!(reply.header("content-length"), None, "a response with two framings: {reply:?}");
            reply.whole = loop {
                let Some(end) = self.until(|buffer| find(buffer, b"\r\n")) else { break false };
                let line: Vec<u8> = self.buffer.drain(..end + 2).collect();
                let size = usize::from_str_radix(std::str::from_utf8(&line[..end]).unwrap(), 16).unwrap();
                let Some(chunk) = self.take(size + 2) else { break false };
                assert_eq!(&chunk[size..], b"\r\n");
                reply.body.extend_from_slice(&chunk[..size]);
                if size == 0 {
                    break true;
                }
            };
            return;
        }
        let length = reply.header("content-length").map(|l| l.parse().unwrap());
        let length: usize = length.unwrap_or_else(|| panic!("a response without framing: {reply:?}"));
        match self.take(length) {
            Some(body) => reply.body = body,
            None => (reply.body, reply.whole) = (std::mem::take(&mut self.buffer), false),
        }
    }

    fn take(&mut self, length: usize) -> Option<Vec<u8>> {
        self.until(|buffer| (length <= buffer.len()).then_some(()))?;
        Some(self.buffer.drain(..length).collect())
    }

    /// Reads until `seen` returns a value. `None` if the connection ends first.
    fn until<T>(&mut self, seen: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
        let mut piece = [0u8; 64 << 10];
        loop {
            if let Some(found) = seen(&self.buffer) {
                return Some(found);
            }
            match self.stream.read(&mut piece) {
                Ok(0) => return None,
                Ok(n) => self.buffer.extend_from_slice(&piece[..n]),
                Err(e) if e.kind() == io::ErrorKind::ConnectionReset || self.forgiving => return None,
                Err(e) => panic!("{e}, having read {:?}", String::from_utf8_lossy(&self.buffer)),
            }
        }
    }

    /// Upgrades to a shared connection, sending the given headers in a request that needs no
    /// authentication.
    pub fn share(&mut self, headers: &[(&str, &str)]) {
        let headers = [&[("Connection", "upgrade"), ("Upgrade", frames::PROTOCOL)], headers].concat();
        let reply = self.ask("GET", "/health/live", &headers, b"");
        assert_eq!((reply.status, reply.said("upgrade")), (101, frames::PROTOCOL));
        let (number, first) = self.frame();
        assert_eq!((number, first.status), (0, 200));
    }

    /// Sends a request over a shared connection and reads the response.
    pub fn ask_in_frame(&mut self, method: &str, target: &str, headers: Headers<'_>, body: &[u8]) -> Reply {
        self.send(&frame(7, &[&head(method, target, headers, body), body].concat())).unwrap();
        let (number, reply) = self.frame();
        assert_eq!(number, 7);
        reply
    }

    /// Reads the next frame of a shared connection: its number and its response.
    fn frame(&mut self) -> (u32, Reply) {
        let mut word = || u32::from_le_bytes(self.take(4).expect("no frame").try_into().unwrap());
        let (length, number) = (word(), word());
        let message = self.take(length as usize).unwrap();
        let end = find(&message, b"\r\n\r\n").unwrap();
        (number, Reply { body: message[end + 4..].to_vec(), ..parse_head(&message[..end]) })
    }

    /// Waits for the first byte of a response, and returns what has arrived.
    pub fn wait_for_bytes(&mut self) -> &[u8] {
        let began = self.until(|buffer| (!buffer.is_empty()).then_some(()));
        assert!(began.is_some(), "the connection ended before a response began");
        &self.buffer
    }

    /// Waits until `text` has arrived, and returns all that has arrived.
    pub fn wait_for_text(&mut self, text: &str) -> String {
        let found = self.until(|buffer| find(buffer, text.as_bytes()).map(drop));
        let arrived = String::from_utf8_lossy(&self.buffer).into_owned();
        assert!(found.is_some(), "the connection ended without {text:?}: {arrived}");
        arrived
    }

    /// Waits until the server closes the connection or sends a byte. Returns true if it closed.
    pub fn ends(&mut self) -> bool {
        self.until(|buffer| (!buffer.is_empty()).then_some(())).is_none()
    }
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    haystack.windows(needle.len()).position(|window| window == needle)
}

/// Formats the head of a request. `Content-Length` is included if there is a body, and always for
/// PUT and POST.
pub fn head(method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
    let mut head = format!("{method} {target} HTTP/1.1\r\n");
    if !headers.iter().any(|(name, _)| *name == "Host") {
        head.push_str("Host: localhost\r\n");
    }
    for (name, value) in headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    if !body.is_empty() || matches!(method, "PUT" | "POST") {
        head.push_str(&format!("Content-Length: {}\r\n", body.len()));
    }
    head.push_str("\r\n");
    head.into_bytes()
}

/// Formats a frame of a shared connection.
pub fn frame(number: u32, message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_le_bytes()[..], &number.to_le_bytes(), message].concat()
}

fn parse_head(head: &[u8]) -> Reply {
    let text = std::str::from_utf8(head).unwrap_or_else(|e| panic!("{e} in the head of a response"));
    let mut lines = text.split("\r\n");
    let first = lines.next().unwrap();
    let mut words = first.splitn(3, ' ');
    let version = words.next().unwrap();
    assert_matches!(version, "HTTP/1.1" | "HTTP/1.0", "{first:?} is not a status line");
    let status =
        words.next().and_then(|s| s.parse().ok()).unwrap_or_else(|| panic!("no status in {first:?}"));
    let headers = lines
        .map(|line| {
            let (name, value) = line.split_once(':').unwrap_or_else(|| panic!("{line:?} is no header"));
            (name.to_ascii_lowercase(), value.trim().to_owned())
        })
        .collect();
    Reply { status, headers, body: Vec::new(), whole: true }
}

/// Sends one request on a new connection.
pub fn ask(addr: &str, method: &str, target: &str, headers: &[(&str, &str)], body: &[u8]) -> Reply {
    Connection::open(addr).ask(method, target, headers, body)
}

/// Sends `bytes`, half-closes the connection, and returns the response. Returns `None` if the
/// server closes the connection without responding.
pub fn say(addr: &str, bytes: &[u8]) -> Option<Reply> {
    let mut connection = Connection::open(addr);
    // Ignore send errors, because a server that closes the connection early has still sent its
    // response.
    let _ = connection.send(bytes);
    connection.finish();
    connection.reply_to("GET")
}
