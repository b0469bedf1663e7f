use super::*;
use std::assert_matches;

const IDENTITY: Identity = Identity {
    host: HostId(0xF47F_4AA7_602F_3857),
    cell: CellId(0x3B69),
    store: StoreId(0x51),
    created_seconds: 1_436_030_454,
};

#[test]
fn an_identity_survives_its_text() {
    let text = encode(&IDENTITY);
    assert!(text.contains("host 0xF47F4AA7602F3857\n"), "{text}");
    assert_eq!(decode(text.as_bytes()), Ok(IDENTITY));
}

#[test]
fn a_flip_of_any_bit_and_a_cut_anywhere_are_noticed() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join(IDENTITY_FILE);
    skein_files::replace(&path, IDENTITY_KIND, encode(&IDENTITY).as_bytes()).unwrap();
    assert_eq!(read_identity(root.path()).unwrap(), IDENTITY);
    let file = fs::read(&path).unwrap();
    let check = |bytes: &[u8], what: String| {
        fs::write(&path, bytes).unwrap();
        let found = read_identity(root.path());
        assert_matches!(found, Err(DataDirError::File(FileError::Damaged { .. })), "{what}: {found:?}");
    };
    for at in 0..file.len() {
        check(&file[..at], format!("cut at {at}"));
        let mut flipped = file.clone();
        flipped[at] ^= 1 << (at % 8);
        check(&flipped, format!("byte {at}"));
    }
}

#[test]
fn a_new_directory_keeps_the_ids_it_was_given_and_says_so_the_second_time() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a/b");
    create_directory(&dir).unwrap();
    let mut lock = Lock::take(&dir).unwrap();
    let (host, cell) = (Some(HostId(1)), Some(CellId(2)));
    let first = initialise(&dir, &mut lock, host, cell).unwrap();
    assert_matches!(first, Initialised::New(Identity { host: HostId(1), cell: CellId(2), .. }));
    assert_eq!(initialise(&dir, &mut lock, host, cell).unwrap(), Initialised::Already(first.identity()));
    assert_eq!(initialise(&dir, &mut lock, None, None).unwrap(), Initialised::Already(first.identity()));
    let other = initialise(&dir, &mut lock, Some(HostId(3)), None);
    assert_matches!(other, Err(DataDirError::OtherIds { found, .. }) if found == first.identity());
}

#[test]
fn ids_that_are_not_given_are_drawn() {
    let draw = || {
        let root = tempfile::tempdir().unwrap();
        let mut lock = Lock::take(root.path()).unwrap();
        initialise(root.path(), &mut lock, None, None).unwrap().identity()
    };
    let (a, b) = (draw(), draw());
    assert_ne!(a.host, b.host);
    assert_ne!(a.cell, b.cell);
    assert_ne!(a.store, b.store);
    assert_ne!(a.host.0, a.cell.0);
}

#[test]
fn a_directory_with_foreign_files_is_left_alone() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join("thesis.tex"), "").unwrap();
    let mut lock = Lock::take(root.path()).unwrap();
    let refused = initialise(root.path(), &mut lock, None, None);
    assert_matches!(refused, Err(DataDirError::Foreign { example, .. }) if example == "thesis.tex");
    assert!(!root.path().join(IDENTITY_FILE).exists());
}

#[test]
fn an_interrupted_init_can_be_repeated() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join(IDENTITY_DRAFT), "skein-dir").unwrap();
    fs::write(root.path().join("skein.toml"), "").unwrap();
    let mut lock = Lock::take(root.path()).unwrap();
    assert_matches!(initialise(root.path(), &mut lock, None, None), Ok(Initialised::New(_)));
}

#[test]
fn a_locked_directory_is_refused_with_the_holder_until_the_lock_is_dropped() {
    let root = tempfile::tempdir().unwrap();
    let lock = Lock::take(root.path()).unwrap();
    // `flock` treats a second open file description like a second process.
    let second = Lock::take(root.path());
    assert_matches!(second, Err(DataDirError::InUse { .. }));
    drop(lock);
    Lock::take(root.path()).unwrap();
}

