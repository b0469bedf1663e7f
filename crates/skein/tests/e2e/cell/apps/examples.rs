//! Tests that the examples in `examples/apps` run unmodified.

use super::*;
use crate::support::start::{Process, Starting};
use crate::support::{run, said, skein};
use skein_testkit::has_programs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/apps").join(name)
}

/// An HTTPS server with its own CA, which echoes the key and the body of each request.
const POST_OFFICE: &str = "
import http.server, json, ssl, sys
class Office(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.dumps([json.loads(self.rfile.read(int(self.headers['content-length']))), 'idempotency-key' in self.headers])
        self.wfile.write(b'HTTP/1.1 200 OK\\r\\nContent-Type: application/json\\r\\nContent-Length: %d\\r\\n\\r\\n%s' % (len(body), body.encode()))
server, tls = http.server.HTTPServer(('127.0.0.1', 0), Office), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(sys.argv[1] + '.pem', sys.argv[1] + '.key')
server.socket = tls.wrap_socket(server.socket, server_side=True)
open(sys.argv[2], 'w').write(str(server.server_port))
server.serve_forever()";

#[test]
fn the_shop_the_thumbnails_and_the_nightly_report_work() {
    if !has_programs(&["python3", "curl"]) {
        return;
    }
    let ground = Ground::new();
    let tls = ground.path("tls").to_str().unwrap().to_owned();
    for words in [
        &["cert", "ca", &tls][..],
        &["cert", "peer", "0x1", "--ca", &tls, "--out", &tls, "--name", "127.0.0.1"],
    ] {
        let made = run(words);
        assert!(made.status.success(), "{}", said(&made));
    }
    let mut office = Command::new("python3");
    office.args(["-c", POST_OFFICE, &format!("{tls}/peer-0000000000000001")]).arg(ground.path("port"));
    let _office = Process(office.spawn().unwrap());
    let port: u16 = within(|| std::fs::read_to_string(ground.path("port")).ok()?.parse().ok());
    let mut binary = skein();
    binary.env("SSL_CERT_FILE", format!("{tls}/ca.pem"));
    let server = Starting::spawn_as(binary, &["--solo", "--init"], &ground.path("solo")).ready().unwrap();
    let peer = Peer { host: "0x1", server };
    create(&peer, &["stock", "orders", "labels", "counts", "photos", "thumbs", "reports"]);

    let shop = std::fs::read_to_string(example("shop.js"))
        .unwrap()
        .replace("api.post.example", &format!("127.0.0.1:{port}"));
    std::fs::write(ground.path("shop.js"), shop).unwrap();
    let put = |file: PathBuf| peer.command(&["app", "deploy", file.to_str().unwrap()]);
    assert_eq!(
        put(ground.path("shop.js")).trim(),
        "deployed shop version 1 (handlers: count (every 1h), order, ship (table orders))"
    );
    peer.put("/stock/apples", "5");
    let order = |n| post(&peer, "/shop@order/apples", json!({"sku": "apples", "n": n}));
    assert_eq!(ok(order(2)), json!({"left": 3}));
    problem_saying(&order(9), 409, "app-refused", "only 3 left");
    let label = within(|| peer.get("/labels").json().get(0).cloned());
    assert_eq!(label["value"], json!([{"sku": "apples", "n": 2}, true]));

    put(example("photos.js"));
    let mut resize = Command::new("python3");
    resize
        .arg("-B")
        .arg(example("resize.py"))
        .arg(peer.server.admin_url())
        .env("PYTHONPATH", example("../../clients/python"));
    let _resize = Process(resize.spawn().unwrap());
    within(|| (peer.get("/resize@").status == 200).then_some(()));
    let image = [&b"P5 128 128 255\n"[..], &[200; 128 * 128]].concat();
    let replies = ok(ask(
        &peer.server.http,
        "POST",
        "/photos@upload/goose",
        &[("Content-Type", "image/x-portable-graymap")],
        &image,
    ));
    assert_eq!(replies, json!([{"photo": "goose", "bytes": 16_399}, {"thumb": "goose", "bytes": 4109}]));
    assert_eq!(peer.get("/thumbs/goose").said("content-type"), "image/x-portable-graymap");

    std::fs::write(ground.path("sendmail"), "#!/bin/sh\ncat >sent\n").unwrap();
    std::fs::set_permissions(ground.path("sendmail"), PermissionsExt::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", ground.path("").display(), std::env::var("PATH").unwrap());
    let mut mail = Command::new(example("mail.sh"));
    let _mail = Process(
        mail.arg(peer.server.admin_url()).env("PATH", path).current_dir(ground.path("")).spawn().unwrap(),
    );
    within(|| (peer.get("/mail@").status == 200).then_some(()));
    put(example("report.js"));
    assert_eq!(ok(post(&peer, "/report@nightly", json!(null))), json!({"apples": 2}));
    assert!(std::fs::read_to_string(ground.path("sent")).unwrap().ends_with("\n\n{\"apples\":2}\n"));
    assert!(peer.command(&["app", "top", "shop"]).contains("ship"));
}
