//! Tests that HTTP responses are correct, prompt and actionable.

use crate::support::locked::{Locked, bearer};
use crate::support::peers::{CELL, FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::shared::{Table, problem, problem_saying, written};
use crate::support::start::Process;
use crate::support::wire::{Connection, Reply, ask, head};
use crate::support::{Server, within};
use rustix::process::Signal;
use serde_json::json;
use skein_testkit::{assert_latency, skip};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn put_schema(peer: &Peer, text: &str) {
    // `If-Match` permits the new schema to drop tables.
    let put = ask(&peer.server.admin, "PUT", "/admin/schema", &[("If-Match", "*")], text.as_bytes());
    assert_eq!(put.status, 200, "{put:?}");
}

#[test]
fn what_one_peer_acknowledged_the_others_know() {
    let ground = Ground::new();
    let peers = ground.cell_of_three(&[]);
    let mut schema = String::new();
    for i in 0..20 {
        let (one, other, last) = (&peers[i % 3], &peers[(i + 1) % 3], &peers[(i + 2) % 3]);
        schema += &format!("table t{i} {{ id: {}; }};\n", 0x1001 + i);
        put_schema(one, &schema);
        let row = other.ask("PUT", &format!("/t{i}/a"), &[], "1");
        assert_eq!(row.status, 200, "{i}: {row:?}");
        let batch = format!(r#"[{{"table":"t{i}","key":"b","op":"create","value":2}}]"#);
        let batch = last.ask("POST", "/batch-write", &[], &batch);
        assert_eq!(batch.status, 200, "{i}: {batch:?}");
        let scan = last.get(&format!("/t{i}"));
        assert_eq!(scan.json().as_array().map(Vec::len), Some(2), "{i}: {scan:?}");
        for peer in [other, last] {
            assert_eq!(ask(&peer.server.admin, "GET", "/admin/schema", &[], b"").text(), schema, "{i}");
            assert_eq!(peer.get("/flock").json()["tables"].as_object().unwrap().len(), i + 1);
        }
    }
    // After a name is reassigned to another table, no peer uses the old table.
    for (i, id) in (0..6).zip([0x2001, 0x1001].into_iter().cycle()) {
        let began = Instant::now();
        put_schema(&peers[i % 3], &format!("table t0 {{ id: {id}; }};"));
        // A schema change waits only this long for a peer that does not respond.
        let (took, limit) = (began.elapsed(), Duration::from_millis(500));
        let is_current = || peers[(i + 1) % 3].get("/t0/a").status == if id == 0x1001 { 200 } else { 404 };
        if !is_current() {
            assert!(limit <= took, "change {i} did not wait for the other peers");
            assert_latency(took, limit);
            within(|| is_current().then_some(()));
        }
    }
    // A peer that was paused asks the others before it reports an unknown table.
    let away = &peers[2];
    for i in 0..3 {
        away.server.signal(Signal::STOP);
        put_schema(&peers[0], &format!("table back{i} {{ id: 0x1001; }};"));
        away.server.signal(Signal::CONT);
        let found = within(|| Some(away.get(&format!("/back{i}/a"))).filter(|it| it.status < 500));
        assert_eq!(found.status, 200, "{i}: {found:?}");
    }
}

#[test]
fn many_wrong_names_are_answered_quickly() {
    let ground = Ground::new();
    let peers = ground.cell_of_three(&[]);
    let began = Instant::now();
    std::thread::scope(|scope| {
        for crowd in 0..16 {
            let peer = &peers[crowd % 3];
            scope.spawn(move || {
                let mut connection = Connection::open(&peer.server.http);
                for i in 0..50 {
                    let reply = connection.ask("GET", &format!("/wrong{crowd}x{i}/a"), &[], b"");
                    problem(&reply, 404, "table-not-found");
                }
            });
        }
    });
    let took = began.elapsed();
    assert_latency(took, Duration::from_secs(20));
}

#[test]
fn a_peer_without_an_atlas_says_so_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&["--init"], dir.path());
    let began = Instant::now();
    let row = ask(&server.http, "PUT", "/table/0x1?key=a", &[], b"1");
    assert_latency(began.elapsed(), Duration::from_secs(3));
    problem_saying(&row, 504, "no-atlas", "skein atlas apply --hosts");
    problem_saying(&ask(&server.http, "GET", "/airports/OSL", &[], b""), 503, "not-in-cell", "--solo");
}

