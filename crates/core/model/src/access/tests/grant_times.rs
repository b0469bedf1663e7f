//! Tests of the time from which a grant lets its user read.

use super::*;
use crate::TxClock;
use std::sync::Arc;

const A: TableRef = TableRef::Table(TableId(10));
const ISSUER: &str = "issuer acme { url: u; audience: skein; roles: groups; keys: k; };";

/// Applies the lists at the times 0, 1, 2 and so on. The first one has no recorded times.
fn applied(lists: &[&str]) -> (AccessState, GrantTimes) {
    let (mut access, mut times) = (state(lists[0]), GrantTimes::default());
    for (text, now) in lists[1..].iter().zip(1..) {
        let next = access.put_list(text, None, table).unwrap();
        times = times.after_change(&access, &next, TxClock(now));
        access = next;
    }
    (access, times)
}

/// The floors of the user `u` for the row `x1`, and for the rows from `x` to before `z`.
fn floors(lists: &[&str]) -> [u64; 2] {
    let (access, times) = applied(lists);
    let actions = [Action::Get(A, b"x1"), Action::Read { table: A, start: b"x", end: Some(b"z") }];
    actions.map(|action| times.floor(&principal(&access, "u"), &action).0)
}

#[test]
fn a_grant_keeps_its_time_for_as_long_as_it_is_covered() {
    let (read, all) = ("user u { read a; };", "user u { read *; };");
    assert_eq!(floors(&[read, read, read]), [0, 0]);
    assert_eq!(floors(&["", read, read]), [1, 1]);
    assert_eq!(floors(&[read, "user u { write a; };", read]), [2, 2]);
    assert_eq!(floors(&[read, "", read]), [2, 2]);
    assert_eq!(floors(&["", all, read]), [1, 1]);
    assert_eq!(floors(&[read, all]), [1, 1]);
    assert_eq!(floors(&["user u { all; };", read]), [1, 1]);
    assert_eq!(floors(&["user u { get a; };", "user u { get a; read a; };"]), [0, 1]);
}

#[test]
fn a_range_has_the_latest_floor_of_its_prefixes() {
    let (x, both) = (r#"user u { read a/"x"; };"#, r#"user u { read a/"x"; read a/"y"; };"#);
    assert_eq!(floors(&["", x, both]), [1, 2]);
    assert_eq!(floors(&[both, r#"user u { read a/"x"; read a/"y"; read a; };"#]), [0, 0]);
    assert_eq!(floors(&["", "user u { read a; };", both]), [1, 1]);
}

#[test]
fn a_role_counts_from_the_later_of_its_grant_and_the_membership() {
    let member = "role r { read a; }; user u { r; };";
    assert_eq!(floors(&[member, member]), [0, 0]);
    assert_eq!(floors(&["role r { read a; }; user u { };", member, member]), [1, 1]);
    assert_eq!(floors(&["", "role r { }; user u { r; };", member]), [2, 2]);
    assert_eq!(floors(&["", member, "user u { read a; };"]), [1, 1]);
}

#[test]
fn the_history_permission_lifts_the_floor_only_while_it_is_granted() {
    let with = "user u { read a; history a; };";
    assert_eq!(floors(&["", with]), [0, 0]);
    assert_eq!(floors(&["", with, "user u { read a; };"]), [1, 1]);
    assert_eq!(floors(&["", r#"user u { read a; history a/"x"; };"#]), [0, 1]);
    assert!(state(with).grants_history());
    assert!(!principal(&state("user u { history a; };"), "u").allows(&Action::Get(A, b"x")));
    assert!(!state("role history { read a; }; user u { history; };").grants_history());
}

#[test]
fn a_jwt_reaches_back_to_when_it_was_issued_unless_its_role_is_older_than_the_record() {
    let floor = |lists: &[&str], issued| {
        let (access, times) = applied(lists);
        let login = Login {
            token: Box::default(),
            issuer: "acme".into(),
            rules: access.issuer("u").unwrap().1.clone(),
            subject: "ann".into(),
            roles: vec!["r".into()],
            issued: TxClock(issued),
            ends: TxClock(100),
            keys_version: 0,
        };
        times.floor(&access.log_in(Arc::new(login), TxClock(50)).unwrap(), &Action::Get(A, b"x")).0
    };
    let (role, both) = ("role r { read a; };", &format!("role r {{ read a; }}; {ISSUER}")[..]);
    assert_eq!(floor(&[both, both], 7), 0);
    assert_eq!([floor(&[ISSUER, both], 0), floor(&[ISSUER, both], 7)], [1, 7]);
    assert_eq!(floor(&[role, role, both], 0), 2);
}
