//! Tests that neither unauthenticated clients nor a single user can starve others of memory or
//! connections.
//!
//! The servers run with the minimum memory budget, which leaves 64 MiB for requests.

use crate::hostile::crowds::allow_open_files;
use crate::support::locked::{Locked, bearer};
use crate::support::wire::{Connection, ask, head};
use crate::support::{run, said, within};
use skein_client::Connector;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// The maximum number of connections on the admin port.
const ADMIN_CONNECTIONS: usize = 256;

/// Opens connections and sends the same bytes on each.
fn flood(addr: &str, count: usize, bytes: &[u8]) -> Vec<Connection> {
    let open = |_| {
        let mut connection = Connection::open(addr);
        // The server may already have closed the connection.
        let _ = connection.send(bytes);
        connection
    };
    (0..count).map(open).collect()
}

/// Checks that a user can write a value of `size` bytes, read it back, and run a scan.
#[track_caller]
fn assert_served(cell: &Locked, token: &str, size: usize) {
    let value = format!("\"{}\"", "x".repeat(size));
    let put = cell.data(token, "PUT", "/airports/a", &value);
    assert_eq!(put.status, 200, "{put:?}");
    // Retry, because the previous request may hold its memory briefly after its response is sent.
    within(|| (cell.data(token, "GET", "/airports/a", "").body == value.as_bytes()).then_some(()));
    within(|| (cell.data(token, "GET", "/airports?prefix=b&limit=1", "").status == 200).then_some(()));
}

#[test]
fn unauthenticated_clients_take_no_memory_from_users_and_do_not_block_tls() {
    allow_open_files(8192);
    let tls = tempfile::tempdir().unwrap();
    let path = |name: &str| tls.path().join(name).to_str().unwrap().to_owned();
    let dir = path("");
    for command in [&["cert", "ca", &dir][..], &["cert", "peer", "1", "--ca", &dir, "--name", "127.0.0.1"]] {
        let made = run(command);
        assert!(made.status.success(), "{}", said(&made));
    }
    let (cert, key) = (path("peer-0000000000000001.pem"), path("peer-0000000000000001.key"));
    let cell = Locked::with(&["--http-tls-cert", &cert, "--http-tls-key", &key]);
    let user = cell.user("web", "read airports; write airports");
    let connector = Connector::new(true, Some(&tls.path().join("ca.pem"))).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let compressed = head("POST", "/health/live", &[("Content-Encoding", "zstd")], b"never sent");
    let long_head = format!("GET / HTTP/1.1\r\nX: {}", "x".repeat(9000));
    let handshake = [0x16];
    for (count, bytes) in [(10, &compressed[..]), (600, long_head.as_bytes()), (1100, &handshake)] {
        let connect = || runtime.block_on(connector.connect(&cell.server.http)).unwrap();
        let earlier = connect();
        // Send other requests before the flood, because the server may complete the TLS handshake
        // later than the client.
        assert_served(&cell, &user, 1);
        let _attack = flood(&cell.server.http, count, bytes);
        for mut stream in [connect(), earlier] {
            let mut status = [0; 12];
            runtime.block_on(async {
                stream.write_all(&head("GET", "/health/live", &[], b"")).await.unwrap();
                stream.flush().await.unwrap();
                stream.read_exact(&mut status).await.unwrap();
            });
            assert_eq!(&status, b"HTTP/1.1 200");
        }
        let reserved = cell.metric("skein_request_memory_bytes ");
        assert!(reserved < f64::from(4 << 20), "{count} connections hold {reserved} bytes");
        assert_served(&cell, &user, 300_000);
    }
    within(|| (cell.metric("skein_http_connections{port=\"data\"}") == 0.0).then_some(()));
    assert!(0.0 < cell.metric("skein_http_connections_evicted_total "));
}

#[test]
fn watches_and_uploads_of_one_user_leave_memory_to_others() {
    let cell = Locked::new();
    let other = cell.user("other", "read airports; write airports");
    let hog = bearer(&cell.user("hog", "read orders; write orders"));
    // Opens connections until the server rejects a request.
    let exhaust = |request: &str, accepted: &[u8]| {
        let open = |_| {
            let mut connection = Connection::open(&cell.server.http);
            connection.send(request.as_bytes()).unwrap();
            connection.wait_for_bytes().starts_with(accepted).then_some(connection)
        };
        let held: Vec<Connection> = (0..200).map_while(open).collect();
        assert!(held.len() < 200);
        held
    };
    let headers = format!("HTTP/1.1\r\nHost: localhost\r\nAuthorization: {hog}\r\n");
    let watches = exhaust(&format!("GET /orders?watch {headers}\r\n"), b"HTTP/1.1 200");
    assert!(96 <= watches.len(), "one user gets most of the 32 MiB for responses: {}", watches.len());
    let upload = "Content-Type: a/b\r\nContent-Length: 99999999\r\nExpect: 100-continue\r\n";
    let uploads = exhaust(&format!("PUT /orders/a {headers}{upload}\r\n"), b"HTTP/1.1 100");
    assert!(!uploads.is_empty());
    assert_served(&cell, &other, 2_000_000);
    assert_served(&cell, &cell.root, 5_000_000);
}

