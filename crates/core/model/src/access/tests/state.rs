use super::*;
use crate::TxClock;
use crate::limits::TOKENS_PER_USER_MAX;
use std::sync::Arc;

const NOW: TxClock = TxClock(1_000);

fn login(state: &AccessState, token: &NewToken, now: u64) -> Result<String, LoginError> {
    state.authenticate(token.id, &token.hash, TxClock(now)).map(|user| user.name().to_owned())
}

#[test]
fn a_token_identifies_its_user_until_it_ends() {
    let users = state("user web { }; user me { all; };");
    let (web, me) = (new_token(1, "web"), NewToken { ends: Some(TxClock(2_000)), ..new_token(2, "me") });
    let state = users.add_token(&web, NOW).unwrap().add_token(&me, NOW).unwrap();
    assert_eq!(login(&state, &web, 1_000).as_deref(), Ok("web"));
    assert_eq!(login(&state, &me, 1_999).as_deref(), Ok("me"));
    assert_eq!(login(&state, &me, 2_000), Err(LoginError::Expired));
    // A wrong secret gives the same error whether the token is valid, expired or nonexistent.
    for id in [web.id, me.id, new_token(3, "").id] {
        assert_eq!(state.authenticate(id, &SecretHash([9; 32]), TxClock(5_000)), Err(LoginError::Unknown));
    }
    assert_eq!(state.authenticate(web.id, &me.hash, NOW), Err(LoginError::Unknown));
    // Once removed, the token stays invalid even though the clock was set back.
    assert_eq!(state.expire(TxClock(1_999)), None);
    let state = state.expire(TxClock(2_000)).unwrap();
    assert_eq!(login(&state, &me, 1_500), Err(LoginError::Unknown));
    assert_eq!(login(&state, &web, u64::MAX).as_deref(), Ok("web"));
}

fn day(number: u64) -> TxClock {
    TxClock(number * 86_400_000_000)
}

#[test]
fn an_expired_token_warns_until_it_is_replaced_or_revoked() {
    let web = NewToken { ends: Some(day(90)), ..new_token(1, "web") };
    let live = state("user web { }; user me { };").add_token(&web, NOW).unwrap();
    let warning = [(web.id, day(90))];
    assert!(live.expiring_tokens(day(70)).is_empty());
    assert_eq!(live.expiring_tokens(day(80)), warning);
    let expired = live.expire(day(90)).unwrap().add_token(&new_token(2, "me"), day(91)).unwrap();
    assert_eq!(expired.expiring_tokens(day(91)), warning);
    assert_eq!(expired.expire(day(92)), None);
    // Setting the clock back revives neither the token nor a connection that used it.
    let principal = live.authenticate(web.id, &web.hash, NOW).unwrap();
    assert_eq!(login(&expired, &web, NOW.0), Err(LoginError::Unknown));
    assert_eq!(expired.renew(&principal, NOW), Err(LoginError::Expired));
    for cleared in [expired.revoke_token(web.id), expired.add_token(&new_token(3, "web"), day(92))] {
        assert!(cleared.unwrap().expiring_tokens(day(92)).is_empty());
    }
}

#[test]
fn an_expired_token_leaves_no_tombstone_if_it_was_short_lived_or_replaced() {
    let session = NewToken { ends: Some(day(1)), ..new_token(1, "me") };
    let old = NewToken { ends: Some(day(90)), ..new_token(2, "web") };
    let state = state("user web { }; user me { };").add_token(&session, NOW).unwrap();
    let state = state.add_token(&old, NOW).unwrap().add_token(&new_token(3, "web"), day(80)).unwrap();
    assert!(state.expiring_tokens(day(90)).is_empty());
    assert_eq!(state.expire(day(90)).unwrap().tokens().count(), 1);
}

