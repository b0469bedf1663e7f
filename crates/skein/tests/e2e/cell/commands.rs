//! Tests of the row commands, `skein console`, completions, man pages, and the notifications for
//! systemd.

use crate::support::start::{Process, Starting};
use crate::support::{Server, get, http, run, run_with_input, said, skein, without_settings};
use skein_testkit::has_programs;
use std::io::{BufRead as _, BufReader};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn with_fruit(dir: &Path) -> Server {
    let server = Server::solo(dir);
    assert_eq!(http(&server.admin, "PUT", "/admin/tables/fruit", &[], "").status, 201);
    server
}

fn printed(output: Output) -> String {
    assert!(output.status.success(), "{}", said(&output));
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

fn fails_with(output: Output, text: &str) {
    assert!(output.status.code() == Some(1) && said(&output).contains(text), "{}", said(&output));
}

#[test]
fn a_row_is_written_read_watched_and_deleted() {
    let root = tempfile::tempdir().unwrap();
    let server = with_fruit(root.path());
    let url = server.url();
    let row = |line: &str| skein().env("SKEIN_URL", &url).args(line.split(' ')).output().unwrap();
    let first = printed(row(r#"put fruit a {"n":12345678901234567890123}"#));
    let mut watch = skein();
    watch.args(["watch", "fruit", "a", "--since", &first, "--url", &url]).stdout(Stdio::piped());
    let mut watch = Process(watch.spawn().unwrap());
    printed(row("put fruit ab -1"));
    let second = printed(row(&format!("put fruit a null --if-unchanged-since {first}")));
    fails_with(row(&format!("put fruit a 3 --if-unchanged-since {first}")), "nothing changed");
    fails_with(row(&format!("delete fruit a --if-unchanged-since {first}")), "nothing changed");
    fails_with(row("put fruit a 3 --create"), "--create");
    fails_with(row("put fruit a hello"), "--type text/plain");
    fails_with(row("get fruits a"), "skein table list");
    assert_eq!(printed(row("get fruit a")), "null");
    let third = printed(row("delete fruit a"));
    assert_eq!(row("get fruit a").status.code(), Some(8));
    assert_eq!(printed(row(&format!("get fruit a --at {first}"))), r#"{"n":12345678901234567890123}"#);
    assert_eq!(
        printed(row("history fruit a")),
        format!("{third}  (deleted)\n{second}  null\n{first}  {{\"n\":12345678901234567890123}}")
    );
    assert_eq!(printed(row("history fruit a --limit 1")), format!("{third}  (deleted)"));
    assert_eq!(row("history fruit b").status.code(), Some(8));
    let lines = BufReader::new(watch.0.stdout.take().unwrap()).lines();
    let mut lines: Vec<String> = lines.take(2).map(Result::unwrap).collect();
    lines.sort();
    assert_eq!(lines, [format!("{second}  a  null"), format!("{third}  a  (deleted)")]);

    let picture = b"\x89PNG\0\n\xff";
    printed(run_with_input(&["put", "fruit", "p", "--type", "image/png", "--url", &url], picture));
    assert_eq!(row("get fruit p").stdout, picture);
    assert!(printed(row("history fruit p")).ends_with("(image/png, 7 bytes)"));
}

#[test]
fn the_console_of_a_locked_cell_is_opened_with_a_token_for_one_hour() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let server = Server::solo(&dir);
    let command = |line: &str| {
        let mut command = skein();
        command.env("SKEIN_ADMIN_URL", server.admin_url()).args(line.split(' '));
        command
    };
    let with_token = |line: &str, token: &str| command(line).env("SKEIN_TOKEN", token).output().unwrap();
    let page = format!("{}/console/", server.admin_url());
    assert_eq!(printed(command("console").env("BROWSER", "false").output().unwrap()), page);

    let ann = printed(command("user add ann --grant all").output().unwrap());
    let bob = printed(with_token("user add bob --grant observe", &ann));
    fails_with(command("console --print").output().unwrap(), "SKEIN_TOKEN");
    fails_with(command("console --print").env("SKEIN_DIR", &dir).output().unwrap(), "--user");
    assert_eq!(printed(with_token("console --print", &bob)), page);

    let url = server.url();
    printed(with_token(&format!("put 0x1 a 1 --url {url}"), &ann));
    assert!(printed(with_token(&format!("history 0x1 a --url {url}"), &ann)).ends_with("Z  by ann  1"));
    fails_with(with_token(&format!("get 0x1 a --url {url}"), "nonsense"), "The token was rejected");
    fails_with(command(&format!("get 0x1 a --url {url}")).output().unwrap(), "set SKEIN_TOKEN to a valid");

    let (browser, opened) = (root.path().join("browser"), root.path().join("opened"));
    std::fs::write(&browser, format!("#!/bin/sh\ncat \"$1\" >{}\n", opened.display())).unwrap();
    std::fs::set_permissions(&browser, std::fs::Permissions::from_mode(0o755)).unwrap();
    let told = printed(
        command("console")
            .env("SKEIN_TOKEN", &ann)
            .env("BROWSER", &browser)
            .env("XDG_RUNTIME_DIR", root.path())
            .output()
            .unwrap(),
    );
    assert_eq!(told, format!("opened {page} in your browser, signed in as ann for one hour"));
    let address =
        crate::support::within(|| std::fs::read_to_string(&opened).ok().filter(|it| !it.is_empty()));
    let token = address.split_once(&format!("url={page}#token=")).unwrap().1.split('"').next().unwrap();
    assert_ne!(token, ann);
    let users = http(
        &server.admin,
        "GET",
        "/admin/access/tokens",
        &[("authorization", &format!("Bearer {token}"))],
        "",
    );
    let users: serde_json::Value = serde_json::from_str(&users.body).unwrap();
    let ends =
        users[0]["tokens"].as_array().unwrap().iter().find_map(|token| token["ends"].as_u64()).unwrap();
    let left = (UNIX_EPOCH + Duration::from_micros(ends)).duration_since(SystemTime::now()).unwrap();
    assert!((3400..=3600).contains(&left.as_secs()), "{left:?}");
}

#[test]
fn shells_complete_the_hosts_and_tables_of_the_running_cell() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init", "--host", "0xA"], root.path());
    assert_eq!(http(&server.admin, "PUT", "/admin/tables/fruit", &[], "").status, 201);
    let bin = Path::new(env!("CARGO_BIN_EXE_skein")).parent().unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    // Each script simulates pressing Tab after $LINE in its shell. Bash splits URLs into words.
    let bash = r#"source <(skein completions bash); COMP_WORDS=(${LINE//:/ : } ""); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        $(complete -p skein | sed 's/.*-F //') ""; echo "${COMPREPLY[@]}""#;
    let zsh = r#"compdef() { completer=$1 }; _describe() { print -l ${(P)${@[-1]}} $other }
        source <(skein completions zsh); words=(${=LINE} ""); CURRENT=$#words; $completer; true"#;
    let fish = r#"skein completions fish | source; complete -C "$LINE ""#;
    for (shell, script) in [("bash", bash), ("zsh", zsh), ("fish", fish)] {
        if !has_programs(&[shell]) {
            continue;
        }
        for (line, offered) in [
            ("skein forget".to_owned(), "0x000000000000000A"),
            ("skein table drop".to_owned(), "fruit"),
            (format!("skein get --url {}", server.url()), "fruit"),
            ("skein atlas".to_owned(), "cancel"),
        ] {
            let mut command = without_settings(Command::new(shell));
            command.args(["-c", script]).env("PATH", &path).env("LINE", &line);
            let output = command.env("SKEIN_ADMIN_URL", server.admin_url()).output().unwrap();
            assert!(said(&output).contains(offered), "{shell}: {line}: {}", said(&output));
        }
    }
}

#[test]
fn every_command_has_a_man_page_with_its_examples() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("man1");
    printed(run(&["man", dir.to_str().unwrap()]));
    let page = |name: &str| std::fs::read_to_string(dir.join(name));
    assert!(page("skein.1").unwrap().contains("Exit codes"));
    assert!(page("skein-atlas.1").unwrap().contains(".nf\n\\&Examples:\n\\&  skein atlas show\n"));
    assert!(page("skein-atlas-apply.1").unwrap().contains("\\-\\-detach"));
    assert!(page("skein-demo-sweeper.1").is_err());
}

#[test]
fn systemd_hears_when_a_server_is_ready_and_when_it_stops() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("notify").display().to_string();
    let file = (UnixDatagram::bind(&file).unwrap(), file);
    let unnamed = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&file.1).unwrap()).unwrap();
    let unnamed = (unnamed, format!("@{}", file.1));
    // A peer without an atlas also counts as started, although it serves no rows.
    for ((socket, name), flags, health) in
        [(file, &["--init", "--solo"][..], 200), (unnamed, &["--init"], 503)]
    {
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let hear = || {
            let mut bytes = [0; 100];
            let length = socket.recv(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes[..length]).into_owned()
        };
        let mut command = skein();
        command.env("NOTIFY_SOCKET", name);
        let starting = Starting::spawn_as(command, flags, &root.path().join(health.to_string()));
        assert_eq!(hear(), "READY=1");
        let server = starting.ready().unwrap();
        assert_eq!(get(&server.admin, "/health/ready").status, health);
        server.stop();
        assert_eq!(hear(), "STOPPING=1");
    }
}
