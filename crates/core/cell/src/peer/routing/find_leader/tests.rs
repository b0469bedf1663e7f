use super::*;
use std::assert_matches;
use std::cell::RefCell;

const GROUP: RaftGroupId = RaftGroupId(1);
const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];

fn id() -> TxId {
    "abc".parse().unwrap()
}

fn request<'a>(id: Option<&'a TxId>, secs: u64) -> RoutedRequest<'a> {
    RoutedRequest {
        group: GROUP,
        hosts: &HOSTS,
        id,
        deadline: Instant::now() + Duration::from_secs(secs),
        bytes: 0,
        ambiguous: None,
        news: &|| None,
    }
}

/// Records which hosts are asked, and responds with `reply`.
async fn run(
    leaders: &Leaders,
    request: RoutedRequest<'_>,
    reply: impl Fn(HostId, usize) -> Attempt<&'static str>,
) -> (Result<&'static str, RequestError>, Vec<u64>) {
    let asked = RefCell::new(Vec::new());
    let response = leaders
        .ask(request, |host, _| {
            let turn = asked.borrow().len();
            asked.borrow_mut().push(host.0);
            let attempt = reply(host, turn);
            async move { attempt }
        })
        .await;
    (response, asked.into_inner())
}

#[tokio::test(start_paused = true)]
async fn a_hint_is_followed_also_to_a_host_that_the_atlas_does_not_name_and_remembered() {
    let leaders = Leaders::new(1);
    let reply = |host: HostId, _| match host.0 {
        9 => Attempt::Done("row"),
        _ => Attempt::Elsewhere(Some(HostId(9))),
    };
    let (response, asked) = run(&leaders, request(None, 5), reply).await;
    assert_eq!((response, asked), (Ok("row"), vec![1, 9]));
    let (_, asked) = run(&leaders, request(None, 5), reply).await;
    assert_eq!(asked, [9]);
    leaders.keep(&BTreeSet::new());
    assert_eq!(leaders.known(GROUP), None);
}

#[tokio::test(start_paused = true)]
async fn overload_ends_a_write_only_if_no_attempt_may_have_run() {
    let (leaders, id) = (Leaders::new(1), id());
    let reply = |_, turn| match turn {
        0 => Attempt::Ambiguous("no response".into()),
        1 => Attempt::Final(RequestError::overloaded("busy".into())),
        _ => Attempt::Done("committed"),
    };
    assert_eq!(run(&leaders, request(Some(&id), 5), reply).await.0, Ok("committed"));
    let (response, _) = run(&leaders, request(Some(&id), 5), |host, turn| reply(host, turn + 1)).await;
    assert_matches!(response, Err(RequestError::Overloaded { .. }));
}

#[tokio::test(start_paused = true)]
async fn during_an_election_all_peers_are_asked_again_and_again_until_one_leads() {
    let leaders = Leaders::new(1);
    let started = Instant::now();
    let reply = |host: HostId, _| match host.0 {
        2 if Duration::from_secs(1) <= started.elapsed() => Attempt::Done("row"),
        _ => Attempt::Elsewhere(None),
    };
    let (response, asked) = run(&leaders, request(None, 5), reply).await;
    assert_eq!(response, Ok("row"));
    // The number of attempts is consistent with one second of pauses between 5 and 200 ms, so the
    // search neither gave up early nor busy-looped.
    assert!((15..200).contains(&asked.len()), "{}", asked.len());
    assert!(started.elapsed() <= Duration::from_millis(1200));
}

#[tokio::test(start_paused = true)]
async fn a_pause_ends_when_the_replica_here_hears_of_a_leader() {
    let leaders = Leaders::new(1);
    let (sender, news) = watch::channel(Role::default());
    let started = Instant::now();
    let after = |millis| started + Duration::from_millis(millis);
    let hear = async {
        tokio::time::sleep_until(after(400)).await;
        // The start of an election does not trigger a retry.
        sender.send_replace(Role { term: 2, ..Role::default() });
        tokio::time::sleep_until(after(703)).await;
        let leader = Some(skein_raft::ReplicaAddr { host: HostId(3), ..Default::default() });
        sender.send_replace(Role { term: 2, leader, leading: false });
        std::future::pending::<()>().await;
    };
    let listen = || Some(news.clone());
    let request = RoutedRequest { news: &listen, ..request(None, 5) };
    let reply = |host: HostId, _| match host.0 {
        3 if after(703) <= Instant::now() => Attempt::Done("row"),
        _ => Attempt::Elsewhere(None),
    };
    let (response, asked) = tokio::select! {
        done = run(&leaders, request, reply) => done,
        () = hear => unreachable!(),
    };
    assert_eq!(response, Ok("row"));
    assert_eq!(started.elapsed(), Duration::from_millis(703));
    assert_eq!(asked.last(), Some(&3));
    assert!(asked.len() < 100, "{}", asked.len());
}

#[tokio::test(start_paused = true)]
async fn two_hosts_that_name_each_other_do_not_keep_it_spinning() {
    let leaders = Leaders::new(1);
    let reply = |host: HostId, _| Attempt::Elsewhere(Some(HostId(3 - host.0.min(2))));
    let (response, asked) = run(&leaders, request(Some(&id()), 1), reply).await;
    // The request was never executed, so this is a definite failure.
    assert_matches!(response, Err(RequestError::Unreachable { .. }));
    assert!(asked.len() < 200, "{}", asked.len());
}

