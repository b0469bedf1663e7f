use super::*;
use std::assert_matches;

const MACHINE: Available = Available { bytes: 8 << 30, source: LimitSource::Ram };

fn file(text: &str) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("skein.toml"), text).unwrap();
    Config::load(None, dir.path())
}

fn message(result: Result<impl Sized, ConfigError>) -> String {
    match result {
        Ok(_) => panic!("accepted"),
        Err(e) => e.to_string(),
    }
}

#[test]
fn an_etcd_address_that_other_machines_can_reach_requires_authentication() {
    let access = |addr| file(&format!("etcd_addr = ['{addr}']")).unwrap().check(MACHINE).unwrap().access;
    assert_eq!([":2379", "events=0.0.0.0:2379"].map(access), [Access::ThisMachine, Access::Users]);
}

#[test]
fn conflicting_etcd_settings_are_rejected() {
    for (text, error) in [
        ("etcd_addr = [':7070']", "another setting uses this port"),
        ("etcd_addr = [':1', 'a=:1']", "another setting uses this port"),
        ("etcd_addr = [':1', ':2']", "already has an address"),
        ("etcd_addr = ['a_log=:1']", "lowercase letters and digits"),
        ("etcd_addr = ['log=:1']", "reserved"),
        ("advertise_etcd_addr = ['db1:1']", "has no etcd_addr"),
        ("etcd_addr = [':1']\nadvertise_etcd_addr = ['http://db1:1']", "expected host:port"),
    ] {
        assert!(message(file(text).unwrap().check(MACHINE)).contains(error), "{text}");
    }
}

#[test]
fn a_ticket_is_below_the_file_and_flags() {
    let ticket =
        r#"{"name":"db1.example","peer_port":7000,"hail":["0x2=db2.example:7000"],"first_admin":null}"#;
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("tls")).unwrap();
    std::fs::write(dir.path().join("tls/joined.json"), ticket).unwrap();
    let checked = Config::load(None, dir.path()).unwrap().check(MACHINE).unwrap();
    assert!(checked.http_addr.ip().is_unspecified() && checked.needs_https() && checked.trusts_peers);
    assert_eq!(checked.share_http_addr.as_deref(), Some("db1.example:7070"));
    assert_eq!(checked.hail, [(Some(HostId(2)), "db2.example:7000".to_owned())]);
    assert_eq!(checked.peer_addr.unwrap().port(), 7000);
    std::fs::write(dir.path().join("skein.toml"), "http_addr = '127.0.0.4:6070'\npeer_addr = '0.0.0.0:1'")
        .unwrap();
    let checked = Config::load(None, dir.path()).unwrap().check(MACHINE).unwrap();
    assert_eq!(checked.http_addr.to_string(), "127.0.0.4:6070");
    assert_eq!(checked.share_http_addr.as_deref(), Some("db1.example:6070"));
    assert_eq!(checked.peer_addr.unwrap().port(), 1);
    std::fs::write(dir.path().join("skein.toml"), "peer_addr = '127.0.0.4:7000'").unwrap();
    let text = message(Config::load(None, dir.path()).unwrap().check(MACHINE));
    assert!(text.contains("change peer_addr") && !text.contains("skein tickets"), "{text}");
    std::fs::write(dir.path().join("tls/joined.json"), "{").unwrap();
    assert!(message(Config::load(None, dir.path()).map(|_| ())).contains("joined.json"));
}

#[test]
fn the_defaults_are_the_ports_everybody_knows() {
    let dir = tempfile::tempdir().unwrap();
    let checked = Config::load(None, dir.path()).unwrap().check(MACHINE).unwrap();
    assert_eq!((checked.http_addr.port(), checked.admin_addr.port()), (7070, 9990));
    for addr in [Some(checked.http_addr), Some(checked.admin_addr), checked.peer_addr] {
        assert!(addr.unwrap().ip().is_loopback(), "{addr:?}");
    }
    assert_eq!(checked.memory.budget, 2 << 30);
    assert_eq!(checked.request_timeout, Duration::from_secs(5));
    assert!(!checked.solo);
}

#[test]
fn flags_lie_over_the_file_and_the_file_over_the_defaults() {
    let config =
        file("http_addr = '127.0.0.1:1'\nadmin_addr = '127.0.0.1:2'\nrequest_timeout = '7s'\n").unwrap();
    let settings =
        Settings { http_addr: Some("127.0.0.1:3".into()), solo: Some(true), ..Settings::default() };
    let config = config.overlay(&settings);
    assert_eq!(config.http_addr, "127.0.0.1:3");
    assert_eq!(config.admin_addr, "127.0.0.1:2");
    assert_eq!(config.request_timeout, Span(Duration::from_secs(7)));
    assert_eq!(config.memory, Config::default().memory);
    assert!(config.solo);
    let not_solo = Settings { solo: Some(false), ..Settings::default() };
    assert!(!config.overlay(&not_solo).solo);
}

