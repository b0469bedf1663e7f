//! Tests of access revocation, expiry warnings, and the confidentiality of data.

use super::backups::{ends, files, path};
use crate::support::locked::{Locked, bearer};
use crate::support::peers::{FIRST, Ground, Peer, SECOND};
use crate::support::shared::{problem, written};
use crate::support::wire::{Connection, ask, head};
use crate::support::{clock::Clock, noise, said, skein, within};
use rustix::process::Signal;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, SystemTime};

const MIB: usize = 1 << 20;
const PAYS: &str =
    "export const table = 'orders'; export function pay(_, db) { db.put('orders', db.key, 1) }";

#[test]
fn large_transfers_end_with_their_user() {
    let cell = Locked::new();
    let (token, value) = (bearer(&cell.user("guest", "get orders; write orders")), noise(1, 40 * MIB));
    let headers = [("Authorization", &token[..]), ("Content-Type", "a/b")];
    assert_eq!(ask(&cell.server.http, "PUT", "/orders/a", &headers, &value).status, 200);
    let [mut down, mut up] = [(); 2].map(|()| Connection::open(&cell.server.http));
    down.send(&head("GET", "/orders/a", &headers[..1], b"")).unwrap();
    down.wait_for_bytes();
    up.send(&[&head("PUT", "/orders/b", &headers, &value), &value[..8 * MIB]].concat()).unwrap();
    assert!(cell.command(&["revoke", "guest"]).0);
    let download = down.reply_to("GET").unwrap();
    assert!(!download.whole && download.body.len() < 24 * MIB, "{}", download.body.len());
    // The server responds even though the body is incomplete. It may also reset the connection.
    let _ = up.send(&value[..16 * MIB]);
    assert!(up.reply_to("PUT").is_none_or(|reply| reply.status == 401));
}

#[test]
fn queued_calls_survive_a_rotation_and_no_revocation() {
    let cell = Locked::new();
    cell.user("bank", "write orders");
    // The app has no workers, so calls to it stay queued.
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/apps/bank", r#"{"on":{"pay":[]}}"#).status, 200);
    let queue = |user: &str| {
        let token = cell.user(user, "call bank");
        assert_eq!(cell.data(&token, "POST", &format!("/bank@pay/{user}?in=1ms"), "").status, 202);
        token
    };
    let [_, _, single] = ["rotated", "revoked", "single"].map(queue);
    let before = cell.admin(&cell.root, "GET", "/admin/access", "").text().to_owned();
    queue("removed");
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/access", &before).status, 200);
    cell.user("removed", "call bank");
    assert!(cell.command(&["token", "rotated", "--replace"]).0 && cell.command(&["revoke", "revoked"]).0);
    let id = skein_model::access::AccessToken::parse(single.as_bytes()).unwrap().id;
    assert!(cell.admin(&cell.root, "DELETE", &format!("/admin/access/tokens?id={id}"), "").status < 300);
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/apps/bank", PAYS).status, 200);
    let dead = |method| cell.admin(&cell.root, method, "/admin/apps/bank/dead", "");
    let all_die = || within(|| (dead("GET").text().matches("has been revoked").count() == 3).then_some(()));
    all_die();
    assert_eq!(dead("POST").status, 200);
    all_die();
    within(|| (cell.data(&cell.root, "GET", "/orders/rotated", "").status == 200).then_some(()));
    assert_eq!(cell.data(&cell.root, "GET", "/orders", "").json().as_array().unwrap().len(), 1);
}

#[test]
fn a_workflow_that_has_begun_outlives_its_caller() {
    let cell = Locked::new();
    cell.user("bank", "get orders; write orders");
    let code = "export async function pay(_, flow) {
        await flow.transaction(db => db.put('orders', 'debit', 1))
        while (!await flow.transaction(db => db.get('orders', 'go'))) await flow.sleep('200ms')
        await flow.sleep('1ms')
        await flow.transaction(db => db.put('orders', 'credit', 1)) }";
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/apps/bank", code).status, 200);
    assert_eq!(cell.data(&cell.user("web", "call bank"), "POST", "/bank@pay?in=1ms", "").status, 202);
    let appears = |row| within(|| (cell.data(&cell.root, "GET", row, "").status == 200).then_some(()));
    appears("/orders/debit");
    assert!(cell.command(&["revoke", "web"]).0);
    cell.data(&cell.root, "PUT", "/orders/go", "1");
    appears("/orders/credit");
}