#[test]
fn one_user_cannot_hold_the_admin_port() {
    allow_open_files(8192);
    let cell = Locked::new();
    let token = bearer(&cell.user("small", "get orders"));
    let authenticated = [("Authorization", &*token)];
    let connect = |headers| {
        let mut connection = Connection::open(&cell.server.admin);
        assert_eq!(connection.ask("GET", "/health/live", headers, b"").status, 200);
        connection
    };
    let root = [("Authorization", &*bearer(&cell.root))];
    let mut administrator = connect(&root);
    let mut held: Vec<Connection> = (0..ADMIN_CONNECTIONS).map(|_| connect(&authenticated)).collect();
    let assert_open = || {
        assert_eq!(ask(&cell.server.admin, "GET", "/health/live", &[], b"").status, 200);
        assert_eq!(cell.admin(&cell.root, "GET", "/admin/status", "").status, 200);
    };
    assert_open();
    // A flood evicts neither the administrator nor the connections within the user's quota.
    let _attack = flood(&cell.server.admin, ADMIN_CONNECTIONS, b"");
    assert_open();
    assert_eq!(held[0].ask("GET", "/health/live", &authenticated, b"").status, 200);
    assert_eq!(administrator.ask("DELETE", "/admin/access/tokens?user=small", &root, b"").status, 200);
    assert_open();
}

#[test]
fn unread_scans_of_large_rows_count_against_their_user() {
    let cell = Locked::new();
    let token = cell.user("hog", "read orders; write orders");
    let value = format!("\"{}\"", "x".repeat(14_000_000));
    for key in ["a", "b", "c"] {
        within(|| (cell.data(&token, "PUT", &format!("/orders/{key}"), &value).status == 200).then_some(()));
    }
    // The page has two rows, which together exceed the user's share of the memory budget.
    within(|| (cell.data(&token, "GET", "/orders?limit=2", "").status == 200).then_some(()));
    let request =
        format!("GET /orders HTTP/1.1\r\nHost: localhost\r\nAuthorization: {}\r\n\r\n", bearer(&token));
    let mut scans = flood(&cell.server.http, 12, request.as_bytes());
    let admitted =
        scans.iter_mut().map(|it| it.wait_for_bytes().starts_with(b"HTTP/1.1 200")).filter(|it| *it);
    assert!((1..=3).contains(&admitted.count()));
    // These scans still hold the memory that a watch would need for the same rows.
    let watch = cell.data(&token, "GET", "/orders?watch&since=0&clip=1", "");
    assert!(watch.text().contains(r#""cut":"behind""#), "{watch:?}");
}

#[test]
fn a_batch_has_a_limit_on_all_its_etags() {
    let cell = Locked::new();
    let tags = vec!["1"; 100].join(",");
    let delete = |key| format!(r#"{{"table":"orders","key":"{key}","op":"delete","ifMatch":"{tags}"}}"#);
    for (ops, status) in [(400, 412), (401, 413)] {
        let batch = format!("[{}]", (0..ops).map(delete).collect::<Vec<_>>().join(","));
        assert_eq!(cell.data(&cell.root, "POST", "/batch-write", &batch).status, status);
    }
}

#[test]
fn keys_and_small_values_do_not_keep_their_large_neighbours_in_memory() {
    const ROWS: usize = 40;
    let dir = tempfile::tempdir().unwrap();
    let server = crate::support::Server::solo(dir.path());
    let request = |server: &crate::support::Server, method, target: &str, body: &[u8]| {
        let headers = [("Content-Type", if method == "PUT" { "a/b" } else { "application/json" })];
        let ask = || crate::support::wire::ask(&server.http, method, target, &headers, body);
        within(|| Some(ask()).filter(|reply| reply.status == 200))
    };
    let large = vec![0; 6 << 20];
    for row in 0..ROWS {
        request(&server, "PUT", &format!("/table/1?key={row:02}a"), b"1");
        request(&server, "PUT", &format!("/table/1?key={row:02}b"), &large);
    }
    server.stop();

    let server = crate::support::Server::start(&["--solo"], dir.path());
    // Run a count to establish the baseline memory peak: it reads every block without retaining
    // any.
    request(&server, "GET", "/table/1?count", b"");
    let before = server.peak_bytes();
    assert_eq!(request(&server, "GET", "/table/1?keys", b"").json().as_array().unwrap().len(), 2 * ROWS);
    let small = (0..ROWS).map(|row| serde_json::json!({"table": "0x1", "key": format!("{row:02}a")}));
    request(&server, "POST", "/batch-read", serde_json::Value::from_iter(small).to_string().as_bytes());
    let grown = server.peak_bytes().saturating_sub(before);
    assert!(grown < 100 << 20, "the peak has grown by {} MiB for 240 MiB of values", grown >> 20);
}
