//! Tests of events that are waiting for their scheduled time, app code, a leader or disk space.

use super::*;
use crate::cell::tables::take_leader;
use crate::support::Server;
use crate::support::clock::Clock;
use crate::support::small_disk::{MIB, SmallDisk};
use skein_testkit::{assert_latency, or_skip};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Reads a test parameter, which can be increased through an environment variable for longer runs.
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |it| it.parse().unwrap())
}

fn count(peer: &Peer, table: &str) -> u64 {
    within(|| peer.get(&format!("/{table}?count")).json()["count"].as_u64())
}

#[test]
fn waiting_events_run_as_soon_as_their_app_gets_code() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    for n in 0..3 {
        upload(&peer, "q", r#"{"on":{"job":[]}}"#);
        assert_eq!(peer.ask("POST", "/q@job", ASYNC, &n.to_string()).status, 202);
        within(|| (ok(peer.get("/q@"))["handlers"]["job"]["waiting"] == 1).then_some(()));
        upload(&peer, "q", "export function job(n, db) { db.put('t', 'n', n) }");
        let began = Instant::now();
        becomes(&peer, "/t/n", json!(n));
        assert_latency(began.elapsed(), Duration::from_secs(2));
        within(|| (ok(peer.get("/q@"))["handlers"]["job"]["waiting"] == 0).then_some(()));
    }
}

/// `SKEIN_TEST_EVENTS` sets the number of events.
#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn events_for_tomorrow_delay_neither_a_new_leader_nor_a_start() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    let code = "export function job() { return 1 }
        export function now(_, db) { db.emit('job') }
        export function postpone(_, db) { for (let n = 0; n < 2000; n++) db.emit('job', n, { in: '1d' }) }";
    upload(&peers[0], "q", code);
    let until_an_event_runs = |peer: &Peer, began: Instant| {
        within(|| (post(peer, "/q@now", json!(0)).status == 200).then(|| began.elapsed()))
    };
    let measure = |peers: &mut Vec<Peer>| {
        let leader = take_leader(peers);
        leader.server.kill();
        let failover = until_an_event_runs(&peers[0], Instant::now());
        let others = peers.drain(..).map(|peer| (peer.host, peer.server.kill()).0);
        let (hosts, began) = (others.chain([leader.host]).collect::<Vec<_>>(), Instant::now());
        hosts.into_iter().for_each(|host| peers.push(ground.start(host, peers.first())));
        [failover, until_an_event_runs(&peers[0], began)]
    };
    let without = measure(&mut peers);
    let events = setting("SKEIN_TEST_EVENTS", 4000);
    for id in 1..=events / 2000 {
        let id = format!("{id:x}");
        within(|| {
            (peers[0].ask("POST", "/q@postpone", &[("Transaction-ID", &id)], "0").status == 204).then_some(())
        });
    }
    // Measure up to three times, because election timeouts are randomised.
    let mut delay = Duration::MAX;
    for _ in 0..3 {
        let with = measure(&mut peers);
        eprintln!("a new leader, and a start: {without:.1?} without events, {with:.1?} with {events}");
        delay = with[0].saturating_sub(without[0]).max(with[1].saturating_sub(without[1]));
        if delay < Duration::from_secs(2) {
            break;
        }
    }
    assert_latency(delay, Duration::from_secs(2));
    // The number of waiting events is approximate: it can be too low if an event runs while a new
    // leader is recounting the queue.
    let waiting = || peers[0].get("/q@").json()["handlers"]["job"]["waiting"].as_u64();
    within(|| (waiting()?.abs_diff(events) <= 10).then_some(()));
}