#[test]
fn a_peer_that_has_missed_a_revocation_forwards_no_call() {
    let ground = Ground::new();
    let first = ground.start_with(FIRST, None, &["--open"]);
    first.put_atlas(&[&[FIRST]]);
    let second = ground.start_with(SECOND, Some(&first), &["--open"]);
    first.command(&["table", "create", "orders"]);
    assert_eq!(ask(&first.server.admin, "PUT", "/admin/apps/bank", &[], PAYS.as_bytes()).status, 200);
    let user = |words: &[&str]| {
        let mut command = skein();
        command
            .arg("user")
            .args(words)
            .args(["--url", &first.server.admin])
            .env("SKEIN_DIR", ground.dir(FIRST));
        bearer(String::from_utf8(command.output().unwrap().stdout).unwrap().trim())
    };
    user(&["add", "bank", "--grant", "all"]);
    let token = user(&["add", "thief", "--grant", "call bank"]);
    let headers = [("Authorization", &token[..])];
    let mut calls = [(); 8].map(|()| Connection::open(&second.server.http));
    calls.iter_mut().for_each(|call| {
        within(|| (call.ask("POST", "/bank@pay/a", &headers, b"").status == 204).then_some(()))
    });
    second.server.signal(Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| user(&["revoke", "thief"]));
        within(|| (first.ask("GET", "/flock", &headers, "").status == 401).then_some(()));
        calls.iter_mut().for_each(|call| call.send(&head("POST", "/bank@pay/b", &headers, b"")).unwrap());
        second.server.signal(Signal::CONT);
    });
    calls.iter_mut().for_each(|call| assert!(400 < call.reply_to("POST").unwrap().status));
}

