//! Tests how long the IDs of transactions are remembered, and what is said about older ones.

use crate::support::clock::Clock;
use crate::support::small_disk::{MIB, SmallDisk};
use crate::support::wire::ask;
use crate::support::{Server, within};
use skein_testkit::or_skip;

#[test]
fn an_outcome_can_be_resolved_while_the_disk_is_full() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags = "--solo --init --log-segment 1MiB --checkpoint-every 1MiB --disk-reserve 16MiB";
    let server = Server::start(&Vec::from_iter(flags.split(' ')), &disk.path("data"));
    let put = |headers: &[_]| ask(&server.http, "PUT", "/table/0x1?key=a", headers, b"1").status;
    let status = |id| ask(&server.http, "GET", "/tx-status", &[("Transaction-ID", id)], b"").status;
    assert_eq!(put(&[("Transaction-ID", "a1")]), 200);
    disk.fill(disk.left() - 13 * MIB);
    within(|| (put(&[]) == 507).then_some(()));
    assert_eq!([status("a1"), status("b1")], [200, 409]);

    disk.grow(1024 * MIB);
    within(|| (put(&[]) == 200).then_some(()));
    assert_eq!(put(&[("Transaction-ID", "b1")]), 409);
}

#[test]
fn an_id_without_an_age_is_not_reported_as_aborted_once_outcomes_may_have_expired() {
    let (Some(clock), dir) = (Clock::new("+0"), tempfile::tempdir().unwrap()) else { return };
    let server = clock.start(&["--solo", "--init"], dir.path());
    let status = |id, query: &str| {
        ask(&server.http, "GET", &format!("/tx-status{query}"), &[("Transaction-ID", id)], b"")
    };
    let written = ask(&server.http, "PUT", "/table/0x1?key=a", &[("Transaction-ID", "a1")], b"1");
    let time = written.number("value-txclock");
    // The cell records its age in the background.
    within(|| {
        ask(&server.admin, "GET", "/admin/jobs", &[], b"").text().contains("cell version").then_some(())
    });
    clock.step("+6d", &server);
    assert_eq!([status("a1", "").status, status("b1", "").status], [200, 409]);
    clock.step("+12d", &server);
    let recently = format!("?sent={}", time + 11 * 86_400_000_000);
    let statuses = [("b2", ""), ("b3", "?look"), ("b4", &format!("?sent={time}")), ("b5", &recently)]
        .map(|(id, query)| status(id, query).status);
    assert_eq!(statuses, [410, 410, 410, 409]);
}