#[tokio::test(start_paused = true)]
async fn a_write_that_may_have_been_done_and_is_never_answered_is_unknown() {
    let leaders = Leaders::new(1);
    let reply = |host: HostId, turn| match (host.0, turn) {
        (1, 0) => Attempt::Ambiguous("the connection broke".into()),
        _ => Attempt::NotDone("cannot be reached".into()),
    };
    let id = id();
    let (response, _) = run(&leaders, request(Some(&id), 1), reply).await;
    assert_eq!(response, Err(RequestError::Unknown { id, why: "the connection broke".into() }));
    // A read has no side effects, so it fails with an ordinary error instead of an unknown outcome.
    let (response, _) = run(&leaders, request(None, 1), reply).await;
    assert_matches!(response, Err(RequestError::Unreachable { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_does_not_hide_that_an_earlier_attempt_may_have_been_carried_out() {
    let leaders = Leaders::new(1);
    let full = || RequestError::Full { detail: "no room".into() };
    let reply = |_, turn| match turn {
        0 => Attempt::Ambiguous("leadership ended".into()),
        _ => Attempt::Final(full()),
    };
    let id = id();
    let (response, asked) = run(&leaders, request(Some(&id), 1), reply).await;
    assert_matches!(response, Err(RequestError::Unknown { .. }));
    assert_eq!(asked.len(), 2);
    let (response, _) = run(&leaders, request(Some(&id), 1), |_, _| Attempt::Final(full())).await;
    assert_eq!(response, Err(full()));
}

#[tokio::test(start_paused = true)]
async fn a_host_that_says_nothing_is_left_after_a_while_and_another_is_asked() {
    let leaders = Leaders::new(1);
    leaders.learn(GROUP, HostId(1));
    let asked = RefCell::new(Vec::new());
    let id = id();
    let response = leaders
        .ask(request(Some(&id), 10), |host, _| {
            asked.borrow_mut().push(host.0);
            async move {
                if host == HostId(1) {
                    std::future::pending::<()>().await;
                }
                Attempt::Done("row")
            }
        })
        .await;
    assert_eq!(response, Ok("row"));
    assert_eq!(*asked.borrow(), [1, 2]);
    assert_eq!(leaders.known(GROUP), Some(HostId(2)));
}

#[tokio::test(start_paused = true)]
async fn nobody_is_asked_after_the_deadline() {
    let leaders = Leaders::new(1);
    let (response, asked) = run(&leaders, request(None, 0), |_, _| Attempt::Done("late")).await;
    assert_matches!(response, Err(RequestError::TimedOut { .. }));
    assert!(asked.is_empty());
}

#[tokio::test(start_paused = true)]
async fn whoever_needs_longer_than_the_first_patience_is_given_longer_the_next_time() {
    let leaders = Leaders::new(1);
    // Peer requests enforce their own timeouts.
    let response = leaders.ask(request(None, 20), |_, until| async move {
        let needed = Instant::now() + Duration::from_secs(4);
        tokio::time::sleep_until(needed.min(until)).await;
        if needed <= until {
            Attempt::Done("row")
        } else {
            Attempt::Ambiguous("no response in time".to_owned())
        }
    });
    assert_eq!(response.await, Ok("row"));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_others_keep_busy_is_asked_again_and_nothing_is_unknown_in_the_end() {
    let leaders = Leaders::new(1);
    let busy = || RequestError::Waited { waited: Duration::from_secs(1), locked: false };
    let id = id();
    let reply = |host: HostId, turn| match host.0 {
        1 if 5 < turn => Attempt::Done("written"),
        1 => Attempt::Busy(busy()),
        _ => Attempt::Elsewhere(Some(HostId(1))),
    };
    let (response, _) = run(&leaders, request(Some(&id), 5), reply).await;
    assert_eq!(response, Ok("written"));
    let reply = |host: HostId, _| match host.0 {
        1 => Attempt::Busy(busy()),
        _ => Attempt::Elsewhere(Some(HostId(1))),
    };
    let (response, _) = run(&leaders, request(Some(&id), 5), reply).await;
    assert_eq!(response, Err(busy()));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_peer_waits_for_its_successor_but_not_for_a_lost_majority() {
    for (elected_after, is_served) in [(Duration::from_millis(300), true), (Duration::from_secs(4), false)] {
        let (leaders, began) = (Leaders::new(1), Instant::now());
        leaders.stop_waiting();
        let request = RoutedRequest {
            group: RaftGroupId::FIRST,
            hosts: &[HostId(1), HostId(2)],
            id: None,
            deadline: began + Duration::from_secs(5),
            bytes: 0,
            ambiguous: None,
            news: &|| None,
        };
        let attempt = |_, _| async {
            if elected_after <= began.elapsed() { Attempt::Done(()) } else { Attempt::Elsewhere(None) }
        };
        assert_eq!(leaders.ask(request, attempt).await.is_ok(), is_served);
        assert!(began.elapsed() < 2 * SUCCESSION_WITHIN);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_write_is_not_resent_while_it_is_still_being_replicated() {
    for (bytes, expected) in [(100, 2), (16 << 20, 1)] {
        let mut attempts = 0;
        let slow = |_, _| {
            attempts += 1;
            async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                Attempt::Done(())
            }
        };
        Leaders::new(1).ask(RoutedRequest { bytes, ..request(None, 30) }, slow).await.unwrap();
        assert_eq!(attempts, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_write_fails_over_from_a_silent_leader() {
    let attempt = |host, _| async move {
        if host == HOSTS[0] { std::future::pending().await } else { Attempt::Done(()) }
    };
    Leaders::new(1).ask(RoutedRequest { bytes: 32 << 20, ..request(None, 5) }, attempt).await.unwrap();
}
