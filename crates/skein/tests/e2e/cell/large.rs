//! Tests of large values against real server processes.

use crate::cell::backups::{back_up, files, path, restored, solo};
use crate::cell::tables::take_leader;
use crate::support::peers::{Ground, Peer, replicate};
use crate::support::shared::{problem, written};
use crate::support::small_disk::SmallDisk;
use crate::support::wire::{Connection, Headers, Reply, ask, head};
use crate::support::{Server, noise, run, run_with_input, said, within};
use serde_json::json;
use skein_testkit::or_skip;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
const FILM: (&str, &str) = ("Content-Type", "video/mp4");
const ROW: &str = "/films/dune";

/// Sends a request, and retries if it fails without writing anything because the machine is busy.
fn send(peer: &Peer, method: &str, target: &str, headers: Headers<'_>, body: &[u8]) -> Reply {
    within(|| Some(ask(&peer.server.http, method, target, headers, body)).filter(|reply| reply.status != 503))
}

/// Panics unless the row has these bytes.
#[track_caller]
fn has(peer: &Peer, target: &str, headers: Headers<'_>, bytes: &[u8]) {
    let reply = within(|| Some(send(peer, "GET", target, headers, b"")).filter(|reply| reply.status < 500));
    assert!(
        reply.whole && reply.status < 300 && reply.body == bytes,
        "{reply:?} instead of {} bytes",
        bytes.len()
    );
}

fn with_films(dir: &str, settings: &[&str]) -> Peer {
    let peer = solo(dir, &[]);
    peer.command(&[&["table", "create", "films"], settings].concat());
    peer
}

pub fn deleted_chunks(server: &Server) -> usize {
    server.metric("skein_parts_deleted_total") as usize
}

#[test]
fn a_film_goes_up_and_down_through_a_follower_and_survives_resharding_and_a_death() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    peers[0].command(&["table", "create", "films"]);
    let (leader, film) = (take_leader(&mut peers), noise(1, 20 * MIB + 7));
    let time = written(&send(&peers[0], "PUT", ROW, &[FILM], &film));
    has(&peers[1], ROW, &[], &film);
    let about = send(&peers[1], "HEAD", ROW, &[], b"");
    assert_eq!((about.number("content-length"), about.said("content-type")), (film.len() as u64, FILM.1));
    has(&peers[1], ROW, &[("Range", "bytes=1048570-3145730")], &film[1_048_570..=3_145_730]);
    has(&peers[1], ROW, &[("Range", "bytes=-9")], &film[film.len() - 9..]);
    problem(&send(&peers[1], "GET", ROW, &[("Range", "bytes=99999999-")], b""), 416, "bad-range");
    let row = &peers[0].get("/films").json()[0];
    assert_eq!(
        (&row["time"], &row["large"], &row["clipped"]),
        (&json!(time), &json!(true), &json!(film.len()))
    );

    // The server rejects these requests before it asks for the body.
    for (method, size, status) in [("POST", 1_u64 << 30, 409), ("PUT", (16 << 30) + 1, 413)] {
        let mut connection = Connection::open(&peers[0].server.http);
        let first = format!("{method} {ROW} HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\n");
        connection
            .send(format!("{first}Content-Type: a/b\r\nContent-Length: {size}\r\n\r\n").as_bytes())
            .unwrap();
        assert_eq!(connection.reply_to(method).unwrap().status, status);
    }
    peers.push(leader);
    replicate(&peers, 4);
    take_leader(&mut peers).server.kill();
    has(&peers[0], ROW, &[], &film);
}

#[test]
fn the_location_of_an_upload_is_encoded_even_if_the_request_path_is_not() {
    let ground = Ground::new();
    let peer = super::backups::solo(&super::backups::path(&ground, "db"), &[]);
    peer.command(&["table", "create", "films"]);
    let first = [FILM, ("Upload-Complete", "?0"), ("Transaction-ID", "f1")];
    let location = "Am%C3%A9lie?upload=f1";
    assert_eq!(send(&peer, "PUT", "/films/Amélie", &first, b"ab").said("location"), location);
    assert_eq!(send(&peer, "HEAD", &format!("/films/{location}"), &[], b"").number("upload-offset"), 2);
}

