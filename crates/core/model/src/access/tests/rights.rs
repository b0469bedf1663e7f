use super::*;
use crate::{KeyRange, TxClock};
use proptest::prelude::*;

const A: TableRef = TableRef::Table(TableId(10));
const B: TableRef = TableRef::Table(TableId(11));
const UNNAMED: TableRef = TableRef::Table(TableId(99));

fn get(table: TableRef, key: &[u8]) -> Action<'_> {
    Action::Get(table, key)
}

fn write(table: TableRef, key: &[u8]) -> Action<'_> {
    Action::Write(table, key)
}

fn read<'a>(table: TableRef, start: &'a [u8], end: Option<&'a [u8]>) -> Action<'a> {
    Action::Read { table, start, end }
}

const CELL_ACTIONS: [Action<'static>; 5] =
    [Action::Observe, Action::Operate, Action::Schema, Action::Backup, Action::Access];

#[test]
fn the_right_to_copy_a_group_allows_nothing_else() {
    let text = "user osl { copy shop; };\n";
    let osl = principal(&state(text), "osl");
    assert!(osl.allows(&Action::Copy("shop")) && !osl.allows(&Action::Copy("mail")));
    assert!(!CELL_ACTIONS.iter().chain([&get(A, b"k")]).any(|action| osl.allows(action)));
    assert_eq!(list(text).to_string(), text);
}

#[test]
fn a_right_allows_this_and_nothing_else() {
    let actions = [
        ("get a", get(A, b"k")),
        ("get b", get(B, b"k")),
        ("get catalog", get(TableRef::Catalog, b"k")),
        ("get unnamed", get(UNNAMED, b"k")),
        ("scan a", read(A, b"", None)),
        ("scan x* of a", read(A, b"x", Some(b"y"))),
        ("write a", write(A, b"k")),
        ("write x of a", write(A, b"x1")),
        ("write catalog", write(TableRef::Catalog, b"k")),
        ("hold a", Action::Hold(A, b"k")),
        ("observe", Action::Observe),
        ("operate", Action::Operate),
        ("schema", Action::Schema),
        ("backup", Action::Backup),
        ("access", Action::Access),
    ];
    let reads = ["get a", "get b", "get catalog", "get unnamed", "scan a", "scan x* of a", "hold a"];
    let all = actions.map(|(name, _)| name);
    let cases: [(&str, &[&str]); 16] = [
        ("", &[]),
        ("get a", &["get a", "hold a"]),
        ("read a", &["get a", "scan a", "scan x* of a", "hold a"]),
        ("write a", &["write a", "write x of a", "hold a"]),
        ("read a/\"x\"", &["scan x* of a"]),
        ("write a/\"x\"", &["write x of a"]),
        ("read catalog", &["get catalog"]),
        ("read *", &reads),
        ("write *", &["write a", "write x of a", "write catalog", "hold a"]),
        ("observe", &["observe"]),
        ("operate", &["operate"]),
        ("schema", &["schema"]),
        ("backup", &["backup"]),
        ("access", &all),
        ("all", &all),
        ("clerk", &["get b", "write catalog"]),
    ];
    for (right, allowed) in cases {
        let text = format!("role clerk {{ get b; write catalog; }}; user u {{ {right}; }};");
        let user = principal(&state(&text.replace("{ ; }", "{ }")), "u");
        for (name, action) in &actions {
            assert_eq!(user.allows(action), allowed.contains(name), "{right:?} and {name}");
            assert_eq!(user.check(action).is_ok(), allowed.contains(name), "{right:?} and {name}");
        }
    }
}

#[test]
fn a_scan_stays_within_the_granted_keys() {
    let state = state(r#"role r { read a/"w"; }; user u { r; read a/"v"; read a/"y\xff"; read b/"\xff"; };"#);
    let user = principal(&state, "u");
    for (start, end, allowed) in [
        ("v", Some("w"), true),
        ("v1", Some("v2"), true),
        // Together the two prefixes cover this range.
        ("v", Some("x"), true),
        ("v", Some("x\0"), false),
        ("v", None, false),
        ("u", Some("w"), false),
        ("v2", Some("v1"), true),
        ("v", Some(""), true),
        // An empty range must not reveal whether the table exists.
        ("x", Some("a"), false),
        ("", Some(""), false),
    ] {
        let action = read(A, start.as_bytes(), end.map(str::as_bytes));
        assert_eq!(user.allows(&action), allowed, "{start:?} {end:?}");
    }
    assert!(user.allows(&read(A, b"y\xff", Some(b"z"))));
    assert!(!user.allows(&read(A, b"y\xff", Some(b"z\0"))));
    assert!(user.allows(&read(B, b"\xff", None)), "no key follows that prefix");
    assert!(!user.allows(&read(B, b"\xfe", None)));
}

#[test]
fn a_refusal_names_the_keys_that_are_allowed() {
    let user = principal(&state(r#"user web { read a/"web:"; read a/"x"; };"#), "web");
    let refused = user.check(&read(A, b"", None)).unwrap_err();
    assert_eq!(refused.allowed, Some(KeyRange::of_prefix(b"web:")));
    let told = "user web needs the permission \"read\" for this request, but has it only for keys from \"web:\" to before \"web;\"";
    assert_eq!(refused.to_string(), told);
    assert_eq!(user.check(&get(A, b"web;")).unwrap_err().allowed, Some(KeyRange::of_prefix(b"x")));
    assert_eq!(user.check(&get(A, b"z")).unwrap_err().allowed, Some(KeyRange::of_prefix(b"web:")));
    let refused = user.check(&write(A, b"web:")).unwrap_err();
    assert_eq!((refused.needs, &refused.allowed), ("write", &None));
    let told = "user web needs the permission \"write\" for this request; an administrator can add it to the access list";
    assert_eq!(refused.to_string(), told);
}

#[test]
fn a_user_knows_its_tables() {
    let state =
        state(r#"user u { write a/"x"; }; user o { observe; }; user s { schema; }; user b { backup; };"#);
    let known = |user| [A, B, TableRef::Catalog].map(|table| principal(&state, user).knows(table));
    assert_eq!(known("u"), [true, false, false]);
    assert_eq!(known("o"), [true; 3]);
    assert_eq!(known("s"), [true; 3]);
    assert_eq!(known("b"), [false; 3]);
}

#[test]
fn the_server_itself_and_users_of_an_open_cell_may_do_everything() {
    for user in [Principal::internal("recovery"), Principal::open(7)] {
        assert!(CELL_ACTIONS.iter().all(|action| user.allows(action)));
        assert!(user.allows(&read(UNNAMED, b"", None)) && user.allows(&write(TableRef::Catalog, b"k")));
        assert!(user.knows(A) && user.number().is_none() && user.limit().is_none());
    }
    assert_eq!(Principal::internal("recovery").name(), "recovery");
    assert_eq!(Principal::open(7).version(), 7);
}

// A minimal reference implementation of the rules.

/// A permission in source form: keyword, table name and prefix. The last two are empty unless it is
/// a row permission.
type Written = (&'static str, &'static str, Vec<u8>);

fn holds((word, table, prefix): &Written, wanted: &[&str], place: TableRef, key: &[u8]) -> bool {
    let same_table = match place {
        TableRef::Catalog => *table == "catalog",
        TableRef::Table(id) => super::table(table) == Some(id),
    };
    ["all", "access"].contains(word)
        || (wanted.contains(word) && (*table == "*" || same_table) && key.starts_with(prefix))
}

/// All short keys over a small alphabet. With the test prefixes, every gap between granted ranges
/// starts at one of these keys.
fn keys() -> Vec<Vec<u8>> {
    let mut keys = vec![Vec::new()];
    let mut from = 0;
    for _ in 0..3 {
        let longer: Vec<Vec<u8>> = keys[from..]
            .iter()
            .flat_map(|key| b"\0\x01abc\xff".map(|byte| [&key[..], &[byte]].concat()))
            .collect();
        from = keys.len();
        keys.extend(longer);
    }
    keys
}

fn oracle(granted: &[Written], action: &Action<'_>, keys: &[Vec<u8>]) -> bool {
    let any =
        |wanted: &[&str], table, key: &[u8]| granted.iter().any(|right| holds(right, wanted, table, key));
    let cell = |word| granted.iter().any(|(it, ..)| [word, "all", "access"].contains(it));
    match *action {
        Action::Get(table, key) => any(&["get", "read"], table, key),
        Action::Write(table, key) => any(&["write"], table, key),
        Action::Hold(table, key) => any(&["get", "read", "write"], table, key),
        Action::Read { table, start, end } => {
            let in_range = |key: &&Vec<u8>| start <= &key[..] && end.is_none_or(|end| &key[..] < end);
            any(&["read"], table, start) && keys.iter().filter(in_range).all(|key| any(&["read"], table, key))
        }
        Action::Observe => cell("observe"),
        Action::Operate => cell("operate"),
        Action::Schema => cell("schema"),
        Action::Backup => cell("backup"),
        Action::Access => cell("access"),
        Action::Copy(_) | Action::Call(_) => cell("access"),
    }
}

fn any_right() -> impl Strategy<Value = Written> {
    let prefix = prop::collection::vec(prop::sample::select(b"\0ab\xff".to_vec()), 0..3);
    let rows = (
        prop::sample::select(vec!["get", "read", "read", "read", "write"]),
        prop::sample::select(vec!["a", "a", "a", "b", "catalog", "*"]),
        prefix,
    );
    let rows = rows.prop_map(|(word, table, prefix)| {
        let prefix = if table == "*" { Vec::new() } else { prefix };
        (word, table, prefix)
    });
    let cell = prop::sample::select(vec!["observe", "operate", "schema", "backup", "access", "all"]);
    prop_oneof![20 => rows, 1 => cell.prop_map(|word| (word, "", Vec::new()))]
}

fn written((word, table, prefix): &Written) -> String {
    let bytes: String = prefix.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let prefix = if prefix.is_empty() { String::new() } else { format!("/\"{bytes}\"") };
    format!("{word} {table}{prefix}; ")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn rights_agree_with_a_naive_oracle(
        own in prop::collection::vec(any_right(), 0..5),
        roles in prop::collection::vec(prop::collection::vec(any_right(), 0..4), 0..3),
        start in prop::sample::select(keys()),
        end in prop::option::of(prop::sample::select(keys())),
    ) {
        let mut text = String::new();
        let mut rules: String = own.iter().map(written).collect();
        for (n, granted) in roles.iter().enumerate() {
            text.push_str(&format!("role r{n} {{ {} }};\n", granted.iter().map(written).collect::<String>()));
            rules.push_str(&format!("r{n}; "));
        }
        // Add a second user with all permissions, which must not affect the results for user `u`.
        text.push_str(&format!("user u {{ {rules} }};\nuser v {{ all; }};\n"));
        let user = principal(&state(&text), "u");
        let granted = [own, roles.concat()].concat();
        let keys = keys();
        for table in [A, B, TableRef::Catalog, UNNAMED] {
            let key = &start[..];
            for action in [
                get(table, key),
                write(table, key),
                Action::Hold(table, key),
                read(table, key, end.as_deref()),
                read(table, key, None),
            ] {
                prop_assert_eq!(user.allows(&action), oracle(&granted, &action, &keys), "{:?}\n{}", action, text);
            }
        }
        // Also use short keys as bounds. Unlike random keys, they often coincide with the bounds of
        // granted ranges.
        let short = || keys.iter().take_while(|key| key.len() < 2);
        let ranges = short().flat_map(|start| short().map(move |end| read(A, start, Some(end))));
        for action in ranges.chain(CELL_ACTIONS) {
            prop_assert_eq!(user.allows(&action), oracle(&granted, &action, &keys), "{:?}\n{}", action, text);
        }
    }
}

#[test]
fn a_limit_belongs_to_the_principal() {
    let state = state("user u { limit: 20/s; };");
    assert_eq!(principal(&state, "u").limit(), NonZeroU32::new(20));
    assert_eq!(principal(&state, "u").number(), Some(UserNumber(1)));
    assert!(state.authenticate(new_token(1, "u").id, &SecretHash([1; 32]), TxClock(1)).is_err());
}
