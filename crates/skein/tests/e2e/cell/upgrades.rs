//! The commands and errors of a rolling upgrade. `torture/cell.rs` upgrades a cell under load.

use crate::support::peers::{CELL, FIRST, Ground, HOSTS, Peer, THIRD, replicate, start_all};
use crate::support::start::{Starting, try_start};
use crate::support::{Server, get, next_release, run, said, skein, within};
use skein_model::CellVersion;
use skein_model::version::next;
use std::path::Path;
use std::process::Command;

const OLD: CellVersion = CellVersion::CURRENT;
const NEW: CellVersion = next::VERSION;

fn finalize(peer: &Peer) -> (Option<i32>, String) {
    let output = run(&["upgrade", "finalize", "--yes", "--url", &peer.server.admin_url()]);
    (output.status.code(), said(&output))
}

/// The name, size and modification time of everything in a directory.
fn listing(dir: &Path) -> String {
    said(&Command::new("ls").args(["-lR", "--full-time"]).arg(dir).output().unwrap())
}

#[test]
fn an_upgrade_is_finalised_only_when_every_peer_runs_the_new_release() {
    let ground = Ground::new();
    let binary = |host| if host == THIRD { skein() } else { next_release() };
    let mut peers = start_all(&HOSTS, |host, hail| ground.start_as(binary(host), host, hail, &[]));
    replicate(&peers, 1);
    let shows = |peer: &Peer, text: &str| within(|| peer.command(&["status"]).contains(text).then_some(()));
    shows(&peers[0], &format!("cell version {OLD}\nthe upgrade to {NEW} can still be rolled back: 2 of 3"));
    within(|| finalize(&peers[0]).1.contains(&format!("host {THIRD} runs Skein {OLD}")).then_some(()));

    peers.pop().unwrap().server.stop();
    within(|| finalize(&peers[0]).1.contains(&format!("host {THIRD} does not respond")).then_some(()));
    assert!(peers[0].status()["catalog"]["finalizing"].is_null());

    peers.push(ground.start_as(next_release(), THIRD, peers.first(), &[]));
    shows(&peers[0], "3 of 3 peers ready; to complete it, run `skein upgrade finalize`");
    within(|| (finalize(&peers[1]).0 == Some(0)).then_some(()));
    peers.iter().for_each(|peer| shows(peer, &format!("cell version {NEW}")));
    assert_eq!(
        finalize(&peers[2]),
        (
            Some(0),
            format!("the cell version is already {NEW}, and no peer runs a newer release; nothing changed\n")
        )
    );
    assert!(
        peers[0].command(&["audit"]).contains(&format!("requested finalisation of the upgrade to {NEW}"))
    );

    let late = ground.start("0x4", peers.first());
    within(|| late.server.complaints().contains(&format!("requires Skein {NEW} or later")).then_some(()));
    assert_eq!(peers[0].status()["peers"].as_array().unwrap().len(), 3);
}

#[test]
fn the_old_release_reads_directories_and_backups_until_the_upgrade_is_finalised() {
    let ground = Ground::new();
    let path = |name: &str| ground.path(name).to_str().unwrap().to_owned();
    let start = |binary| ground.start_as(binary, FIRST, None, &["--solo"]);
    let back_up = |mut binary: Command, peer: &Peer, to: &str| {
        binary.args(["backup", "create", &path(to), "--url", &peer.server.admin_url()]).output().unwrap()
    };
    start(skein()).server.stop();
    let peer = start(next_release());
    peer.put("/table/1?key=a", "1");
    assert!(back_up(next_release(), &peer, "backups").status.success());
    let listed = || run(&["backup", "list", &path("backups")]).stdout;
    let old_backups = String::from_utf8(listed()).unwrap();
    peer.server.kill();
    let peer = start(skein());
    assert_eq!(peer.get("/table/1?key=a").text(), "1");
    assert!(run(&["restore", &path("backups"), &path("restored")]).status.success());
    peer.server.stop();

    let peer = start(next_release());
    assert_eq!(finalize(&peer), (Some(0), format!("finalised: the cell version is now {NEW}\n")));
    peer.put("/table/1?key=a", "2");
    let remedy = format!("use Skein {NEW} or later");
    assert!(said(&back_up(skein(), &peer, "backups")).contains(&remedy));
    for _ in 0..2 {
        assert!(back_up(next_release(), &peer, "backups").status.success());
    }
    peer.server.kill();

    let at = old_backups.split_whitespace().last().unwrap();
    let before = [FIRST, "backups"].map(|name| listing(&ground.path(name)));
    let refused = try_start(&["--solo", "--init", "--cell", CELL], &ground.dir(FIRST)).err().unwrap();
    assert_eq!(refused.status.code(), Some(7));
    for text in [
        refused.said,
        said(&run(&["doctor", &path(FIRST)])),
        said(&run(&["restore", &path("backups"), &path("rejected")])),
        said(&run(&["restore", &path("backups"), &path("earlier"), "--at", at])),
        said(&run(&["backup", "verify", &path("backups")])),
    ] {
        let cause = format!("was written by Skein {NEW}.0, and this is Skein {OLD}.");
        assert!(text.contains(&cause) && text.contains(&remedy) && !text.contains("damaged"), "{text}");
    }
    assert_eq!([FIRST, "backups"].map(|name| listing(&ground.path(name))), before);

    // The earlier backup in the same target is the way back, even if the newest one is damaged.
    assert_eq!(listed(), old_backups.as_bytes());
    let manifests = ground
        .path("backups")
        .read_dir()
        .unwrap()
        .flat_map(|it| it.unwrap().path().join("backups").read_dir());
    std::fs::write(manifests.flatten().map(|it| it.unwrap().path()).max().unwrap(), "noise").unwrap();
    let restored = run(&["restore", &path("backups"), &path("rolled-back"), "--at", at]);
    assert!(restored.status.success(), "{}", said(&restored));
    assert_eq!(
        get(&Server::start(&["--solo"], &ground.path("rolled-back")).http, "/table/1?key=a").body,
        "1"
    );

    let version_file = ground.dir(FIRST).join("version");
    std::fs::write(&version_file, "noise").unwrap();
    let refused = Starting::spawn_as(next_release(), &["--solo"], &ground.dir(FIRST)).ready().err().unwrap();
    assert!(refused.said.contains("the file holds no data; delete"), "{}", refused.said);
    std::fs::remove_file(version_file).unwrap();
    assert_eq!(start(next_release()).get("/table/1?key=a").text(), "2");
}