#[test]
fn an_upload_that_is_cut_a_hundred_times_ends_with_the_same_bytes() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    peers[0].command(&["table", "create", "films"]);
    peers[0].put(ROW, "\"old\"");
    let (film, chance) = (noise(2, 40 * MIB + 3), noise(3, 100));
    let first = [FILM, ("Upload-Complete", "?0"), ("Transaction-ID", "f1")];
    assert_eq!(send(&peers[0], "PUT", ROW, &first, &film[..5]).said("location"), "dune?upload=f1");
    let upload = format!("{ROW}?upload=f1");
    let offset = |peer: &Peer| {
        let about = within(|| Some(send(peer, "HEAD", &upload, &[], b"")).filter(|it| it.status < 500));
        about.number("upload-offset") as usize
    };
    for (round, chance) in chance.into_iter().enumerate() {
        let (peer, at) = (&peers[round % 3], offset(&peers[round % 3]));
        let headers = [("Upload-Offset", &at.to_string()[..]), ("Upload-Complete", "?1")];
        let mut connection = Connection::open(&peer.server.http);
        let end = (at + usize::from(chance) * 5557).min(film.len() - 1);
        // The server may reject this offset, because the previous request may have stored another
        // chunk in the meantime.
        let _ =
            connection.send(&[&head("PATCH", &upload, &headers, &film[at..])[..], &film[at..end]].concat());
        connection.finish();
        connection.reply_to("PATCH");
        if round % 40 == 20 {
            let dead = take_leader(&mut peers);
            dead.server.kill();
            peers.push(ground.start(dead.host, Some(&peers[0])));
        }
    }
    has(&peers[0], ROW, &[], b"\"old\"");
    let at = offset(&peers[0]);
    assert!(10 * MIB < at, "{at}");
    let last = |at: usize| {
        let headers = [("Upload-Offset", &at.to_string()[..]), ("Upload-Complete", "?1")];
        send(&peers[1], "PATCH", &upload, &headers, &film[at..])
    };
    problem(&last(film.len() - 1), 409, "upload-offset");
    assert_eq!(written(&last(at)), written(&last(film.len())));
    has(&peers[2], ROW, &[], &film);
    problem(&send(&peers[0], "DELETE", &upload, &[], b""), 409, "too-late");
}

#[test]
fn an_upload_waits_out_a_full_disk() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags = ["--log-segment", "2MiB", "--checkpoint-every", "1MiB"];
    let peer = solo(&disk.path("data").display().to_string(), &flags);
    peer.command(&["table", "create", "films"]);
    let (film, upload) = (noise(4, MIB + 1000), format!("{ROW}?upload=f1"));
    let first = [FILM, ("Upload-Complete", "?0"), ("Transaction-ID", "f1")];
    assert_eq!(send(&peer, "PUT", ROW, &first, &film[..MIB + 1]).status, 201);
    let rest = || {
        let at = send(&peer, "HEAD", &upload, &[], b"").header("upload-offset")?.to_owned();
        let headers = [("Upload-Offset", &at[..]), ("Upload-Complete", "?1")];
        Some(send(&peer, "PATCH", &upload, &headers, &film[at.parse().unwrap()..]))
    };
    disk.leave_until_rejected(512 << 10, || send(&peer, "PUT", "/films/other", &[], b"1").status);
    problem(&rest().unwrap(), 507, "disk-full");
    disk.free();
    within(|| rest().filter(|reply| reply.status == 200));
    has(&peer, ROW, &[], &film);
}