#[test]
fn a_port_alone_is_this_machine_or_for_an_open_server_all_its_addresses() {
    let checked = |addr: &str, open| {
        let config = Config { http_addr: addr.into(), open, ..Config::default() };
        config.check(MACHINE).unwrap().http_addr
    };
    assert_eq!(checked("7071", false), checked(":7071", false));
    assert!(checked(":7071", false).ip().is_loopback());
    assert!(checked(":7071", true).ip().is_unspecified());
}

#[test]
fn no_server_is_on_the_network_by_accident() {
    let public = || Config { admin_addr: "0.0.0.0:9990".into(), ..Config::default() };
    let access = |config: Config| config.check(MACHINE).unwrap().access;
    assert_eq!(access(Config::default()), Access::ThisMachine);
    assert_eq!(access(public()), Access::Users);
    assert_eq!(access(Config { open: true, ..public() }), Access::Everybody);
    let peers = || Config { peer_addr: Some("0.0.0.0:6278".into()), ..Config::default() };
    let text = message(peers().check(MACHINE));
    assert!(text.contains("skein tickets") && text.contains("--open"), "{text}");
    let file = || Some(PathBuf::from("x"));
    let certified = Config { peer_tls_ca: file(), peer_tls_cert: file(), peer_tls_key: file(), ..peers() };
    let checked = certified.check(MACHINE).unwrap();
    assert!(checked.peer_addr.unwrap().ip().is_unspecified() && checked.http_addr.ip().is_loopback());
    let other = Config { hail: vec!["0x1=db1:6278".into()], ..Config::default() };
    let text = message(other.check(MACHINE));
    assert!(text.contains("db1") && text.contains("skein tickets") && text.contains("--open"), "{text}");
}

#[test]
fn a_misspelt_setting_is_named_with_its_line() {
    let text = message(file("solo = true\nhtpp_addr = ':1'\n"));
    assert!(text.contains("line 2") && text.contains("htpp_addr") && text.contains("http_addr"), "{text}");
}

#[test]
fn a_value_of_the_wrong_kind_teaches_the_right_one() {
    let text = message(file("memory = 'lots'\n"));
    assert!(text.contains("25%") && text.contains("line 1"), "{text}");
    let text = message(file("request_timeout = '5'\n"));
    assert!(text.contains("5s"), "{text}");
}

#[test]
fn a_named_file_has_to_exist() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("other.toml");
    assert_matches!(Config::load(Some(&missing), dir.path()), Err(ConfigError::Read { path, .. }) if path == missing);
}

#[test]
fn settings_that_cannot_work_are_refused_with_advice() {
    let cases = [
        (Config { http_addr: ":9990".into(), ..Config::default() }, "different ports"),
        (Config { http_addr: ":70700".into(), ..Config::default() }, "65535"),
        (Config { admin_addr: "localhost".into(), ..Config::default() }, ":7070"),
        (Config { request_timeout: Span(Duration::ZERO), ..Config::default() }, "try 5s"),
        (Config { memory: Memory::Bytes(Bytes(1 << 20)), ..Config::default() }, "128 MiB"),
        (Config { share_http_addr: Some("db1".into()), ..Config::default() }, "host:port"),
        (Config { share_peer_addr: Some("db1".into()), ..Config::default() }, "host:port"),
        (Config { peer_addr: Some(":7070".into()), ..Config::default() }, ":6278 for peers"),
        (Config { hail: vec!["db1".into()], ..Config::default() }, "host:port"),
        (Config { hail: vec!["10.0.0.1".into()], ..Config::default() }, "host:port"),
        (Config { hail: vec!["1=db1.example".into()], ..Config::default() }, "host:port"),
        (Config { find: Some(Find::Lan), ..Config::default() }, "needs a secret_file"),
        (Config { secret_file: Some("/dev/null".into()), ..Config::default() }, "must be at least 16"),
        (Config { secret_file: Some("/no/such".into()), ..Config::default() }, "secret_file (/no/such)"),
        (Config { solo: true, hail_file: Some("a".into()), ..Config::default() }, "hail_file and solo"),
        (Config { hail: vec!["0xZ=db1:6278".into()], ..Config::default() }, "invalid host ID"),
        (Config { hail: vec!["0x1=db1".into()], ..Config::default() }, "host:port"),
        (Config { solo: true, hail: vec!["0x1=db1:6278".into()], ..Config::default() }, "remove one of them"),
        (Config { log_segment: Bytes(1 << 10), ..Config::default() }, "try 64MiB"),
        (Config { log_segment: Bytes((1 << 20) + 1), ..Config::default() }, "4KiB"),
    ];
    for (config, advice) in cases {
        let text = message(config.check(MACHINE));
        assert!(text.contains(advice), "{text}");
    }
}

#[test]
fn peers_are_taken_at_the_usual_port_unless_this_host_is_alone() {
    let peer_addr = |config: Config| config.check(MACHINE).unwrap().peer_addr;
    assert_eq!(peer_addr(Config::default()).map(|addr| addr.port()), Some(6278));
    assert_eq!(peer_addr(Config { solo: true, ..Config::default() }), None);
    let asked = Config { solo: true, peer_addr: Some("127.0.0.1:9".into()), ..Config::default() };
    assert_eq!(peer_addr(asked), "127.0.0.1:9".parse().ok());
    let hail = vec!["0xA=db1:6278".into(), "[::1]:9".into()];
    let hail = Config { hail, open: true, ..Config::default() };
    let expected = vec![(Some(HostId(10)), "db1:6278".to_owned()), (None, "[::1]:9".to_owned())];
    assert_eq!(hail.check(MACHINE).unwrap().hail, expected);
}

