//! Tests of concurrent requests on one connection. See `docs/http/index.md`.

use crate::support::Server;
use crate::support::shared::Table;
use crate::support::wire::Connection;
use skein_client::{Connector, SharedConnection};
use skein_model::frames;
use std::time::Duration;
use tokio::task::JoinSet;

/// Sends a request and returns the head and body of the response as text.
async fn round_trip(connection: &SharedConnection, request: String) -> (String, String) {
    let message = connection.ask(|out| out.extend_from_slice(request.as_bytes())).await.unwrap();
    let text = String::from_utf8(message.to_vec()).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

#[tokio::test]
async fn each_of_many_requests_at_a_time_gets_its_own_answer() {
    let table = Table::new();
    let connection =
        SharedConnection::open(&Connector::default(), &table.solo.server.http, None).await.unwrap();
    for method in ["PUT", "GET"] {
        let mut asked = JoinSet::new();
        for n in 0..500 {
            let (connection, row) = (connection.clone(), table.row(&format!("k{n}")));
            asked.spawn(async move {
                let value = if method == "PUT" { n.to_string() } else { String::new() };
                let (head, body) =
                    round_trip(&connection, format!("{method} {row} HTTP/1.1\r\n\r\n{value}")).await;
                assert!(head.starts_with("HTTP/1.1 200 OK\r\n"), "{head}");
                assert_eq!(body, if method == "GET" { n.to_string() } else { String::new() });
            });
        }
        asked.join_all().await;
    }
    assert_eq!(table.get("k499").text(), "499");
}

#[tokio::test]
async fn what_cannot_be_answered_there_is_refused_and_the_connection_goes_on() {
    let table = Table::new();
    table.put("a", "1234");
    let connection =
        SharedConnection::open(&Connector::default(), &table.solo.server.http, None).await.unwrap();
    let (row, path) = (table.row("a"), table.path());
    for (request, status, said) in [
        ("nonsense".to_owned(), "400 Bad Request", "cannot be read"),
        (
            format!("PUT {row} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0"),
            "400 Bad Request",
            "Transfer-Encoding",
        ),
        (format!("GET {path} HTTP/1.1\r\n\r\n"), "400 Bad Request", "dedicated connection"),
        (format!("GET {path}?watch HTTP/1.1\r\n\r\n"), "400 Bad Request", "dedicated connection"),
        (format!("PUT {row} HTTP/1.1\r\n\r\n{{"), "400 Bad Request", "not JSON"),
        (format!("GET {path}?limit=5 HTTP/1.1\r\nAccept: application/x-ndjson\r\n\r\n"), "200 OK", "1234"),
        (format!("HEAD {row} HTTP/1.1\r\n\r\n"), "200 OK", ""),
        (format!("GET {row} HTTP/1.1\r\n\r\n"), "200 OK", "1234"),
    ] {
        let (head, body) = round_trip(&connection, request.clone()).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{request}: {head}");
        assert!(body.contains(said) && (!said.is_empty() || body.is_empty()), "{request}: {body}");
        assert!(!request.starts_with("HEAD") || head.contains("content-length: 4"), "{head}");
    }
}

#[tokio::test]
async fn a_message_past_the_limit_ends_the_connection_and_nothing_is_written() {
    let table = Table::new();
    let connection =
        SharedConnection::open(&Connector::default(), &table.solo.server.http, None).await.unwrap();
    let value = "1".repeat(frames::REQUEST_BYTES_MAX);
    let request = format!("PUT {} HTTP/1.1\r\n\r\n{value}", table.row("a"));
    assert!(connection.ask(|out| out.extend_from_slice(request.as_bytes())).await.unwrap_err().sent);
    assert!(!connection.is_open());
    assert_eq!(table.get("a").status, 404);
}

#[test]
fn any_request_with_a_whole_answer_may_ask_for_it_and_has_that_answer_in_the_first_frame() {
    let table = Table::new();
    table.put("a", "1");
    let solo = &table.solo;
    let wish = [("connection", "upgrade"), ("upgrade", frames::PROTOCOL)];
    // The connection is not upgraded if the response is an error or a stream of rows, or if the
    // request is sent to the admin port.
    assert_eq!(solo.ask("GET", "/nothing", &wish, "").status, 404);
    assert_eq!(solo.ask("GET", &table.path(), &wish, "").status, 200);
    assert_eq!(solo.admin("GET", "/health/live", &wish, "").status, 200);
    let mut connection = Connection::open(&solo.server.http);
    connection.share(&[]);
    assert_eq!(connection.ask_in_frame("GET", "/health/live", &[], b"").status, 200);
}

#[tokio::test]
async fn a_server_that_stops_says_so_and_answers_what_it_has() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::solo(dir.path());
    let connection = SharedConnection::open(&Connector::default(), &server.http, None).await.unwrap();
    round_trip(&connection, "PUT /table/0x1?key=a HTTP/1.1\r\n\r\n1".to_owned()).await;
    let asked = connection.clone();
    let under_way =
        tokio::spawn(
            async move { round_trip(&asked, "PUT /table/0x1?key=a HTTP/1.1\r\n\r\n2".to_owned()).await },
        );
    tokio::task::yield_now().await;
    tokio::task::yield_now().await;
    server.terminate();
    assert!(under_way.await.unwrap().0.starts_with("HTTP/1.1 200 OK"));
    while connection.is_open() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let refused = connection.ask(|out| out.extend_from_slice(b"GET /health/live HTTP/1.1\r\n\r\n")).await;
    assert!(!refused.unwrap_err().sent, "it knows that the peer has not got it");
    drop(connection);
    assert!(server.wait().success());
}