/// Set `SKEIN_TEST_SECONDS=3600` to run this test for an hour.
#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn random_uploads_appends_overwrites_and_restarts_leave_whole_values_and_no_waste() {
    let ground = Ground::new();
    let dir = path(&ground, "data");
    let mut peer = with_films(&dir, &["--retain", "3s"]);
    let seconds = std::env::var("SKEIN_TEST_SECONDS").map_or(0, |seconds| seconds.parse().unwrap());
    let (ends, mut film) = (Instant::now() + Duration::from_secs(seconds), Vec::new());
    for round in (0..).take_while(|round| *round < 16 || Instant::now() < ends) {
        let chance = noise(round, 8);
        let draw =
            |at: usize, end: usize| u32::from_be_bytes(*chance[at..].first_chunk().unwrap()) as usize % end;
        let piece = noise(round, 1 + draw(0, if chance[0] < 128 { 100 } else { 3 * MIB }));
        match round % 8 {
            0 => {
                film = noise(round, 15 * MIB + draw(0, 3 * MIB));
                written(&send(&peer, "PUT", ROW, &[FILM], &film));
            }
            1 | 3 | 5 => {
                film.extend(&piece);
                written(&send(&peer, "PATCH", &format!("{ROW}?append"), &[FILM], &piece));
            }
            7 => {
                peer.server.kill();
                peer = solo(&dir, &[]);
            }
            _ => {
                let (start, size) = (draw(4, film.len()), piece.len());
                film.splice(start..film.len().min(start + size), piece.iter().copied());
                let range = format!("bytes {start}-{}/*", start + size - 1);
                written(&send(&peer, "PUT", ROW, &[FILM, ("Content-Range", &range)], &piece));
            }
        }
        has(&peer, ROW, &[], &film);
    }
    let beyond = format!("bytes {0}-{0}/*", film.len() + 1);
    problem(&send(&peer, "PUT", ROW, &[FILM, ("Content-Range", &beyond)], b"x"), 416, "bad-range");
    let is_tidy = || {
        peer.command(&["table", "reclaim", "films"]);
        let table = ask(&peer.server.admin, "GET", "/admin/tables/films", &[], b"").json();
        let bytes = table["diskBytes"].as_u64().unwrap() as usize;
        (film.len() / 2..film.len() * 3 / 2).contains(&bytes)
    };
    // After the restart, the leader keeps all history for scans that may still resume.
    std::thread::sleep(skein_cohort::KEPT_FOR / skein_model::timers::FACTOR);
    within(|| is_tidy().then_some(()));
    has(&peer, ROW, &[], &film);
}

#[test]
fn a_download_keeps_its_version_while_the_row_is_replaced() {
    let ground = Ground::new();
    let peer = with_films(&path(&ground, "data"), &["--retain", "1s"]);
    peer.command(&["table", "create", "witness"]);
    let before = written(&peer.ask("PUT", "/witness/a", &[], "1")).to_string();
    let film = noise(5, 30 * MIB);
    let old = send(&peer, "PUT", ROW, &[FILM], &film);
    let mut download = Connection::open(&peer.server.http);
    download.send(&head("GET", ROW, &[], b"")).unwrap();
    download.wait_for_bytes();
    peer.put(ROW, "\"new\"");
    within(|| (deleted_chunks(&peer.server) == 30).then_some(()));
    // Wait until the chunks are beyond retention. A 410 from the `witness` table then shows that
    // retention has been applied.
    std::thread::sleep(Duration::from_secs(2));
    peer.command(&["table", "set", "witness", "--retain", "1s"]);
    within(|| (peer.ask("GET", "/witness/a", &[("Read-TxClock", &before)], "").status == 410).then_some(()));
    peer.command(&["table", "reclaim", "films"]);
    let reply = download.reply_to("GET").unwrap();
    assert!(reply.whole && reply.body == film, "{reply:?}");
    let resumed = send(&peer, "GET", ROW, &[("Range", "bytes=2-"), ("If-Range", old.said("etag"))], b"");
    assert_eq!((resumed.status, resumed.text()), (200, "\"new\""));
}