#[test]
fn revoked_tokens_are_unknown() {
    let state = state("user web { }; user me { };");
    let tokens = [new_token(1, "web"), new_token(2, "web"), new_token(3, "me")];
    let state = tokens.iter().fold(state, |state, token| state.add_token(token, NOW).unwrap());
    let one = state.revoke_token(tokens[0].id).unwrap();
    assert_eq!(tokens.each_ref().map(|it| login(&one, it, 1_000).is_ok()), [false, true, true]);
    let unknown = AccessRefusal::UnknownToken { id: tokens[0].id };
    assert_eq!(one.revoke_token(tokens[0].id), Err(unknown));
    let user = state.revoke_user("web").unwrap();
    assert_eq!(tokens.each_ref().map(|it| login(&user, it, 1_000).is_ok()), [false, false, true]);
    // Revoking a user who has no tokens still advances the version, because the user may have
    // queued calls.
    assert!(user.version() < user.revoke_user("web").unwrap().version());
    assert_eq!(user.revoke_user("web1"), Err(AccessRefusal::UnknownUser { user: "web1".into() }));
    assert!(state.version() < one.version() && state.version() < user.version());
}

#[test]
fn a_principal_is_renewed_until_its_token_ends() {
    let token = NewToken { ends: Some(TxClock(2_000)), ..new_token(1, "web") };
    let first = state("user web { all; };").add_token(&token, NOW).unwrap();
    let web = first.authenticate(token.id, &token.hash, NOW).unwrap();
    assert_eq!((web.token(), web.ends()), (Some(token.id), Some(TxClock(2_000))));
    assert_eq!(first.renew(&web, NOW), Ok(web.clone()));
    assert_eq!(first.renew(&web, TxClock(2_000)), Err(LoginError::Expired));
    let second = first.put_list("user web { }; user me { };", None, table).unwrap();
    let renewed = second.renew(&web, NOW).unwrap();
    assert!(web.allows(&Action::Observe) && !renewed.allows(&Action::Observe));
    assert_eq!(renewed.version(), second.version());
    let third = second.revoke_token(token.id).unwrap();
    assert_eq!(third.renew(&renewed, NOW), Err(LoginError::Unknown));
    // Reusing the token ID for another user must not make the old principal valid again.
    let other = third.add_token(&NewToken { user: "me".into(), ..token }, NOW).unwrap();
    assert_eq!(other.renew(&renewed, NOW), Err(LoginError::Unknown));
    let server = Principal::internal("recovery");
    assert_eq!(other.renew(&server, NOW), Ok(server));
}

#[test]
fn the_first_administrator_stays_known_once_the_list_names_it() {
    let token = new_token(1, FIRST_ADMIN);
    let before = Principal::first_admin(token.id);
    let state = state("user admin { all; };").add_token(&token, NOW).unwrap();
    assert_eq!(state.renew(&before, NOW).unwrap().name(), FIRST_ADMIN);
    let revoked = state.revoke_token(token.id).unwrap();
    assert_eq!(revoked.renew(&before, NOW), Err(LoginError::Unknown));
}

#[test]
fn a_token_replaces_another_one_with_some_overlap() {
    let old = new_token(1, "web");
    let state = state("user web { }; user me { };").add_token(&old, NOW).unwrap();
    let replaced = |ends| Some(Replaced { id: old.id, ends: TxClock(ends) });
    let new = NewToken { replaces: replaced(3_000), ..new_token(2, "web") };
    let both = state.add_token(&new, NOW).unwrap();
    assert_eq!(login(&both, &old, 2_999).as_deref(), Ok("web"));
    assert_eq!(login(&both, &old, 3_000), Err(LoginError::Expired));
    assert_eq!(login(&both, &new, 3_000).as_deref(), Ok("web"));
    assert_eq!(both.tokens().find(|(id, _)| *id == new.id).unwrap().1.replaces, Some(old.id));
    // A second replacement does not extend the validity of the old token.
    let third = NewToken { replaces: replaced(9_000), ..new_token(3, "web") };
    assert_eq!(login(&both.add_token(&third, NOW).unwrap(), &old, 3_000), Err(LoginError::Expired));
    // With no overlap period, the old token expires immediately.
    let at_once = NewToken { replaces: replaced(NOW.0), ..new_token(2, "web") };
    assert_eq!(login(&state.add_token(&at_once, NOW).unwrap(), &old, 0), Err(LoginError::Unknown));
    let other_user = NewToken { user: "me".into(), ..new };
    assert_eq!(state.add_token(&other_user, NOW), Err(AccessRefusal::UnknownToken { id: old.id }));
}