#[test]
fn events_wait_on_a_full_disk_and_spend_no_attempts() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags = [
        "--solo",
        "--init",
        "--log-segment",
        "256KiB",
        "--checkpoint-every",
        "1MiB",
        "--disk-reserve",
        "6MiB",
    ];
    let peer = Peer { host: "0x1", server: Server::start(&flags, &disk.path("data")) };
    create(&peer, &["t", "seen", "watched"]);
    upload(&peer, "tidy", "export function drop(key, db) { db.delete('t', key) }");
    peer.put("/t/old", "1");
    upload(&peer, "lab", r#"{"on":{"note":[]}}"#);
    (0..50).for_each(|n| assert_eq!(peer.ask("POST", "/lab@note", ASYNC, &n.to_string()).status, 202));
    upload(&peer, "lab", LAB);
    within(|| (count(&peer, "seen") == 50).then_some(()));

    let due = Instant::now() + Duration::from_secs(6);
    (50..100).for_each(|n| assert_eq!(post(&peer, "/lab@note?in=6s", json!(n)).status, 202));
    disk.leave_until_rejected(5 * MIB, || peer.ask("PUT", "/t/probe", &[], "1").status);
    let done = count(&peer, "seen");
    problem(&peer.ask("POST", "/lab@note", ASYNC, "100"), 507, "disk-full");
    assert_eq!(peer.ask("POST", "/tidy@drop", &[("Transaction-ID", "1")], r#""old""#).status, 204);
    assert_eq!(peer.get("/t/old").status, 404);
    sleep(due.saturating_duration_since(Instant::now()) + Duration::from_secs(2));
    let note = ok(peer.get("/lab@"))["handlers"]["note"].take();
    assert_eq!((count(&peer, "seen"), &note["failedPerSecond"]), (done, &json!(0.0)));
    disk.free();
    within(|| (count(&peer, "seen") == 100).then_some(()));
    assert_eq!(ok(peer.get("/lab@"))["handlers"]["note"]["dead"], 0);
}

#[test]
fn a_sleep_ends_by_the_wall_clock_after_a_restart_and_one_tick_makes_up_for_a_gap() {
    let Some(clock) = Clock::new("+0") else { return };
    let ground = Ground::new();
    let start = || Peer { host: "0x1", server: clock.start(&["--solo", "--init"], &ground.path("solo")) };
    let peer = start();
    create(&peer, &["t", "ticks"]);
    let code = "export const on = { tick: 'every 1s' }
        export function tick({ time }, db) { db.create('ticks', time, 1) }
        export async function nap(_, flow) {
            await flow.transaction(db => db.create('t', 'nap', 'asleep'))
            await flow.sleep('1h')
            await flow.transaction(db => db.put('t', 'nap', 'awake'))
        }";
    let began = Instant::now();
    upload(&peer, "a", code);
    assert_eq!(peer.ask("POST", "/a@nap", ASYNC, "0").status, 202);
    becomes(&peer, "/t/nap", json!("asleep"));
    let two_more_ticks = |peer: &Peer| {
        let before = count(peer, "ticks");
        within(|| (before + 2 <= count(peer, "ticks")).then_some(()));
    };
    two_more_ticks(&peer);
    peer.server.kill();
    clock.set("+10m");
    let peer = start();
    two_more_ticks(&peer);
    clock.step("+55m", &peer.server);
    two_more_ticks(&peer);
    assert_eq!(ok(peer.get("/t/nap")), "asleep");
    clock.step("+60m", &peer.server);
    becomes(&peer, "/t/nap", json!("awake"));
    // Each of the three gaps in the schedule may add only one extra tick, plus an allowance for
    // fractional seconds.
    assert!(count(&peer, "ticks") <= began.elapsed().as_secs() + 7);
}

#[test]
fn delays_retries_and_schedules_continue_after_the_clock_is_set_back() {
    let Some(clock) = Clock::new("+5d") else { return };
    let ground = Ground::new();
    let peer = Peer { host: "0x1", server: clock.start(&["--solo", "--init"], &ground.path("solo")) };
    create(&peer, &["t", "ticks"]);
    let code = "export const on = { tick: 'every 1s' }
        export function tick({ time }, db) { db.put('ticks', time, 1) }
        export function note(key, db) { db.put('t', key, 1) }
        export function picky(_, db) { db.put('t', 'retry', db.get('t', 'open').length) }
        export async function nap(_, flow) {
            await flow.transaction(db => db.put('t', 'nap', 0))
            await flow.sleep('3s')
            await flow.transaction(db => db.put('t', 'nap', 1))
        }";
    upload(&peer, "a", code);
    let began = Instant::now();
    let in_a_week = SystemTime::now() + Duration::from_secs(7 * 86_400);
    let at = format!("note?at={}", in_a_week.duration_since(UNIX_EPOCH).unwrap().as_micros());
    for (handler, data) in
        [("nap", ""), ("picky", ""), ("note?in=3s", "soon"), ("note?in=1h", "late"), (&at, "late")]
    {
        assert_eq!(peer.ask("POST", &format!("/a@{handler}"), ASYNC, &json!(data).to_string()).status, 202);
    }
    within(|| (peer.get("/t/nap").status == 200).then_some(()));
    clock.step("+0", &peer.server);
    peer.put("/t/open", "[0]");
    becomes(&peer, "/t/soon", json!(1));
    assert!(Duration::from_secs(3) <= began.elapsed());
    becomes(&peer, "/t/nap", json!(1));
    becomes(&peer, "/t/retry", json!(1));
    let ticks = count(&peer, "ticks");
    within(|| (ticks + 2 <= count(&peer, "ticks")).then_some(()));
    assert_eq!(peer.get("/t/late").status, 404);
}

#[test]
fn a_tick_that_runs_while_the_clock_is_set_back_has_successors() {
    let Some(clock) = Clock::new("+5d") else { return };
    let ground = Ground::new();
    let peer = Peer { host: "0x1", server: clock.start(&["--solo", "--init"], &ground.path("solo")) };
    create(&peer, &["t", "ticks"]);
    // The handler fails until the row `open` exists, so one tick is still being retried when the
    // clock is set back.
    let code = "export const on = { tick: 'every 1s' }
        export function tick({ time }, db) { db.put('ticks', time, db.get('t', 'open').length) }";
    upload(&peer, "a", code);
    within(|| (0.0 < peer.get("/a@").json()["handlers"]["tick"]["failedPerSecond"].as_f64()?).then_some(()));
    clock.step("+0", &peer.server);
    peer.put("/t/open", "[0]");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
    let ticks = count(&peer, "ticks");
    within(|| (ticks + 3 <= count(&peer, "ticks")).then_some(()));
    let first: u64 = peer.get("/ticks").json()[0]["key"].as_str().unwrap().parse().unwrap();
    assert!(now + 4 * 86_400_000_000 < first, "the schedule has gone back, so it will repeat its ticks");
}

/// `SKEIN_TEST_SECONDS` sets the test duration.
#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn no_tick_comes_twice_while_leaders_are_killed() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    create(&peers[0], &["t"]);
    let code = "export const on = { tick: 'every 1s' }
        export function tick({ time }, db) { db.put('t', 'ticks', [...(db.get('t', 'ticks') ?? []), time]) }";
    upload(&peers[0], "a", code);
    let ticks = |peer: &Peer| -> Vec<u64> {
        within(|| Some(peer.get("/t/ticks")).filter(|it| it.status == 200))
            .json()
            .as_array()
            .unwrap()
            .iter()
            .map(|time| time.as_u64().unwrap() / 1_000_000)
            .collect()
    };
    let (end, mut kills) = (Instant::now() + Duration::from_secs(setting("SKEIN_TEST_SECONDS", 10)), 0);
    while Instant::now() < end {
        let leader = take_leader(&mut peers);
        leader.server.kill();
        let before = ticks(&peers[0]).len();
        peers.push(ground.start(leader.host, peers.first()));
        within(|| (before + 3 <= ticks(&peers[0]).len()).then_some(()));
        kills += 1;
    }
    let ticks = ticks(&peers[0]);
    eprintln!("{} ticks and {kills} killed leaders", ticks.len());
    assert!(ticks.is_sorted_by(|a, b| a < b), "{ticks:?}");
}
