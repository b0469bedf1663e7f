//! Tests that the default retention yields to new writes on a nearly full disk.

use crate::support::small_disk::{MIB, SmallDisk};
use crate::support::wire::ask;
use crate::support::{Server, noise, within};
use skein_testkit::or_skip;

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_history_of_one_row_yields_and_other_history_stays() {
    only_this_history_yields("/big/a");
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_history_of_a_table_without_a_name_yields_too() {
    only_this_history_yields("/table/9?key=a");
}

fn only_this_history_yields(big: &'static str) {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags = "--solo --init --log-segment 1MiB --checkpoint-every 1MiB --disk-reserve 6MiB";
    let server = Server::start(&Vec::from_iter(flags.split(' ')), &disk.path("data"));
    let schema = b"table big { id: 1; }; table small { id: 2; }; table kept { id: 3; retain: 1h; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema).status, 200);
    let put = |row, seed, bytes| {
        ask(&server.http, "PUT", row, &[("Content-Type", "application/octet-stream")], &noise(seed, bytes))
    };
    let first = [big, "/small/a", "/kept/a"].map(|row| (row, put(row, 0, 100).number("value-txclock")));
    assert_eq!(put("/small/a", 1, 100).status, 200);
    (1..30).for_each(|seed| assert_eq!(put("/kept/a", seed, 200_000).status, 200));
    let read = |(row, time): (&str, u64)| {
        ask(&server.http, "GET", row, &[("Read-TxClock", &time.to_string())], b"").status
    };
    // Write as much as the disk accepts, until the first version is gone.
    let mut seeds = 1..;
    within(|| {
        put(big, seeds.next()?, 200_000);
        (read(first[0]) == 410).then_some(())
    });
    server.raises("retention-shortened");
    within(|| (put("/small/b", 0, 100).status == 200).then_some(()));
    assert_eq!(first.map(read), [410, 200, 200]);
    disk.grow(1024 * MIB);
    server.clears("retention-shortened");
}