#[test]
fn tokens_that_make_no_sense_are_refused() {
    let mut state = state("user web { };");
    let add = |state: &AccessState, token: &NewToken| state.add_token(token, NOW);
    assert_eq!(add(&state, &new_token(1, "me")), Err(AccessRefusal::UnknownUser { user: "me".into() }));
    let late = NewToken { ends: Some(NOW), ..new_token(1, "web") };
    assert_eq!(add(&state, &late), Err(AccessRefusal::EndsInThePast { ends: NOW, now: NOW }));
    for n in 0..TOKENS_PER_USER_MAX as u8 {
        state = add(&state, &NewToken { ends: Some(TxClock(2_000)), ..new_token(n, "web") }).unwrap();
    }
    let first = new_token(0, "web");
    assert_eq!(add(&state, &first), Err(AccessRefusal::TokenExists { id: first.id }));
    let one_more = new_token(99, "web");
    assert_eq!(add(&state, &one_more), Err(AccessRefusal::TooManyTokens { user: "web".into() }));
    assert!(state.add_token(&one_more, TxClock(2_000)).is_ok(), "expired tokens do not count");
}

#[test]
fn of_two_changes_at_once_one_is_refused() {
    let first = state("user web { };");
    let with_token = first.add_token(&new_token(1, "web"), NOW).unwrap();
    assert_eq!(with_token.list_version(), first.list_version(), "tokens do not change the list");
    let second = with_token.put_list("user me { };", Some(1), table).unwrap();
    assert_eq!((second.version(), second.list_version(), second.text()), (3, 3, "user me { };"));
    let refused = second.put_list("user you { };", Some(1), table);
    assert_eq!(refused, Err(AccessRefusal::Stale { current: 3, expected: 1 }));
    assert_eq!(AccessState::default().put_list("", Some(0), table).unwrap().list_version(), 1);
}

#[test]
fn a_removed_user_keeps_its_number_and_loses_its_tokens() {
    let token = new_token(1, "bob");
    let before = state("user bob { }; user eve { };").add_token(&token, NOW).unwrap();
    let without = before.put_list("user eve { }; user ann { };", None, table).unwrap();
    assert_eq!(login(&without, &token, 1_000), Err(LoginError::Unknown));
    assert_eq!(without.users().collect::<Vec<_>>(), [(UserNumber(2), "eve"), (UserNumber(3), "ann")]);
    assert_eq!(without.user_name(UserNumber(1)), "bob");
    let unknown = [UserNumber(0), UserNumber(4), UserNumber::LOCAL_KEY];
    assert_eq!(unknown.map(|number| without.user_name(number)), ["#0", "#4", "local key"]);
    let again = without.put_list("user bob { };", None, table).unwrap();
    assert_eq!(again.users().collect::<Vec<_>>(), [(UserNumber(1), "bob")]);
    assert_eq!(login(&again, &token, 1_000), Err(LoginError::Unknown));
}

#[test]
fn unknown_tables_are_refused_with_their_place() {
    let refused = AccessState::default().put_list("user u {\n  read a; write fruit;\n};", None, table);
    let detail = "\
Unknown table fruit (define it in the schema first) at line 2
  read a; write fruit;
                ^

";
    assert_eq!(refused, Err(AccessRefusal::BadList { detail: detail.into() }));
}

#[test]
fn a_renamed_table_moves_no_right() {
    let state = state("user u { read a; };");
    let state = state.add_token(&new_token(1, "u"), NOW).unwrap();
    let again: AccessState = postcard::from_bytes(&postcard::to_vec(&state).unwrap()).unwrap();
    assert_eq!(again, state);
    // The stored state knows the table's ID, so the schema is not consulted again.
    let user = again.authenticate(new_token(1, "u").id, &new_token(1, "u").hash, NOW).unwrap();
    assert!(user.allows(&Action::Get(TableRef::Table(TableId(10)), b"")));
    // The name now refers to a different table. The permissions stay bound to the original table
    // until the name is removed from the access list.
    let renamed = |name: &str| (name == "a").then_some(TableId(77));
    let moved = AccessRefusal::TableMoved { table: "a".into() };
    assert_eq!(again.put_list(again.text(), None, renamed), Err(moved));
    let without = again.put_list("user u { };", None, renamed).unwrap();
    let with = without.put_list(again.text(), None, renamed).unwrap();
    let user = with.authenticate(new_token(1, "u").id, &new_token(1, "u").hash, NOW).unwrap();
    let allowed = [10, 77].map(|id| user.allows(&Action::Get(TableRef::Table(TableId(id)), b"")));
    assert_eq!(allowed, [false, true]);
}