#[test]
fn a_peer_that_the_cell_refuses_does_not_deny_its_tables() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    within(|| (first.status()["peers"].as_array().unwrap().len() == 2).then_some(()));
    first.put_atlas(&[&[FIRST, SECOND, THIRD][..1]]);
    put_schema(&first, "table airports { id: 0x1000; };");
    first.put("/airports/OSL", "1");
    assert_eq!(second.get("/airports/OSL").status, 200);
    // A second server with the same host ID, in another directory.
    let hail = format!("{FIRST}={}", first.server.peer);
    let flags = ["--init", "--host", SECOND, "--cell", CELL, "--hail", &hail];
    let twin = Server::start(&flags, &ground.path("twin"));
    let asked = || ask(&twin.http, "GET", "/airports/OSL", &[], b"");
    let refused = within(|| Some(asked()).filter(|it| it.text().contains("not part of the cell:")));
    problem_saying(&refused, 503, "not-in-cell", SECOND);
    problem_saying(&ask(&twin.http, "GET", "/table/0x1000?key=OSL", &[], b""), 503, "not-in-cell", SECOND);
}

#[test]
fn a_schema_that_leaves_out_a_table_with_rows_needs_if_match() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let put = |path: &str, headers: &[(&str, &str)], text: &str| {
        ask(&server.admin, "PUT", path, headers, text.as_bytes())
    };
    let both = "table airports { id: 0x1000; };\ntable empty { id: 0x1001; };";
    assert_eq!(put("/admin/schema", &[], both).status, 200);
    written(&ask(&server.http, "PUT", "/airports/OSL", &[], b"1"));
    written(&ask(&server.http, "PUT", "/empty/a", &[], b"1"));
    written(&ask(&server.http, "DELETE", "/empty/a", &[], b""));
    for text in ["", "table users { id: 0x2000; };", "table airports { id: 0x2000; };"] {
        let refused = put("/admin/schema", &[], text);
        let output = problem_saying(&refused, 409, "missing-tables", "airports (0x0000000000001000)");
        assert!(!output["detail"].as_str().unwrap().contains("empty ("), "{output}");
        assert_eq!(ask(&server.admin, "GET", "/admin/schema", &[], b"").text(), both);
    }
    // It is permitted to rename a table, to drop an empty table, and to drop any table if the
    // request has `If-Match`.
    assert_eq!(put("/admin/schema", &[], "table fields { id: 0x1000; };").status, 200);
    let tag = ask(&server.admin, "GET", "/admin/schema", &[], b"").said("etag").to_owned();
    assert_eq!(put("/admin/schema", &[("If-Match", &tag)], "").status, 200);
    assert_eq!(ask(&server.http, "GET", "/table/0x1000?key=OSL", &[], b"").text(), "1");
    // The compatibility path drops tables unconditionally, as the reference implementation does.
    assert_eq!(put("/admin/schema", &[], both).status, 200);
    assert_eq!(put("/admin/treode/schema", &[], "").status, 200);
}

#[test]
fn rows_on_any_peer_keep_a_table_in_the_schema() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    within(|| (first.status()["peers"].as_array().unwrap().len() == 2).then_some(()));
    first.put_atlas(&[&[FIRST], &[SECOND]]);
    wait_for_atlas(&[&first, &second], &settled(&[&[FIRST], &[SECOND]]));
    // The documented row hash assigns these keys to the second cohort.
    put_schema(&first, "table fruit { id: 1; };");
    second.put("/fruit/apple", "1");
    for peer in [&first, &second] {
        let put = ask(&peer.server.admin, "PUT", "/admin/schema", &[], b"");
        problem_saying(&put, 409, "missing-tables", "fruit");
    }
}

#[test]
fn a_misspelt_parameter_does_not_give_the_whole_table() {
    let table = Table::new();
    for key in ["OSL", "OSS", "LHR"] {
        table.put(key, "1");
    }
    problem_saying(&table.scan("limt=2"), 400, "bad-request", "Did you mean limit?");
    let keys = |reply: &Reply| -> Vec<String> {
        let rows = reply.json();
        rows.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
    };
    assert_eq!(keys(&table.scan("prefix=OS")), ["OSL", "OSS"]);
    let page = table.scan("prefix=OS&limit=1");
    let rest = page.said("link").split_once('?').unwrap().1.split_once('>').unwrap().0.to_owned();
    assert_eq!((keys(&page), keys(&table.scan(&rest))), (vec!["OSL".to_owned()], vec!["OSS".to_owned()]));
    // If `Read-TxClock` is mistakenly sent as a query parameter, the request must fail. Ignoring
    // the parameter would return current data for a time-travel read.
    problem_saying(&table.scan("key=OSL&Read-TxClock=7"), 400, "bad-request", "key, at");
    problem_saying(&table.solo.get("/catalog?prefx=a"), 400, "bad-request", "Did you mean prefix?");
    let drain = table.solo.admin("POST", "/admin/drain?hots=0x1", &[], "");
    problem_saying(&drain, 400, "bad-request", "Did you mean host?");
}

