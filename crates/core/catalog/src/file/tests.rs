//! Tests that a file round-trips, that corruption is detected, and that a crash leaves either the
//! old or the new file.

use super::*;
use crate::BootstrapId;
use skein_model::{Atlas, HostId, StoreId};
use skein_storage::disk::MemDisk;

fn bootstrap() -> Bootstrap {
    Bootstrap {
        cell_version: Default::default(),
        bootstrap_id: BootstrapId(9),
        cohorts: Atlas::parse_targets(br#"[{"hosts":["0x7"]}]"#).unwrap(),
        atlas_version: 3,
        schema_version: 2,
        schema: "table fruit { id: 1; };".to_owned(),
        members: [(HostId(7), StoreId(70))].into(),
        opened: true,
    }
}

fn saved() -> Saved {
    let mut content = Content::default();
    let request = |id, command| crate::Request { id, after: 0, again: false, by: None, command };
    content.apply(1, &request(1, crate::Command::Bootstrap(bootstrap()))).unwrap();
    Saved { place: Some(bytes::Bytes::from_static(b"here")), position: 2, content }
}

#[test]
fn a_catalog_comes_back_as_it_was_written() {
    let disk = MemDisk::new();
    assert_eq!(read(&disk, REPLICA).unwrap(), None);
    assert!(!is_there(&disk).unwrap());
    write(&disk, REPLICA, &saved()).unwrap();
    assert!(is_there(&disk).unwrap());
    assert_eq!(read(&disk, REPLICA).unwrap(), Some(saved()));
    let state = &saved().content.state;
    assert_eq!((state.atlas.version, state.schema_version, state.cohorts[0].opened), (3, 2, true));
}

#[test]
fn every_flipped_bit_and_every_cut_is_noticed() {
    let disk = MemDisk::new();
    write(&disk, REPLICA, &saved()).unwrap();
    let good = disk.contents(REPLICA).unwrap();
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        let error = parse(&bad, "the catalog").unwrap_err();
        assert!(error.to_string().contains("the catalog"), "flip at {at}: {error}");
        assert!(parse(&good[..at], "the catalog").is_err(), "cut at {at}");
    }
    assert!(parse(&[good, vec![0]].concat(), "the catalog").is_err());
}

#[test]
fn a_newer_format_is_refused_by_its_number() {
    let newer = Kind { format: 99, ..KIND }.file(b"");
    let error = parse(&newer, "the catalog").unwrap_err();
    assert!(error.to_string().contains("format 99"), "{error}");
}

#[test]
fn a_crash_while_the_file_is_replaced_leaves_the_old_or_the_new_one() {
    let (old, mut new) = (saved(), saved());
    new.position = 9;
    for seed in 0..64 {
        let disk = MemDisk::new();
        write(&disk, REPLICA, &old).unwrap();
        disk.fail_sync_after(seed % 4);
        let done = write(&disk, REPLICA, &new);
        let found = read(&disk.crash(seed), REPLICA).unwrap().unwrap();
        assert!(found == new || (done.is_err() && found == old), "seed {seed}: {done:?}");
    }
}

#[test]
fn a_full_disk_leaves_the_old_file_and_room_helps() {
    let disk = MemDisk::new();
    write(&disk, REPLICA, &saved()).unwrap();
    disk.set_capacity(16);
    let error = write(&disk, REPLICA, &saved()).unwrap_err();
    assert!(error.is_full(), "{error}");
    assert_eq!(read(&disk, REPLICA).unwrap(), Some(saved()));
    disk.set_capacity(1 << 20);
    write(&disk, REPLICA, &saved()).unwrap();
}

#[test]
fn a_bootstrap_that_has_begun_is_remembered_until_it_is_done() {
    let disk = MemDisk::new();
    assert_eq!(read_intent(&disk).unwrap(), None);
    write_intent(&disk, &bootstrap()).unwrap();
    assert_eq!(read_intent(&disk.crash_losing_all()).unwrap(), Some(bootstrap()));
    remove_intent(&disk).unwrap();
    remove_intent(&disk).unwrap();
    assert_eq!(read_intent(&disk).unwrap(), None);
}
