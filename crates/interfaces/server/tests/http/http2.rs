//! Tests of the API over HTTP/2 with prior knowledge.

use crate::support::{PATIENCE, Running};
use bytes::Bytes;
use http::request::Builder;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use skein_model::access::{AccessToken, SecretHash};
use skein_server::Access;
use std::net::SocketAddr;

const ROW: &str = "http://localhost/table/1?key=a";

struct Client(SendRequest<Full<Bytes>>);

impl Client {
    async fn connect(addr: SocketAddr) -> Client {
        let socket = tokio::net::TcpStream::connect(addr).await.unwrap();
        let (sender, connection) =
            handshake::<_, _, Full<Bytes>>(TokioExecutor::new(), TokioIo::new(socket)).await.unwrap();
        tokio::spawn(connection);
        Client(sender)
    }

    async fn send(&mut self, request: Builder, body: &str) -> Response<Incoming> {
        let request = request.body(Full::new(Bytes::from(body.to_owned()))).unwrap();
        self.0.send_request(request).await.unwrap()
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(PATIENCE, test).await.unwrap() });
}

#[test]
fn both_ports_serve_http2_and_check_the_authority() {
    let server = Running::solo();
    run(async {
        let mut client = Client::connect(server.data).await;
        let value = format!("\"{}\"", "x".repeat(600_000));
        assert_eq!(client.send(Request::put(ROW), &value).await.status(), 200);
        for (request, length) in [(Request::get(ROW), value.len()), (Request::head(ROW), 0)] {
            let response = client.send(request, "").await;
            assert_eq!(response.headers()["content-length"], "600002");
            assert_eq!(response.into_body().collect().await.unwrap().to_bytes().len(), length);
        }
        let foreign = || Request::get("http://evil.example/table/1?key=a");
        assert_eq!(client.send(foreign(), "").await.status(), 421);
        assert_eq!(client.send(foreign().header("host", "localhost"), "").await.status(), 400);
        let mut admin = Client::connect(server.admin).await;
        assert_eq!(admin.send(Request::get("http://localhost/admin/ping"), "").await.status(), 200);
    });
    server.until_no_memory_is_held();
}

#[test]
fn one_connection_carries_more_than_six_watches() {
    let server = Running::solo();
    run(async {
        let mut client = Client::connect(server.data).await;
        let mut watches = Vec::new();
        for _ in 0..10 {
            watches.push(client.send(Request::get("http://localhost/table/1?watch=true"), "").await);
        }
        assert_eq!(client.send(Request::put(ROW), "\"apple\"").await.status(), 200);
        for mut watch in watches {
            assert_eq!(watch.status(), 200);
            let mut text = String::new();
            while !text.contains("apple") {
                let data = watch.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
                text.push_str(&String::from_utf8_lossy(&data));
            }
        }
    });
    server.until_no_memory_is_held();
}

#[test]
fn each_stream_authenticates_separately() {
    let token = AccessToken::draw([7; AccessToken::RANDOM_BYTES]);
    let server = Running::with(true, |config| {
        config.access = Access::Users;
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, token.secret.as_bytes());
        config.local_key = Some((token.id, SecretHash(digest.as_ref().try_into().unwrap())));
    });
    run(async {
        let mut client = Client::connect(server.data).await;
        for _ in 0..2 {
            let request = Request::put(ROW).header("authorization", format!("Bearer {}", token.reveal()));
            assert_eq!(client.send(request, "1").await.status(), 200);
            assert_eq!(client.send(Request::get(ROW), "").await.status(), 401);
        }
    });
}

#[test]
fn a_rejected_upload_is_reset_only_after_the_client_had_time_to_read_the_response() {
    use std::io::{Read as _, Write as _};
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    let server = Running::solo();
    let mut socket = std::net::TcpStream::connect(server.data).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").unwrap();
    // `POST /` with `Expect: 100-continue`, so the server responds without reading the body.
    let head = b"\x83\x86\x84\x01\x09localhost\x00\x06expect\x0c100-continue";
    let began = std::time::Instant::now();
    socket.write_all(&[&[0, 0, head.len() as u8, HEADERS, 4, 0, 0, 0, 1][..], head].concat()).unwrap();
    let mut kinds = std::iter::repeat_with(|| {
        let mut header = [0; 9];
        socket.read_exact(&mut header).unwrap();
        socket.read_exact(&mut vec![0; usize::from(u16::from_be_bytes([header[1], header[2]]))]).unwrap();
        header[3]
    })
    .take(20);
    assert!(kinds.any(|kind| kind == HEADERS) && kinds.any(|kind| kind == RST_STREAM));
    assert!(1 <= began.elapsed().as_secs());
}
