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
    // There is nothing to confirm without a newer release.
    assert!(peer.command(&["upgrade", "finalize"]).contains("nothing changed"));
    for (mut binary, dir, is_upgraded) in [(skein(), "restored", false), (next_release(), "upgraded", true)] {
        let output = binary.args(["restore", &path("backups"), &path(dir)]).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        assert_eq!(said(&output).contains(&format!("has version {NEW}, and cannot be rolled")), is_upgraded);
    }
    peer.server.stop();

    let peer = start(next_release());
    let unconfirmed = run(&["upgrade", "finalize", "--url", &peer.server.admin_url()]);
    assert!(said(&unconfirmed).contains("cannot be undone") && !unconfirmed.status.success());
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
        said(&run(&["init", &path(FIRST)])),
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
    let restored = run(&["restore", &path("backups"), &path("rolled-back"), "--at", at, "--outdated-users"]);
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

#[test]
fn the_operate_permission_is_enough_to_finalise_an_upgrade() {
    let ground = Ground::new();
    let start = |binary| ground.start_as(binary, FIRST, None, &["--solo"]);
    start(skein()).server.stop();
    let peer = start(next_release());
    let url = peer.server.admin_url();
    let add_user = |name, permission| {
        let mut command = skein();
        command.args(["user", "add", name, "--grant", permission, "--url", &url]);
        let output = command.env("SKEIN_DIR", ground.dir(FIRST)).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    add_user("admin", "all");
    let mut command = skein();
    command
        .args(["upgrade", "finalize", "--yes", "--url", &url])
        .env("SKEIN_TOKEN", add_user("ops", "operate"));
    assert_eq!(said(&command.output().unwrap()), format!("finalised: the cell version is now {NEW}\n"));
}

/// Follows "Roll back after finalisation" in `docs/operations/upgrade.md`.
#[test]
fn later_writes_can_be_restored_into_a_rolled_back_cell_that_shares_the_backup_target() {
    let ground = Ground::new();
    let [target, dir] = ["backups", "rolled-back"].map(|it| ground.path(it).to_str().unwrap().to_owned());
    let succeed = |mut binary: Command, server: &Server, words: &[&str]| {
        let output = binary.args(words).args(["--url", &server.admin_url()]).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        said(&output)
    };
    let upgraded = ground.start_as(skein(), FIRST, None, &["--solo"]);
    succeed(skein(), &upgraded.server, &["table", "create", "orders"]);
    upgraded.put("/orders/a", "1");
    succeed(skein(), &upgraded.server, &["backup", "create", &target]);
    let listed = String::from_utf8(run(&["backup", "list", &target]).stdout).unwrap();
    upgraded.server.stop();

    let upgraded = ground.start_as(next_release(), FIRST, None, &["--solo"]);
    assert_eq!(finalize(&upgraded).0, Some(0));
    upgraded.put("/orders/a", "2");
    succeed(next_release(), &upgraded.server, &["backup", "create", &target]);
    let cell = upgraded.status()["cell"].as_str().unwrap().to_owned();
    upgraded.server.stop();

    let at = listed.split_whitespace().last().unwrap();
    let output = run(&["restore", &target, &dir, "--at", at, "--outdated-users"]);
    assert!(output.status.success(), "{}", said(&output));
    let restored = Server::start(&["--solo"], Path::new(&dir));
    succeed(skein(), &restored, &["backup", "create", &target]);
    let replace = ["restore", &target, "--table", "orders", "--replace"];
    assert!(succeed(next_release(), &restored, &replace).contains(&format!("add --from-cell {cell}")));
    assert_eq!(get(&restored.http, "/orders/a").body, "1");
    succeed(next_release(), &restored, &[&replace[..], &["--from-cell", &cell]].concat());
    assert_eq!(get(&restored.http, "/orders/a").body, "2");
}

#[test]
fn a_drive_and_the_directory_recovered_from_it_name_the_release_that_they_require() {
    let ground = Ground::new();
    let [dir, drive] = [FIRST, "drive"].map(|it| ground.path(it).to_str().unwrap().to_owned());
    let start = |binary| ground.start_as(binary, FIRST, None, &["--solo"]);
    let peer = start(skein());
    peer.command(&["drive", "attach", &drive]);
    peer.server.stop();
    start(next_release()).server.stop();
    start(skein()).server.stop();
    std::fs::write(format!("{drive}/version"), "noise").unwrap();
    assert!(said(&run(&["doctor", &dir])).contains(&format!("{drive}/version")));

    let peer = start(next_release());
    assert_eq!(finalize(&peer).0, Some(0));
    // This change returns only after the recovery copy has been updated.
    peer.command(&["table", "create", "orders"]);
    peer.server.kill();
    std::fs::remove_dir_all(&dir).unwrap();
    let is_refused = |words: &[&str]| {
        let output = run(words);
        assert_eq!(output.status.code(), Some(7), "{}", said(&output));
        assert!(said(&output).contains(&format!("use Skein {NEW} or later")), "{}", said(&output));
    };
    let recover = ["drive", "recover", &drive, &dir, "--yes"];
    is_refused(&recover);
    assert!(next_release().args(recover).output().unwrap().status.success());
    std::fs::remove_dir_all(&drive).unwrap();
    is_refused(&["doctor", &dir]);
}

#[test]
fn a_choice_between_cells_names_the_release_that_their_backups_require() {
    let ground = Ground::new();
    let path = |name: &str| ground.path(name).to_str().unwrap().to_owned();
    let back_up = |mut binary: Command, server: Server| {
        let output =
            binary.args(["backup", "create", &path("backups"), "--url", &server.admin_url()]).output();
        assert!(output.unwrap().status.success());
    };
    back_up(skein(), Server::solo(&ground.path("old")));
    assert!(
        next_release().args(["restore", &path("backups"), &path("new")]).output().unwrap().status.success()
    );
    back_up(
        next_release(),
        Starting::spawn_as(next_release(), &["--solo"], &ground.path("new")).ready().ok().unwrap(),
    );
    let error = said(&run(&["restore", &path("backups"), &path("rejected")]));
    assert!(error.contains("--from-cell") && error.contains(&format!("use Skein {NEW} or later")), "{error}");
}