#[test]
fn a_caller_reads_the_past_only_if_the_app_allows_it_and_triggers_are_audited() {
    let cell = Locked::new();
    assert!(cell.admin(&cell.root, "PATCH", "/admin/tables/orders", r#"{"audit":"reads"}"#).status < 300);
    cell.user("vault", "get orders");
    let token = bearer(&cell.user("web", "call vault"));
    let code = "export const on = { see: 'table orders' }; export function see() {}
        export function open(_, db) { return db.get('orders', 'plan') }";
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/apps/vault", code).status, 200);
    let then = written(&cell.data(&cell.root, "PUT", "/orders/plan", "7")).to_string();
    within(|| {
        cell.server
            .complaints()
            .lines()
            .any(|it| it.contains("rows were read") && it.contains("vault"))
            .then_some(())
    });
    cell.data(&cell.root, "DELETE", "/orders/plan", "");
    let past = || {
        ask(
            &cell.server.http,
            "GET",
            "/vault@open",
            &[("Authorization", &token), ("Read-TxClock", &then)],
            b"",
        )
    };
    problem(&past(), 403, "app-refused");
    cell.admin(
        &cell.root,
        "PUT",
        "/admin/apps/vault",
        &format!("{code}; export const allow = {{ history: true }}"),
    );
    assert_eq!(past().text(), "7");
}

#[test]
fn the_log_shows_the_keys_in_an_error_only_to_administrators() {
    let cell = Locked::new();
    for row in ["/orders/secret-1", "/orders/secret-2"] {
        cell.data(&cell.root, "PUT", row, r#"{"n":1}"#);
    }
    cell.admin(&cell.root, "PUT", "/admin/tables/orders", r#"{"unique":{"n":"/n"}}"#);
    let shows_keys = |token: &str| cell.admin(token, "GET", "/admin/log", "").text().contains("secret-");
    within(|| {
        (cell.data(&cell.root, "GET", "/orders?by=n&is=5", "").status == 503 && shows_keys(&cell.root))
            .then_some(())
    });
    assert!(!shows_keys(&cell.user("prometheus", "observe")));
}

#[test]
fn files_are_private_and_the_browser_gets_no_token_as_an_argument() {
    let (cell, ground) = (Locked::new(), Ground::new());
    let (browser, out) = (ground.path("browser"), ground.path("out"));
    fs::write(&browser, "#!/bin/sh\necho \"$1\" > \"$0.argument\"\n").unwrap();
    fs::set_permissions(&browser, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(&out).unwrap();
    cell.data(&cell.root, "PUT", "/orders/a", "1");
    let script = r#"umask 022 && "$0" backup create backups && "$0" restore backups new &&
        "$0" export orders --out rows && "$0" console"#;
    let mut shell = std::process::Command::new("sh");
    shell
        .args(["-c", script])
        .arg(skein().get_program())
        .current_dir(&out)
        .env("BROWSER", &browser)
        .env("XDG_RUNTIME_DIR", &out);
    let variables = [
        ("SKEIN_URL", cell.server.url()),
        ("SKEIN_ADMIN_URL", cell.server.admin_url()),
        ("SKEIN_TOKEN", cell.root.clone()),
    ];
    let output = shell.envs(variables).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    let argument =
        within(|| fs::read_to_string(ground.path("browser.argument")).ok().filter(|it| !it.is_empty()));
    assert!(fs::read_to_string(argument.trim()).unwrap().contains("#token=skein_"));
    for file in files(&out).into_iter().chain(files(&cell.dir)) {
        assert_eq!(file.metadata().map_or(0, |it| it.permissions().mode() & 0o077), 0, "{file:?}");
    }
}

#[test]
fn a_token_warns_before_it_expires_until_it_has_a_successor() {
    let Some(clock) = Clock::new("+80d") else { return };
    let mut cell = Locked::new();
    assert!(cell.command(&["add", "web", "--grant", "observe", "--ttl", "90d"]).0);
    assert!(cell.command(&["token", "web"]).0);
    cell.server.terminate();
    cell.server.wait();
    cell.server = clock.start(&["--solo"], &cell.dir);
    let count = |name: &str| cell.metric(&format!("skein_alerts{{name=\"{name}\"}}"));
    let [raises, clears] =
        [1.0, 0.0].map(|wanted| move |name| within(|| (count(name) == wanted).then_some(())));
    raises("token-expiring");
    assert!(cell.command(&["token", "web"]).0);
    clears("token-expiring");
}

/// Writes a host certificate that was issued a year ago and expires in `days` days.
fn issue(dir: &str, host: &str, days: u32) {
    let (read, day) =
        (|name| fs::read_to_string(format!("{dir}/{name}")).unwrap(), Duration::from_secs(86_400));
    let issuer =
        rcgen::Issuer::from_ca_cert_pem(&read("ca.pem"), rcgen::KeyPair::from_pem(&read("ca.key")).unwrap())
            .unwrap();
    let names = [skein_transport::host_name(host.parse().unwrap()), "localhost".to_owned()];
    let (mut params, key) =
        (rcgen::CertificateParams::new(names).unwrap(), rcgen::KeyPair::generate().unwrap());
    (params.not_before, params.not_after) =
        ((SystemTime::now() - 365 * day).into(), (SystemTime::now() + days * day).into());
    fs::write(format!("{dir}/{host}.key"), key.serialize_pem()).unwrap();
    fs::write(format!("{dir}/{host}.pem"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_certificate_warns_before_it_expires_and_its_connections_end_afterwards() {
    let Some(clock) = Clock::new("+0") else { return };
    let ground = Ground::new();
    let tls = path(&ground, "tls");
    ends(0, &["cert", "ca", &tls]);
    let start = |host: &'static str, days, more: &[&str]| {
        issue(&tls, host, days);
        let flags = format!(
            "--init --cell 1 --host {host} --peer-tls-ca {tls}/ca.pem --peer-tls-cert {tls}/{host}.pem --peer-tls-key {tls}/{host}.key"
        );
        Peer {
            host,
            server: clock.start(&[&Vec::from_iter(flags.split(' ')), more].concat(), &ground.dir(host)),
        }
    };
    let first = start(FIRST, 100, &[]);
    first.put_atlas(&[&[FIRST]]);
    let second = start(SECOND, 10, &["--hail", &first.server.peer, "--request-timeout", "1s"]);
    second.put("/table/1?key=a", "1");
    second.server.raises("certificate-expiring");
    assert!(!first.server.has_alert("certificate-expiring"));
    clock.set("+11d");
    within(|| first.server.complaints().contains("no longer trusted").then_some(()));
    assert_ne!(second.get("/table/1?key=a").status, 200);
    issue(&tls, SECOND, 100);
    second.server.signal(Signal::HUP);
    second.server.clears("certificate-expiring");
    second.put("/table/1?key=a", "2");
}

#[test]
fn an_expiring_ca_warns_until_no_certificate_depends_on_it() {
    let Some(clock) = Clock::new("+0") else { return };
    let ground = Ground::new();
    let tls = path(&ground, "tls");
    fs::create_dir_all(&tls).unwrap();
    let write = |name: &str, pem: &str| fs::write(format!("{tls}/{name}"), pem).unwrap();
    let (mut params, key) = (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "old CA");
    params.not_after = (SystemTime::now() + Duration::from_secs(86_400)).into();
    let old = params.self_signed(&key).unwrap().pem();
    let new = skein_transport::cert::make_ca().unwrap();
    write("both.pem", &format!("{old}{}", new.certificate));
    write("ca.pem", &old);
    write("ca.key", &key.serialize_pem());
    issue(&tls, FIRST, 100);
    let flags = format!(
        "--init --cell 1 --host {FIRST} --peer-tls-ca {tls}/both.pem --peer-tls-cert {tls}/{FIRST}.pem \
         --peer-tls-key {tls}/{FIRST}.key"
    );
    let flags: Vec<&str> = flags.split(' ').collect();
    let peer = Peer { host: FIRST, server: clock.start(&flags, &ground.dir(FIRST)) };
    peer.put_atlas(&[&[FIRST]]);
    peer.server.raises("certificate-expiring");
    write("ca.pem", &new.certificate);
    write("ca.key", &new.key);
    issue(&tls, FIRST, 100);
    peer.server.signal(Signal::HUP);
    peer.server.clears("certificate-expiring");
}
