//! Tests of TLS on ports that also accept plain HTTP.

use crate::support::shared::problem;
use crate::support::wire::ask;
use crate::support::{Server, run, said, within};
use skein_client::Connector;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// A server with a certificate for 127.0.0.1 from a CA of its own.
struct Secure {
    server: Server,
    tls: PathBuf,
    _scratch: tempfile::TempDir,
}

impl Secure {
    fn start(flags: &[&str]) -> Secure {
        let scratch = tempfile::tempdir().unwrap();
        let tls = scratch.path().join("tls");
        let made = run(&["cert", "ca", tls.to_str().unwrap()]);
        assert!(made.status.success(), "{}", said(&made));
        certify(&tls, "127.0.0.1");
        let (cert, key) = (tls.join("https.pem"), tls.join("https.key"));
        let own = ["--http-tls-cert", cert.to_str().unwrap(), "--http-tls-key", key.to_str().unwrap()];
        let flags = [&["--solo", "--init"][..], &own, flags].concat();
        Secure { server: Server::start(&flags, &scratch.path().join("db")), tls, _scratch: scratch }
    }

    async fn get(&self, path: &str) -> std::io::Result<String> {
        get(&self.tls, &self.server.http, path).await
    }
}

/// Replaces the client-facing certificate.
fn certify(tls: &Path, name: &str) {
    let text = tls.to_str().unwrap();
    let out = tls.join("new");
    let made = run(&["cert", "peer", "0x1", "--ca", text, "--out", out.to_str().unwrap(), "--name", name]);
    assert!(made.status.success(), "{}", said(&made));
    for (from, to) in [("pem", "https.pem"), ("key", "https.key")] {
        std::fs::rename(out.join(format!("peer-0000000000000001.{from}")), tls.join(to)).unwrap();
    }
}

async fn get(tls: &Path, addr: &str, path: &str) -> std::io::Result<String> {
    let mut stream = Connector::new(true, Some(&tls.join("ca.pem")))?.connect(addr).await?;
    stream
        .write_all(format!("GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").as_bytes())
        .await?;
    stream.flush().await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[tokio::test]
async fn both_ports_take_tls_and_plain_http() {
    let secure = Secure::start(&[]);
    for addr in [&secure.server.http, &secure.server.admin] {
        let response = get(&secure.tls, addr, "/health/live").await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        assert_eq!(ask(addr, "GET", "/health/live", &[], b"").status, 200);
    }
    // A value that spans many TLS records.
    let large = "x".repeat(1 << 20);
    let put = ask(&secure.server.http, "PUT", "/table/1?key=a", &[], format!("\"{large}\"").as_bytes());
    assert_eq!(put.status, 200);
    assert!(secure.get("/table/1?key=a").await.unwrap().ends_with(&format!("\"{large}\"")));
    let without_ca = run(&["status", "--url", &format!("https://{}", secure.server.admin)]);
    assert!(said(&without_ca).contains("SKEIN_CA"), "{}", said(&without_ca));
}

#[tokio::test]
async fn nonsense_after_the_first_byte_of_tls_closes_that_connection_only() {
    let secure = Secure::start(&[]);
    for bytes in
        [&b"\x16nonsense, and more of it"[..], b"\x16\x03\x01\xFF\xFF", b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n"]
    {
        let mut stream = TcpStream::connect(&secure.server.http).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        stream.write_all(bytes).unwrap();
        let mut rest = Vec::new();
        // The server may have closed the connection without reading everything.
        let _ = stream.read_to_end(&mut rest);
        assert!(!rest.starts_with(b"HTTP/1.1 2"), "{rest:?}");
    }
    assert!(secure.get("/health/live").await.unwrap().starts_with("HTTP/1.1 200 "));
}

#[tokio::test]
async fn a_changed_certificate_is_used_at_once_and_a_wrong_one_never() {
    let secure = Secure::start(&["--advertise-http-addr", "127.0.0.1:7070"]);
    let hang_up = || secure.server.signal(rustix::process::Signal::HUP);
    let said = |text: &str| within(|| secure.server.complaints().contains(text).then_some(()));
    std::fs::write(secure.tls.join("https.pem"), "-----BEGIN CERTIFICATE-----\nhalf").unwrap();
    hang_up();
    said("cannot be used");
    assert!(secure.get("/health/live").await.is_ok());
    certify(&secure.tls, "db2.example");
    hang_up();
    said("is not valid for 127.0.0.1");
    assert!(secure.get("/health/live").await.is_ok());
    certify(&secure.tls, "127.0.0.1");
    hang_up();
    said("reloaded the certificate");
    assert!(secure.get("/health/live").await.is_ok());
}

#[test]
fn a_server_without_a_certificate_says_what_it_needs() {
    let scratch = tempfile::tempdir().unwrap();
    let server = Server::solo(&scratch.path().join("db"));
    let refused = run(&["status", "--url", &format!("https://{}", server.admin)]);
    assert!(!refused.status.success());
    // Plain HTTP still works.
    problem(&ask(&server.http, "GET", "/table/1?key=a", &[], b""), 404, "row-not-found");
}

#[tokio::test]
async fn a_public_server_makes_a_certificate_for_itself_and_keeps_it() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("db");
    let public = ["--solo", "--init", "--http-addr", "0.0.0.0:0"];
    for _ in 0..2 {
        let server = Server::start(&public, &dir);
        let addr = format!("localhost:{}", server.http.rsplit(':').next().unwrap());
        let mut stream =
            Connector::new(true, Some(&dir.join("https/ca.pem"))).unwrap().connect(&addr).await.unwrap();
        stream.write_all(b"GET /health/live HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(" 200 "), "{response}");
        server.stop();
        // An incomplete certificate is replaced, but a complete certificate is kept.
        std::fs::write(dir.join("https/host.key"), "").unwrap();
    }
    // The certificate is for clients only. Peer certificates must come from a CA that other peers
    // can also use.
    assert!(!dir.join("tls").exists());
}

#[test]
fn the_admin_port_is_discovered_over_tls() {
    let secure = Secure::start(&[]);
    let mut command = crate::support::skein();
    command.args(["console", "--print", "--url", &format!("https://{}", secure.server.http)]);
    let text = said(&command.env("SKEIN_CA", secure.tls.join("ca.pem")).output().unwrap());
    assert!(text.contains(&format!("https://{}/console/", secure.server.admin)), "{text}");
}