#[test]
fn a_missing_directory_is_not_initialised_by_looking_at_it() {
    let root = tempfile::tempdir().unwrap();
    let missing = root.path().join("nowhere");
    assert_matches!(read_identity(&missing), Err(DataDirError::NotADirectory { .. }));
    assert_matches!(Lock::take(&missing), Err(DataDirError::NotADirectory { .. }));
    assert_matches!(read_identity(root.path()), Err(DataDirError::NotInitialised { .. }));
}

#[test]
fn no_single_file_can_be_removed_to_let_another_process_in() {
    for name in [LOCK_FILE, IDENTITY_FILE] {
        let root = tempfile::tempdir().unwrap();
        let mut lock = Lock::take(root.path()).unwrap();
        initialise(root.path(), &mut lock, None, None).unwrap();
        fs::remove_file(root.path().join(name)).unwrap();
        let second = Lock::take(root.path());
        assert_matches!(second, Err(DataDirError::InUse { .. }), "without {name}: {second:?}");
    }
}

#[test]
fn the_owner_notices_what_happens_to_its_directory() {
    type Act = fn(&Path);
    let acts: [(&str, Act); 6] = [
        ("removed", |dir| fs::remove_dir_all(dir).unwrap()),
        ("another directory", |dir| {
            fs::rename(dir, dir.with_extension("old")).unwrap();
            fs::create_dir(dir).unwrap();
        }),
        ("skein.id was removed", |dir| fs::remove_file(dir.join(IDENTITY_FILE)).unwrap()),
        ("names host 0xF47F4AA7602F3857", |dir| {
            let identity = encode(&IDENTITY);
            skein_files::replace(&dir.join(IDENTITY_FILE), IDENTITY_KIND, identity.as_bytes()).unwrap();
        }),
        ("LOCK was replaced", |dir| fs::write(dir.join(LOCK_FILE), "17\n").unwrap()),
        ("", |dir| fs::remove_file(dir.join(LOCK_FILE)).unwrap()),
    ];
    for (expected, act) in acts {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("db");
        create_directory(&dir).unwrap();
        let mut lock = Lock::take(&dir).unwrap();
        initialise(&dir, &mut lock, None, None).unwrap();
        assert_eq!(lock.check(), Ok(()));
        act(&dir);
        match lock.check() {
            Ok(()) => assert_eq!(expected, "", "not noticed"),
            Err(why) => assert!(!expected.is_empty() && why.contains(expected), "{expected}: {why}"),
        }
    }
}

#[test]
fn a_new_directory_inside_a_data_directory_or_a_drive_is_rejected() {
    for marker in [IDENTITY_FILE, LABEL_FILE] {
        let root = tempfile::tempdir().unwrap();
        let [outer, link] = ["outer", "link"].map(|name| root.path().join(name));
        let cohorts = outer.join("cohorts");
        fs::create_dir_all(&cohorts).unwrap();
        fs::write(outer.join(marker), "").unwrap();
        std::os::unix::fs::symlink(&cohorts, &link).unwrap();
        for dir in [&outer.join("new"), &cohorts, &cohorts.join("a/b"), &link, &link.join("a")] {
            assert_matches!(create_directory(dir), Err(DataDirError::Nested { .. }), "{dir:?}");
        }
        assert_eq!(fs::read_dir(&cohorts).unwrap().count(), 0);
        create_directory(&outer.join("../beside")).unwrap();

        // An existing database must still start.
        fs::write(cohorts.join(IDENTITY_FILE), "").unwrap();
        create_directory(&cohorts).unwrap();
    }
}

#[test]
fn restarting_a_restore_does_not_change_a_hard_linked_copy() {
    let root = tempfile::tempdir().unwrap();
    let [dir, link] = ["db", "link"].map(|name| root.path().join(name));
    create_directory(&dir).unwrap();
    begin_restore(&dir, None).unwrap();
    fs::hard_link(dir.join(RESTORING_FILE), &link).unwrap();
    let before = fs::read(&link).unwrap();
    begin_restore(&dir, None).unwrap();
    assert_eq!(fs::read(&link).unwrap(), before);
}