#[test]
fn two_free_ports_are_not_the_same_port() {
    let config =
        Config { http_addr: "127.0.0.1:0".into(), admin_addr: "127.0.0.1:0".into(), ..Config::default() };
    let checked = config.check(MACHINE).unwrap();
    assert_eq!(checked.share_http_addr, None);
}

#[test]
fn what_others_are_told_is_what_was_said_or_an_address_they_can_use() {
    let shared = |config: Config| config.check(MACHINE).unwrap().share_http_addr.unwrap();
    assert_eq!(shared(Config { http_addr: "127.0.0.1:7070".into(), ..Config::default() }), "127.0.0.1:7070");
    let wildcard = shared(Config { open: true, ..Config::default() });
    assert!(wildcard.ends_with(":7070") && !wildcard.starts_with('[') && wildcard.len() > 5, "{wildcard}");
    let said = Config { share_http_addr: Some("db1.example.com:80".into()), ..Config::default() };
    assert_eq!(shared(said), "db1.example.com:80");
}

#[test]
fn the_documented_file_is_the_defaults_and_names_every_setting() {
    let text = include_str!("../../../../docs/skein.toml");
    assert_eq!(file(text).unwrap(), Config::default());
    // For an unknown setting, serde's error message lists all valid ones.
    let known = message(file("no_such_setting = 1\n"));
    let (_, known) = known.split_once("expected one of").unwrap();
    let names: Vec<&str> =
        known.split('`').filter(|word| word.contains(|c: char| c.is_ascii_lowercase())).collect();
    assert!(9 < names.len(), "{names:?}");
    for name in names {
        assert!(text.contains(&format!("{name} = ")), "{name} is not in docs/skein.toml");
    }
}

#[test]
fn certificates_for_peers_come_whole_or_not_at_all() {
    let three = "peer_tls_ca = 'a'\npeer_tls_cert = 'b'\npeer_tls_key = 'c'\n";
    let checked = file(three).unwrap().check(MACHINE).unwrap();
    let files = TlsFiles { ca: "a".into(), cert: "b".into(), key: "c".into() };
    assert_eq!(checked.peer_tls, Some(files));
    let text = message(file("peer_tls_cert = 'b'\n").unwrap().check(MACHINE));
    assert!(text.contains("peer_tls_ca") && text.contains("skein cert"), "{text}");
    let settings = Settings { peer_tls_key: Some("d".into()), ..Settings::default() };
    let overlaid = file(three).unwrap().overlay(&settings).check(MACHINE).unwrap();
    assert_eq!(overlaid.peer_tls.unwrap().key, PathBuf::from("d"));
}

#[test]
fn a_secret_opens_the_port_for_peers_and_no_other() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(&secret, "sixteen bytes or more\n").unwrap();
    let text =
        format!("find = 'lan'\nfind_ttl = 3\nsecret_file = {:?}\nhail = ['_skein._tcp.db']", secret.path());
    let checked = file(&text).unwrap().check(MACHINE).unwrap();
    assert!(checked.peer_addr.unwrap().ip().is_unspecified() && checked.trusts_peers);
    assert!(checked.http_addr.ip().is_loopback() && checked.admin_addr.ip().is_loopback());
    assert_eq!((checked.find_ttl, checked.hail), (Some(3), vec![(None, "_skein._tcp.db".to_owned())]));
}

#[test]
fn a_memory_budget_above_the_limit_of_the_container_is_an_error() {
    let container = Available { bytes: 256 << 20, source: LimitSource::Cgroup };
    let check = |text| file(text).unwrap().check(container).map(|_| ());
    assert!(check("memory = '256MiB'").is_ok());
    assert!(message(check("memory = '257MiB'")).contains("exceeds the limit of this container"));
}

#[test]
fn a_memory_budget_above_the_ram_is_an_error_only_if_the_ram_is_known() {
    let check = |available| file("memory = '9GiB'").unwrap().check(available);
    assert!(message(check(MACHINE)).contains("exceeds the RAM of this machine"));
    assert!(check(Available { source: LimitSource::Assumed, ..MACHINE }).is_ok());
}

#[test]
fn the_peer_name_is_validated_and_defaults_to_the_hostname_in_the_ticket() {
    let name = |text: &str| {
        let joined = Joined { name: "db1.example".into(), peer_port: 6278, hail: vec![], first_admin: None };
        file(text).unwrap().join(joined, Path::new("db")).check(MACHINE).unwrap().name
    };
    assert_eq!(name("").as_deref(), Some("db1.example"));
    assert_eq!(name("name = 'db1'").as_deref(), Some("db1"));
    assert!(message(file("name = '0x2'").unwrap().check(MACHINE)).contains("invalid peer name"));
}