#[test]
fn a_state_comes_back_as_it_was_stored_and_damage_is_refused() {
    let old = new_token(1, "u");
    let replaces = Some(Replaced { id: old.id, ends: TxClock(9_000) });
    let text = "role r { read a/\"x\"; }; user u { r; write *; limit: 5/s; }; user gone { };";
    let state = state(text).add_token(&old, NOW).unwrap();
    let state = state.add_token(&NewToken { replaces, ..new_token(2, "u") }, NOW).unwrap();
    let state = state.put_list(&text.replace(" user gone { };", ""), None, table).unwrap();
    let bytes = postcard::to_vec(&state).unwrap();
    assert_eq!(postcard::from_bytes(&bytes), Ok(state.clone()));
    assert_eq!(
        postcard::from_bytes(&postcard::to_vec(&AccessState::default()).unwrap()),
        Ok(AccessState::default())
    );
    for at in 0..bytes.len() {
        assert!(postcard::from_bytes::<AccessState>(&bytes[..at]).is_err());
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        if let Ok(other) = postcard::from_bytes::<AccessState>(&damaged) {
            let again = postcard::to_vec(&other).unwrap();
            assert_eq!(postcard::from_bytes(&again), Ok(other));
        }
    }
}

#[test]
fn nothing_secret_is_printed() {
    let token = new_token(0xab, "u");
    let state = state("user u { };").add_token(&token, NOW).unwrap();
    for told in [format!("{state:?}"), format!("{token:?}")] {
        assert!(told.contains("SecretHash(..)"), "{told}");
        assert!(!told.contains("171"), "{told}");
    }
}

#[test]
fn a_certificate_identifies_its_user_for_as_long_as_the_list_says_so() {
    let clerk = "role clerk { read a; };";
    let before = state(&format!("{clerk} user till {{ cert: \"spiffe://acme/till\"; clerk; }};"));
    let till = before.of_certificate("spiffe://acme/till").unwrap();
    assert_eq!((till.name(), till.number(), till.is_anonymous()), ("till", Some(UserNumber(1)), false));
    assert!(till.allows(&Action::Get(TableRef::Table(TableId(10)), b"k")));
    assert_eq!(before.of_certificate("till"), None);
    let after = before.put_list(&format!("{clerk} user till {{ clerk; }};"), None, table).unwrap();
    assert_eq!(after.renew(&till, TxClock(9)), Err(LoginError::Unknown));
}

#[test]
fn an_issuers_user_has_its_roles_and_gets_a_number_before_it_writes() {
    let issuer = "issuer acme { url: \"https://login\"; audience: skein; roles: groups; keys: k; };";
    let list = format!("role clerk {{ read a; }}; {issuer} user ann {{ }};");
    let before = state(&list);
    let login = Arc::new(Login {
        token: Box::default(),
        issuer: "acme".into(),
        rules: before.issuer("https://login").unwrap().1.clone(),
        subject: "ann".into(),
        roles: vec!["clerk".into(), "undefined".into()],
        issued: TxClock::ZERO,
        ends: TxClock(100),
        keys_version: 0,
    });
    assert_eq!(before.issuer("https://login").unwrap().0, "acme");
    let ann = before.log_in(login.clone(), TxClock(99)).unwrap();
    assert_eq!((ann.name(), ann.number(), ann.ends()), ("acme:ann", None, Some(TxClock(100))));
    assert!(ann.allows(&Action::Get(TableRef::Table(TableId(10)), b"k")) && !ann.allows(&Action::Observe));
    assert_eq!(before.log_in(login, TxClock(100)), Err(LoginError::Expired));

    let numbered = before.number_user("acme:ann").unwrap().unwrap();
    assert_eq!(numbered.number_user("acme:ann"), Ok(None));
    let ann = numbered.renew(&ann, TxClock(99)).unwrap();
    assert_eq!(ann.number(), Some(UserNumber(2)));
    assert_eq!(numbered.user_name(UserNumber(2)), "acme:ann");
    let without = numbered.put_list("user ann { };", None, table).unwrap();
    assert_eq!(without.renew(&ann, TxClock(99)), Err(LoginError::Unknown));
    assert_eq!(without.user_name(UserNumber(2)), "acme:ann");
}