#[test]
fn the_parts_of_expired_rows_and_of_abandoned_uploads_are_deleted() {
    let ground = Ground::new();
    let peer = with_films(&path(&ground, "data"), &[]);
    let film = noise(6, 17 * MIB);
    let time = written(&send(&peer, "PUT", ROW, &[FILM, ("Expires-In", "1")], &film));
    within(|| (deleted_chunks(&peer.server) == 17).then_some(()));
    has(&peer, ROW, &[("Read-TxClock", &time.to_string())], &film);
    let table = ask(&peer.server.admin, "GET", "/admin/tables/films", &[], b"").json();
    assert_eq!(table["historyBytes"].as_u64().unwrap() as usize / MIB, 17, "{table}");

    let mut cut = Connection::open(&peer.server.http);
    cut.send(&[&head("PUT", ROW, &[FILM], &film)[..], &film[..2 * MIB + 1]].concat()).unwrap();
    cut.finish();
    within(|| (deleted_chunks(&peer.server) == 19).then_some(()));
    let begun = send(&peer, "PUT", ROW, &[FILM, ("Upload-Complete", "?0")], &film[..MIB]);
    let upload = format!("/films/{}", begun.said("location"));
    assert_eq!(send(&peer, "DELETE", &upload, &[], b"").status, 204);
    within(|| (deleted_chunks(&peer.server) == 20).then_some(()));
    problem(&send(&peer, "GET", &upload, &[], b""), 404, "upload-not-found");
    problem(&peer.get(ROW), 404, "row-not-found");
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn backups_have_each_part_once_and_every_way_back_brings_the_film() {
    let ground = Ground::new();
    let (peer, target) = (with_films(&path(&ground, "data"), &[]), path(&ground, "backups"));
    let (film, url) = (noise(7, 17 * MIB), peer.server.url());
    let put = run_with_input(&["put", "films", "dune", "--type", FILM.1, "--url", &url], &film);
    assert!(put.status.success(), "{}", said(&put));
    assert!(run(&["get", "films", "dune", "--url", &url]).stdout == film);
    back_up(&peer, &[&target]);
    written(&send(&peer, "PATCH", &format!("{ROW}?append"), &[FILM], b"end"));
    let (film, at) = ([&film[..], b"end"].concat(), back_up(&peer, &[&target]).1);
    let saved =
        |target: &str| files(target.as_ref()).iter().map(|file| file.metadata().unwrap().len()).sum::<u64>();
    assert!(saved(&target) < 18 * MIB as u64);
    has(&restored(&ground, &target, at, &["--cohorts", "4"]), ROW, &[], &film);
    peer.command(&["restore", &target, "--table", "films", "--as", "copy"]);
    has(&peer, "/copy/dune", &[], &film);

    written(&send(&peer, "DELETE", ROW, &[], b""));
    within(|| (deleted_chunks(&peer.server) == 18).then_some(()));
    peer.command(&["rewind", "films", "--at", &at.to_string()]);
    has(&peer, ROW, &[], &film);
    peer.command(&["table", "drop", "films", "--yes"]);
    let other = path(&ground, "other");
    back_up(&peer, &[&other]);
    assert!(saved(&other) < 18 * MIB as u64, "it has more than the copy");
    peer.command(&["table", "restore", "films"]);
    has(&peer, ROW, &[], &film);
    peer.command(&["table", "empty", "films", "--yes"]);
    problem(&peer.get(ROW), 404, "row-not-found");
}

#[test]
fn a_part_that_a_backup_has_caught_half_written_is_completed_by_a_later_one() {
    let ground = Ground::new();
    let (peer, target, film) =
        (with_films(&path(&ground, "data"), &[]), path(&ground, "backups"), noise(8, 17 * MIB));
    let first = [FILM, ("Upload-Complete", "?0"), ("Transaction-ID", "f1")];
    send(&peer, "PUT", ROW, &first, &film[..MIB + 5]);
    let early = restored(&ground, &target, back_up(&peer, &[&target]).1, &[]);
    let last = [("Upload-Offset", "1048581"), ("Upload-Complete", "?1")];
    written(&send(&peer, "PATCH", &format!("{ROW}?upload=f1"), &last, &film[MIB + 5..]));
    back_up(&peer, &[&target]);
    early.command(&["restore", &target, "--table", "films", "--replace"]);
    has(&early, ROW, &[], &film);
}

#[test]
fn an_id_repeats_only_the_same_large_write() {
    let ground = Ground::new();
    let peer = with_films(&path(&ground, "data"), &[]);
    let create = |id, byte| send(&peer, "POST", ROW, &[FILM, ("Transaction-ID", id)], &vec![byte; 17 * MIB]);
    assert_eq!(written(&create("1", 1)), written(&create("1", 1)));
    problem(&create("1", 2), 422, "transaction-id-reused");
    problem(&create("2", 2), 409, "collision");
    written(&send(&peer, "DELETE", ROW, &[], b""));
    problem(&create("2", 2), 409, "collision");
}