#[test]
fn a_watch_from_the_beginning_tells_what_there_is_and_then_what_follows() {
    let table = Table::new();
    table.put("a", "1");
    let deleted = table.put("b", "1");
    table.delete("b");
    let mut stream = TcpStream::connect(&table.solo.server.http).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let target = format!("{}?watch&since=0", table.path());
    stream.write_all(&head("GET", &target, &[], b"")).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.next().unwrap().starts_with("HTTP/1.1 200"));
    let mut find = |text: &str| lines.find(|line| line.contains(text)).unwrap();
    find(r#"{"key":"a","#);
    find(&format!(r#"{{"key":"b","time":{deleted},"#));
    find("closed");
    table.put("c", "3");
    find(r#"{"key":"c","#);
}

#[test]
fn mistakes_are_answered_with_what_to_do() {
    let table = Table::new();
    table.put("a", "1");
    let create = table.ask("PUT", "a", &[("If-None-Match", "*")], "2");
    problem_saying(&create, 412, "stale", "has a value, so If-None-Match: * is not met");
    let update = table.ask("PUT", "b", &[("If-Match", "*")], "2");
    problem_saying(&update, 412, "stale", "has no value, so If-Match: * is not met");
    problem_saying(&table.ask("PUT", "a", &[], ""), 400, "bad-request", "the body is empty");
    problem_saying(&table.ask("PUT", "a", &[], "hello"), 400, "bad-request", "strings must be quoted");
    let batch = format!(r#"[{{"table":"{}","key":"a","op":"set","value":1}}]"#, table.name());
    problem_saying(&table.solo.batch(&[], &batch), 400, "bad-request", "create, put");
    for schema in ["table user-sessions { id: 1; };", "table users { id: 1; }", "users"] {
        let refused = table.solo.admin("PUT", "/admin/schema", &[], schema);
        let hint = problem(&refused, 400, "invalid-schema")["hint"].as_str().unwrap().to_owned();
        assert!(hint.contains("user_sessions rather than user-sessions"), "{hint}");
    }
    let port = |addr: &str| addr.rsplit(':').next().unwrap().to_owned();
    let (data, admin) = (&table.solo.server.http, &table.solo.server.admin);
    problem_saying(&table.solo.get("/admin/status"), 404, "not-found", &port(admin));
    problem_saying(&table.solo.admin("GET", "/t1/a", &[], ""), 404, "not-found", &port(data));
}

#[test]
fn a_browser_gets_a_page_and_a_program_a_problem() {
    let table = Table::new();
    let accept = [("Accept", "text/html,application/xhtml+xml,*/*;q=0.8")];
    let page = ask(&table.solo.server.http, "GET", "/", &accept, b"");
    assert_eq!((page.status, page.said("content-type")), (200, "text/html; charset=utf-8"));
    for part in ["is serving rows", "t1?limit=20", "curl -X PUT", "/console/"] {
        assert!(page.text().contains(part), "{part} in {}", page.text());
    }
    for addr in [&table.solo.server.http, &table.solo.server.admin] {
        problem(&ask(addr, "GET", "/", &[], b""), 404, "not-found");
    }
    let hostile = [accept[0], ("X-Forwarded-Host", "<script>"), ("Referer", "<script>")];
    assert!(!ask(&table.solo.server.http, "GET", "/", &hostile, b"").text().contains("<script>"));
}

/// Starts nginx with default settings, proxying to a data port both at `/` and under a path prefix.
/// Returns `None` if nginx is not installed.
pub fn nginx(dir: &std::path::Path, behind: &str) -> Option<(Process, String)> {
    let locations = format!(
        "location / {{ proxy_pass http://{behind}; }} location /some/folder/ {{ proxy_pass http://{behind}/; }}"
    );
    nginx_with(dir, "", &locations)
}

/// Starts nginx with these directives in its `http` block and in its `server` block.
fn nginx_with(dir: &std::path::Path, http: &str, server: &str) -> Option<(Process, String)> {
    let free = crate::support::start::free_addr();
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {}/{name};", dir.display()))
        .join(" ");
    let settings = format!(
        "daemon off; master_process off; pid {0}/pid; error_log {0}/errors; events {{}}\n\
         http {{ access_log off; {temporary} {http} server {{ listen {free}; {server} }} }}",
        dir.display()
    );
    std::fs::write(dir.join("nginx.conf"), settings).unwrap();
    let mut command = Command::new("nginx");
    command.arg("-p").arg(dir).arg("-c").arg(dir.join("nginx.conf")).stderr(Stdio::null());
    let Ok(child) = command.spawn() else {
        skip("nginx", "it is not installed");
        return None;
    };
    let process = Process(child);
    within(|| TcpStream::connect(free).ok());
    Some((process, free.to_string()))
}

#[test]
fn clients_of_a_pooling_proxy_do_not_inherit_each_others_identity() {
    let cell = Locked::with(&["--behind-proxy"]);
    let reader = bearer(&cell.user("reader", "read orders"));
    let local = bearer(std::fs::read_to_string(cell.dir.join("local.key")).unwrap().trim());
    // The usual configuration for keep-alive connections and WebSockets.
    let pool = format!(
        "map $http_upgrade $hop {{ default upgrade; '' ''; }} upstream skein {{ server {}; keepalive 8; }}",
        cell.server.http
    );
    let location = "location / { proxy_pass http://skein; proxy_http_version 1.1; \
        proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $hop; \
        proxy_set_header X-Forwarded-For $remote_addr; }";
    let dir = tempfile::tempdir().unwrap();
    let Some((_nginx, proxy)) = nginx_with(dir.path(), &pool, location) else { return };
    let share_after_administrator = |headers: &[(&str, &str)]| {
        written(&ask(&proxy, "PUT", "/orders/a", &[("Authorization", &bearer(&cell.root))], b"1"));
        let mut client = Connection::open(&proxy);
        client.share(headers);
        client
    };
    let mut anonymous = share_after_administrator(&[]);
    problem(&anonymous.ask_in_frame("GET", "/orders/a", &[], b""), 401, "unauthenticated");
    problem(&anonymous.ask_in_frame("PUT", "/orders/a", &[], b"2"), 401, "unauthenticated");
    let with_local_key = anonymous.ask_in_frame("GET", "/orders/a", &[("Authorization", &local)], b"");
    problem(&with_local_key, 401, "unauthenticated");
    let mut user = share_after_administrator(&[("Authorization", &reader)]);
    assert_eq!(user.ask_in_frame("GET", "/orders/a", &[], b"").text(), "1");
    problem(&user.ask_in_frame("PUT", "/orders/a", &[], b"2"), 403, "forbidden");
}

/// Starts nginx as a cache that keeps responses for ten minutes unless their headers forbid
/// caching.
fn caching_nginx(dir: &std::path::Path, behind: &str) -> Option<(Process, String)> {
    let zone = format!("proxy_cache_path {}/cache keys_zone=rows:1m;", dir.display());
    let location = format!(
        "location / {{ proxy_pass http://{behind}; proxy_http_version 1.1; proxy_cache rows; \
         proxy_cache_valid any 10m; add_header Cached $upstream_cache_status always; }}"
    );
    nginx_with(dir, &zone, &location)
}

#[test]
fn a_caching_proxy_never_serves_the_past_as_the_present() {
    let table = Table::new();
    let dir = tempfile::tempdir().unwrap();
    let Some((_nginx, proxy)) = caching_nginx(dir.path(), &table.solo.server.http) else { return };
    let (row, name, gzip) = (table.named_row("a"), table.name(), ("Accept-Encoding", "gzip"));
    // Pad the value so that it is long enough to be compressed.
    let value = |n: u8| format!(r#"{{"n":{n},"padding":"{}"}}"#, "0".repeat(2000));
    let first = table.put("a", &value(1));
    let past = || ask(&proxy, "GET", &row, &[gzip, ("Read-TxClock", &first.to_string())], b"");
    assert_eq!([past().said("cached"), past().said("cached")], ["MISS", "HIT"]);

    let targets = [
        row.clone(),
        table.named_row("b"),
        format!("/{name}"),
        format!("/{name}?count"),
        "/atlas".to_owned(),
    ];
    for target in [&targets, &targets].into_iter().flatten() {
        for headers in [&[gzip][..], &[]] {
            assert_eq!(ask(&proxy, "GET", target, headers, b"").said("cached"), "MISS", "{target}");
        }
    }
    // A 304 updates the cached headers, so it must have the same headers as the 200.
    let whole = table.ask("GET", "a", &[gzip], "");
    let unchanged = table.ask("GET", "a", &[gzip, ("If-None-Match", whole.said("etag"))], "");
    assert_eq!(unchanged.status, 304);
    for header in ["etag", "vary", "cache-control"] {
        assert_eq!(unchanged.said(header), whole.said(header));
    }
}

#[test]
fn a_caching_proxy_does_not_pass_a_users_response_to_others() {
    let cell = Locked::with(&["--behind-proxy"]);
    let dir = tempfile::tempdir().unwrap();
    let Some((_nginx, proxy)) = caching_nginx(dir.path(), &cell.server.http) else { return };
    let time = written(&cell.data(&cell.root, "PUT", "/orders/a", "1"));
    for target in ["/orders/a", "/orders", &format!("/orders/a?at={time}"), &format!("/orders?until={time}")]
    {
        assert_eq!(ask(&proxy, "GET", target, &[("Authorization", &bearer(&cell.root))], b"").status, 200);
        problem(&ask(&proxy, "GET", target, &[], b""), 401, "unauthenticated");
    }
}

#[test]
fn pages_lead_on_and_watches_speak_through_a_proxy_with_its_defaults() {
    let table = Table::new();
    for key in ["a", "b", "c"] {
        table.put(key, "1");
    }
    let dir = tempfile::tempdir().unwrap();
    let Some((_nginx, proxy)) = nginx(dir.path(), &table.solo.server.http) else { return };
    for folder in ["", "/some/folder"] {
        let target = format!("{folder}{}?limit=2", table.path());
        let page = ask(&proxy, "GET", &target, &[], b"");
        let link = page.said("link").to_owned();
        let reference = link.strip_prefix('<').unwrap().split_once('>').unwrap().0;
        let next = format!("{folder}/table/{reference}");
        assert_eq!(ask(&proxy, "GET", &next, &[], b"").json()[0]["key"], "c", "{next}");
    }
    for accept in ["application/x-ndjson", "text/event-stream"] {
        let mut stream = TcpStream::connect(&proxy).unwrap();
        // The timeout is far too short for the watch's closed-timestamp events to fill an nginx
        // buffer, so the read fails if nginx buffers the stream.
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let target = format!("{}?watch", table.path());
        stream.write_all(&head("GET", &target, &[("Accept", accept)], b"")).unwrap();
        let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
        lines.find(|line| line.contains("closed")).unwrap();
        let time = table.put("d", &json!(accept).to_string());
        lines.find(|line| line.contains(&time.to_string()) && line.contains(accept)).unwrap();
    }
}

#[test]
fn an_allowed_origin_may_use_the_data_port_with_a_token() {
    let origin = ("Origin", "https://shop.example");
    let cell = Locked::with(&["--allow-origin", origin.1]);
    let (server, root) = (&cell.server, bearer(&cell.root));
    let (token, site) = (("Authorization", &root[..]), ("Sec-Fetch-Site", "cross-site"));
    let is_readable = |reply: &Reply| reply.header("access-control-allow-origin").is_some();

    let preflight = [origin, site, ("Access-Control-Request-Method", "PUT")];
    let reply = ask(&server.http, "OPTIONS", "/missing/a", &preflight, b"");
    assert_eq!((reply.status, reply.said("access-control-allow-origin")), (204, origin.1));
    assert!(!is_readable(&ask(&server.admin, "OPTIONS", "/orders/a", &preflight, b"")));

    written(&ask(&server.http, "PUT", "/orders/a", &[origin, site, token], b"1"));
    let anonymous = ask(&server.http, "GET", "/orders/a", &[origin, site], b"");
    assert!(anonymous.status == 401 && is_readable(&anonymous));
    for (address, origin) in [
        (&server.admin, origin.1),
        (&server.http, "https://shop.example.evil.test"),
        (&server.http, "http://shop.example"),
        (&server.http, "null"),
    ] {
        let headers = [("Origin", origin), site, token];
        problem(&ask(address, "PUT", "/orders/a", &headers, b"2"), 403, "cross-site");
        assert!(!is_readable(&ask(address, "GET", "/orders/a", &headers, b"")));
    }
    assert!(cell.data(&cell.root, "GET", "/orders/a", "").said("vary").contains("Origin"));
}
