//! Tests of external authentication, with client certificates and with OpenID Connect tokens.

use crate::contract::access::problem;
use crate::support::locked::{Locked, bearer};
use crate::support::wire::{Reply, ask};
use crate::support::{Server, said, skein, within};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use skein_testkit::{has_programs, skip};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A CA for clients, with a certificate for each name.
fn certify(dir: &Path, names: &[&str]) {
    let write = |name: &str, text: String| std::fs::write(dir.join(name), text).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    write("clients.pem", params.self_signed(&key).unwrap().pem());
    let issuer = Issuer::new(params, key);
    for name in names {
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI((*name).try_into().unwrap())];
        let key = KeyPair::generate().unwrap();
        let file = name.rsplit('/').next().unwrap();
        write(&format!("{file}.pem"), params.signed_by(&key, &issuer).unwrap().pem());
        write(&format!("{file}.key"), key.serialize_pem());
    }
}

#[test]
fn a_client_certificate_identifies_a_user() {
    if !has_programs(&["curl"]) {
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    certify(dir, &["spiffe://acme/till", "spiffe://acme/outsider"]);
    let (data, ca) = (dir.join("db"), dir.join("clients.pem"));
    let own = skein().args(["cert", "ca", dir.to_str().unwrap()]).output().unwrap();
    assert!(own.status.success(), "{}", said(&own));
    let ca_of_server = dir.to_str().unwrap();
    let made =
        skein().args(["cert", "peer", "1", "--name", "127.0.0.1", "--ca", ca_of_server]).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    let file = |kind: &str| dir.join(format!("peer-0000000000000001.{kind}")).display().to_string();
    let (cert, key) = (file("pem"), file("key"));
    let flags = [
        "--solo",
        "--init",
        "--http-tls-cert",
        &cert,
        "--http-tls-key",
        &key,
        "--http-tls-client-ca",
        ca.to_str().unwrap(),
    ];
    let server = Server::start(&flags, &data);
    assert_eq!(ask(&server.admin, "PUT", "/admin/tables/orders", &[], b"").status, 201);
    let list =
        "role clerk { read orders; write orders; };\nuser till { cert: \"spiffe://acme/till\"; clerk; };\n";
    assert_eq!(ask(&server.admin, "PUT", "/admin/access", &[], list.as_bytes()).status, 200);

    let curl = |who: &str, args: &[&str]| {
        let file = |kind: &str| dir.join(format!("{who}.{kind}"));
        let mut curl = Command::new("curl");
        curl.args(["-si", "--cacert"]).arg(dir.join("ca.pem"));
        if !who.is_empty() {
            curl.arg("--cert").arg(file("pem")).arg("--key").arg(file("key"));
        }
        said(&curl.arg(format!("https://{}/orders/1", server.http)).args(args).output().unwrap())
    };
    assert!(curl("till", &["-XPUT", "-d1"]).starts_with("HTTP/2 200"));
    let read = curl("till", &["--http1.1"]);
    assert!(read.contains("value-by: till"), "{read}");
    assert!(curl("", &[]).starts_with("HTTP/2 401"));
    let outsider = curl("outsider", &["--http1.1"]);
    assert!(
        outsider.starts_with("HTTP/1.1 401") && outsider.contains("spiffe://acme/outsider"),
        "{outsider}"
    );
    // A peer certificate is issued by a different CA and does not identify a user.
    let peer = curl("peer-0000000000000001", &[]);
    assert!(!peer.contains("200"), "{peer}");
}

/// An OpenID Connect server; see `tests/issuer`. `None` if it is not installed.
struct Provider(Child, String);

impl Provider {
    fn start() -> Option<Provider> {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/issuer");
        if !dir.join("node_modules").exists() {
            skip("oidc-provider", format_args!("run npm ci in {}", dir.display()));
            return None;
        }
        let mut node = Command::new("node");
        node.arg("issuer.mjs")
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut child = node.spawn().unwrap();
        let mut url = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut url).unwrap();
        Some(Provider(child, url.trim().to_owned()))
    }

    fn addr(&self) -> &str {
        self.1.strip_prefix("http://").unwrap()
    }

    fn keys(&self) -> Vec<u8> {
        ask(self.addr(), "GET", "/jwks", &[], b"").body.to_vec()
    }

    /// Logs in, and returns the signed token.
    fn token(&self, user: &str, algorithm: &str) -> String {
        let form = format!(
            "grant_type=client_credentials&client_id={user}&client_secret=secret&resource=urn:skein:{algorithm}"
        );
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        let reply = ask(self.addr(), "POST", "/token", &headers, form.as_bytes());
        reply.json()["access_token"].as_str().unwrap_or_else(|| panic!("{reply:?}")).to_owned()
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_token_of_an_openid_connect_server_identifies_a_user_with_its_roles() {
    let Some(provider) = Provider::start() else { return };
    let cell = Locked::new();
    let keys = cell.dir.with_file_name("jwks.json");
    std::fs::write(&keys, provider.keys()).unwrap();
    let list = cell.admin(&cell.root, "GET", "/admin/access", "").text().to_owned();
    let (url, keys_path) = (&provider.1, keys.display());
    let issuer =
        format!("issuer acme {{ url: \"{url}\"; audience: skein; roles: groups; keys: \"{keys_path}\"; }};");
    let list = format!("{list}\nrole clerk {{ read orders; write orders; }};\n{issuer}\n");
    let put = cell.admin(&cell.root, "PUT", "/admin/access", &list);
    assert_eq!(put.status, 200, "{put:?}");

    // Until the server has loaded the keys, it asks the client to retry instead of reporting an
    // invalid token.
    let first = provider.token("ann", "ES256");
    let read = within(|| Some(cell.data(&first, "GET", "/orders/1", "")).filter(|it| it.status != 503));
    assert_eq!(read.status, 404, "{read:?}");
    for algorithm in ["RS256", "ES256", "EdDSA"] {
        let ann = provider.token("ann", algorithm);
        assert_eq!(cell.data(&ann, "PUT", "/orders/1", "1").status, 200, "{algorithm}");
        let read = cell.data(&ann, "GET", "/orders/1", "");
        assert_eq!((read.status, read.header("value-by")), (200, Some("acme:ann")));
    }
    let jose = provider.token("jose", "ES256");
    for (method, body, status) in [("PUT", "1", 200), ("DELETE", "", 404)] {
        assert_eq!(cell.data(&jose, method, "/orders/3", body).status, 200);
        let read = cell.data(&jose, "GET", "/orders/3", "");
        assert_eq!((read.status, read.header("value-by")), (status, Some("acme:jos%C3%A9 100%25")));
    }
    let (ann, bob) = (provider.token("ann", "ES256"), provider.token("bob", "ES256"));
    // bob has no role.
    problem(&cell.data(&bob, "GET", "/orders/1", ""), 403, "forbidden");
    // One user cannot see another's transaction, even though both have the same issuer.
    let id = [("Authorization", &*bearer(&ann)), ("Transaction-ID", "abc")];
    assert_eq!(ask(&cell.server.http, "PUT", "/orders/2", &id, b"2").status, 200);
    let status = |token: &str| {
        let headers = [("Authorization", &*bearer(token)), ("Transaction-ID", "abc")];
        ask(&cell.server.http, "GET", "/tx-status?look", &headers, b"").status
    };
    assert_eq!((status(&ann), status(&bob)), (200, 404));

    let (claims, signature) = (ann.rsplit_once('.').unwrap().0, bob.rsplit_once('.').unwrap().1);
    let altered = format!("{claims}.{signature}");
    problem(&cell.data(&altered, "GET", "/orders/1", ""), 401, "unauthenticated");
    // When the issuer's keys change, the old keys become invalid.
    std::fs::write(&keys, "{\"keys\":[]}").unwrap();
    let refused = |reply: &Reply| (reply.status == 401).then_some(());
    within(|| refused(&cell.data(&ann, "GET", "/orders/1", "")));
}
