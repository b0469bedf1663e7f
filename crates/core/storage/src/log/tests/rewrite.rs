//! Entries that are never purged do not pin the log, and copying them changes no contents.

use super::*;
use std::assert_matches;

/// A manually driven log, in which group 9 fills segments with purged entries.
struct Fixture {
    log: Log,
    driver: ManualDriver,
}

impl Fixture {
    fn open(disk: &MemDisk, segment_bytes: u64) -> Fixture {
        let options = LogOptions { segment_bytes, cache_bytes: 0, ..small() };
        let (log, driver) = Log::open_with_manual_driver(Arc::new(disk.clone()), options).unwrap();
        Fixture { log, driver }
    }

    fn run(&self, group: u64, action: Action) {
        action.submit(&self.log.group(group), ignore()).unwrap();
        self.driver.round();
    }

    fn fill(&self, segments: u64) {
        for _ in 0..2 * segments {
            let state = self.log.group(9).state();
            let index = state.last.or(state.purged.map(|(index, _)| index)).unwrap_or(0) + 1;
            self.run(9, Action::Append(index, vec![9; 12_000].into()));
            self.run(9, Action::Purge(index, Bytes::new()));
        }
    }

    /// Returns the number of batches.
    fn rewrite_all(&self) -> usize {
        let is_last = |_: &usize| !(self.log.rewrite_old_entries(ignore()).unwrap() && self.driver.round());
        (0..1000).find(is_last).expect("the same entries are copied again and again")
    }

    fn entries(&self) -> [Vec<(u64, Bytes)>; 2] {
        [1, 2].map(|id| self.log.group(id).read(0, u64::MAX, usize::MAX).unwrap())
    }
}

#[test]
fn an_entry_that_is_never_purged_does_not_make_the_log_grow() {
    let mut disk = MemDisk::new();
    Fixture::open(&disk, SEGMENT).run(1, Action::Append(7, "kept".into()));
    for _ in 0..5 {
        let it = Fixture::open(&disk, SEGMENT);
        it.fill(10);
        assert!(10 <= it.log.stats().segments);
        assert_eq!(it.rewrite_all(), 1);
        assert!(it.log.stats().segments <= 3, "{:?}", it.log.stats());
        assert_eq!(it.entries()[0], [(7, "kept".into())]);
        disk = disk.crash_losing_all();
    }
}

#[test]
fn entries_are_copied_only_if_that_frees_much_more_space() {
    let it = Fixture::open(&MemDisk::new(), SEGMENT);
    (0..100).for_each(|index| it.run(1, Action::Append(index, vec![1; 1000].into())));
    it.fill(5);
    assert_eq!(it.rewrite_all(), 0);
    it.fill(10);
    assert_ne!(it.rewrite_all(), 0);
    assert!(it.log.stats().segments <= 7, "{:?}", it.log.stats());
}

#[test]
fn a_copy_does_not_revive_an_entry_that_was_removed_meanwhile() {
    for case in 0..8 {
        let (is_queued, is_forgotten, is_replaced) = (case & 1 != 0, case & 2 != 0, case & 4 != 0);
        let disk = MemDisk::new();
        let it = Fixture::open(&disk, SEGMENT);
        it.run(1, Action::Append(1, "old".into()));
        it.fill(4);
        let (group, generation) = it.log.choose_rewrite().unwrap();
        let mut copies = group.copy_batch(generation).unwrap();
        if is_queued {
            group.rewrite(std::mem::take(&mut copies), ignore()).unwrap();
        }
        if is_forgotten { group.forget(ignore()) } else { group.truncate_after(None, ignore()) }.unwrap();
        let expected = Vec::from_iter(is_replaced.then(|| (1, Bytes::from("new"))));
        if is_replaced {
            group.append(expected.clone(), ignore()).unwrap();
        }
        group.rewrite(copies, ignore()).unwrap();
        it.driver.round();
        for it in [Fixture::open(&disk.crash_losing_all(), SEGMENT), it] {
            assert_eq!(it.log.groups().contains(&1), is_replaced || !is_forgotten, "case {case}");
            assert_eq!(it.entries()[0], expected, "case {case}");
        }
    }
}

#[test]
fn a_crash_at_any_sync_of_a_partial_rewrite_changes_no_entry() {
    let mut batches = 0;
    for seed in 0..12 {
        let (mut random, mut disk) = (Random(seed), MemDisk::new());
        let mut models = [Contents::default(), Contents::default()];
        for round in 0..12 {
            let it = Fixture::open(&disk, SEGMENT);
            for _ in 0..random.below(12) {
                let at = random.below(2) as usize;
                let action = Action::draw(&mut random, &models[at]);
                action.apply(&mut models[at]);
                it.run(1 + at as u64, action);
                it.fill(random.below(2));
            }
            let images = Arc::new(Mutex::new(Vec::new()));
            let taken = images.clone();
            disk.on_sync(move |disk| lock(&taken).extend([disk.killed(), disk.crash(disk.sync_count())]));
            for _ in 0..random.below(6) {
                batches += u64::from(it.log.rewrite_old_entries(ignore()).unwrap());
                it.driver.round();
            }
            let mut images = std::mem::take(&mut *lock(&images));
            images.push(disk.crash_losing_all());
            let expected = models.clone().map(|(.., entries)| entries);
            assert!(it.entries() == expected, "seed {seed}, round {round}");
            for image in &images {
                let recovered = Fixture::open(&image.killed(), SEGMENT);
                assert!(recovered.entries() == expected, "seed {seed}, round {round}");
                assert_eq!(recovered.log.stats().live_bytes, it.log.stats().live_bytes);
            }
            disk = images.swap_remove(random.below(images.len() as u64) as usize);
        }
    }
    assert!(100 < batches, "only {batches} batches were copied");
}

#[test]
fn an_entry_that_cannot_be_copied_is_reported_and_the_log_continues() {
    let disk = MemDisk::new();
    Fixture::open(&disk, 2 * SEGMENT).run(1, Action::Append(1, vec![1; SEGMENT as usize].into()));
    let it = Fixture::open(&disk, SEGMENT);
    it.fill(10);
    assert_matches!(it.log.rewrite_old_entries(ignore()), Err(LogError::TooLarge { .. }));
    disk.flip_bit(&segment::segment_name(1), 8 * (SEGMENT_HEADER + 1000)).unwrap();
    assert_matches!(it.log.rewrite_old_entries(ignore()), Err(LogError::Corrupt { .. }));
    it.fill(1);
    it.log.health().unwrap();
}

#[test]
fn a_read_follows_an_entry_whose_segment_is_reused_meanwhile() {
    let disk = MemDisk::new();
    let it = Fixture::open(&disk, SEGMENT);
    (1..=2).for_each(|index| it.run(1, Action::Append(index, "kept".into())));
    let group = it.log.group(1).group;
    let located = read::choose(&group, 1..3, usize::MAX);
    it.fill(3);
    assert_eq!(it.rewrite_all(), 1);
    it.fill(6);
    assert_eq!(read::fetch(&disk, &group, &located).unwrap(), [(1, "kept".into()), (2, "kept".into())]);
}
