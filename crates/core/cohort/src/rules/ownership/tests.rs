use super::*;
use proptest::prelude::*;

const EXPORTER: RaftGroupId = RaftGroupId(1);
const IMPORTER: RaftGroupId = RaftGroupId(2);

fn slice(number: i64, count: i64) -> Slice {
    Slice::new(number, count).unwrap()
}

fn any_slice() -> impl Strategy<Value = Slice> {
    (0..4u32, any::<u32>()).prop_map(|(log, number)| slice((number & ((1 << log) - 1)).into(), 1 << log))
}

proptest! {
    #[test]
    fn a_cohort_covers_a_slice_if_it_has_every_hash_of_it(
        imported in prop::collection::vec(any_slice(), 0..5), frozen in prop::collection::vec(any_slice(), 0..2), of in any_slice(), limited: bool,
    ) {
        let owned = OwnedSlices { version: 1, limited, imported, frozen };
        // The smallest slice covers one eighth of the hash space.
        let all = (0..8u32).filter(|hash| of.has(*hash)).all(|hash| owned.has(hash));
        prop_assert_eq!(owned.covers(of), all);
    }

    #[test]
    fn a_share_comes_back_from_the_store_as_it_was(
        imported in prop::collection::vec(any_slice(), 0..4), numbers in prop::collection::vec((any_slice(), any::<u64>(), any::<u64>(), 0..3u8), 0..4),
        import in prop::option::of((any_slice(), any::<u64>(), any::<u64>(), prop::collection::vec(any::<u8>(), 0..9))), version: u64, epoch: u64,
    ) {
        let exports: Vec<SliceExport> = numbers.into_iter().map(|(slice, to, epoch, state)| {
            let state = [ExportState::Copying, ExportState::Frozen(TxClock(epoch ^ 5)), ExportState::Kept][usize::from(state)];
            SliceExport { slice, to: RaftGroupId(to), epoch, state }
        }).collect();
        let frozen = exports.iter().filter(|it| matches!(it.state, ExportState::Frozen(_))).map(|it| it.slice).collect();
        let import = import.map(|(slice, from, number, at)| {
            let (since, floor) = (TxClock(number ^ 1), TxClock(number ^ 2));
            SliceImport { slice, from: RaftGroupId(from), epoch: number, since, floor, at: at.into(), rows: number ^ 3, bytes: number ^ 4 }
        });
        let owned = OwnedSlices { version, limited: !imported.is_empty(), imported, frozen };
        let ownership = Ownership { owned, import, epoch, exports };
        let stored = ownership.encode();
        prop_assert_eq!(Ownership::decode(&stored), Some(ownership));
        for end in 0..stored.len() {
            prop_assert_eq!(Ownership::decode(&stored[..end]), None);
        }
    }

    #[test]
    fn any_bytes_are_a_share_or_not(bytes in prop::collection::vec(any::<u8>(), 0..99)) {
        let _ = Ownership::decode(&bytes);
    }

    /// Messages are sent once their state is durable, and are randomly dropped, duplicated or
    /// delayed.
    #[test]
    fn never_do_two_cohorts_answer_for_a_row_and_in_the_end_one_does(steps in prop::collection::vec(any::<(u8, u8)>(), 0..120)) {
        let mut world = World::default();
        for (what, which) in steps {
            world.step(what, which);
            world.check();
        }
        world.go_all_the_way();
        world.check();
        prop_assert!(world.exporter.owned.has(HASH) || world.importer.owned.has(HASH));
    }
}

/// The hash of a row in the moving slice.
const HASH: u32 = 3;

#[derive(Debug, Clone, Copy)]
enum Message {
    Give(u64),
    Freeze(u64),
    IsFrozen(u64, TxClock),
    Keep(u64),
}

#[derive(Default)]
struct World {
    exporter: Ownership,
    importer: Ownership,
    sent: Vec<Message>,
    ceiling: u64,
    opened: Option<TxClock>,
}

impl World {
    fn step(&mut self, what: u8, which: u8) {
        let of = slice(3, 4);
        self.ceiling += 1;
        let ceiling = TxClock(self.ceiling);
        match what % 8 {
            0 if self.opened.is_none() => {
                let epoch = self.importer.epoch + 1;
                assert!(
                    self.importer
                        .apply(&OwnershipStep::StartImport { slice: of, from: EXPORTER, epoch }, ceiling)
                );
                self.sent.push(Message::Give(epoch));
            }
            1 => self.sent.extend(self.importer.import.as_ref().map(|it| Message::Freeze(it.epoch))),
            2 if which.is_multiple_of(4) && self.opened.is_none() => {
                let epoch = self.importer.epoch + 1;
                self.importer.apply(&OwnershipStep::CancelImport { epoch }, ceiling);
                self.sent.push(Message::Keep(epoch));
            }
            _ if self.sent.is_empty() => {}
            _ => self.deliver(self.sent[usize::from(which) % self.sent.len()]),
        }
    }

    fn deliver(&mut self, message: Message) {
        let (of, ceiling) = (slice(3, 4), TxClock(self.ceiling));
        match message {
            Message::Give(epoch) => {
                self.exporter.apply(&OwnershipStep::StartExport { slice: of, to: IMPORTER, epoch }, ceiling);
            }
            Message::Freeze(epoch) => {
                self.exporter.apply(&OwnershipStep::Freeze { slice: of, to: IMPORTER, epoch }, ceiling);
                let exports = self.exporter.exports(of, IMPORTER).filter(|it| it.epoch == epoch);
                if let Some(ExportState::Frozen(ceiling)) = exports.map(|it| it.state) {
                    self.sent.push(Message::IsFrozen(epoch, ceiling));
                }
            }
            Message::IsFrozen(epoch, at) => {
                if self.importer.apply(&OwnershipStep::Open { epoch }, ceiling) {
                    self.opened = Some(at);
                }
            }
            Message::Keep(epoch) => {
                self.exporter.apply(&OwnershipStep::CancelExport { slice: of, to: IMPORTER, epoch }, ceiling);
            }
        }
    }

    fn check(&self) {
        // Before its first import, the importer receives no requests.
        let importer = self.importer.owned.limited && self.importer.owned.has(HASH);
        assert!(!(self.exporter.owned.has(HASH) && importer), "both cohorts serve the row");
        // The exporter keeps its other rows.
        assert!(self.exporter.owned.has(0) && !(self.importer.owned.limited && self.importer.owned.has(0)));
        if let Some(at) = self.opened {
            let exports = self.exporter.exports(slice(3, 4), IMPORTER).unwrap();
            assert_eq!(exports.state, ExportState::Frozen(at));
        }
    }

    fn go_all_the_way(&mut self) {
        for _ in 0..2 {
            self.step(0, 0);
            let Some(epoch) = self.importer.import.as_ref().map(|it| it.epoch) else { return };
            self.deliver(Message::Give(epoch));
            self.deliver(Message::Freeze(epoch));
            let last = self.sent.last().copied().unwrap();
            self.deliver(last);
        }
    }
}

#[test]
fn a_pass_that_went_on_over_several_tails_is_good_up_to_the_earliest() {
    let mut ownership = Ownership::default();
    let of = slice(1, 2);
    assert!(
        ownership.apply(&OwnershipStep::StartImport { slice: of, from: EXPORTER, epoch: 1 }, TxClock::ZERO)
    );
    let mut took = |epoch, settled, next: Option<&'static str>| {
        let next = next.map(|next| Bytes::from_static(next.as_bytes()));
        let step = OwnershipStep::ImportRows {
            epoch,
            settled: TxClock(settled),
            next,
            rows: 2,
            chunk: Bytes::new(),
        };
        let done = ownership.apply(&step, TxClock::ZERO);
        (done, ownership.import.clone().map(|it| (it.since, it.at.len())))
    };
    assert_eq!(took(1, 50, Some("a")), (true, Some((TxClock::ZERO, 1))));
    assert_eq!(took(2, 60, Some("ab")), (false, Some((TxClock::ZERO, 1))));
    assert_eq!(took(1, 70, Some("ab")), (true, Some((TxClock::ZERO, 2))));
    assert_eq!(took(1, 70, None), (true, Some((TxClock(50), 0))));
    assert_eq!(took(1, 80, None), (true, Some((TxClock(80), 0))));
}

#[test]
fn what_the_taker_dropped_before_it_was_given_is_not_given_afterwards() {
    let mut ownership = Ownership::default();
    let (of, to) = (slice(1, 2), IMPORTER);
    assert!(ownership.apply(&OwnershipStep::CancelExport { slice: of, to, epoch: 2 }, TxClock::ZERO));
    assert!(!ownership.apply(&OwnershipStep::StartExport { slice: of, to, epoch: 1 }, TxClock::ZERO));
    assert!(!ownership.is_changing() && ownership.owned.is_whole());
    assert!(
        ownership
            .apply(&OwnershipStep::StartExport { slice: of, to: RaftGroupId(99), epoch: 1 }, TxClock::ZERO)
    );
}

#[test]
fn a_cohort_gives_only_what_it_answers_for_once_and_takes_nothing_meanwhile() {
    let mut ownership = Ownership::default();
    let start_export = |slice, to| OwnershipStep::StartExport { slice, to: RaftGroupId(to), epoch: 1 };
    assert!(ownership.apply(&start_export(slice(1, 2), 7), TxClock::ZERO));
    assert!(!ownership.apply(&start_export(slice(3, 4), 8), TxClock::ZERO));
    assert!(ownership.apply(&start_export(slice(0, 2), 8), TxClock::ZERO));
    assert!(
        !ownership.apply(
            &OwnershipStep::StartImport { slice: slice(0, 2), from: EXPORTER, epoch: 1 },
            TxClock::ZERO
        )
    );
    assert!(ownership.is_changing() && ownership.owned.is_whole());
    let mut importer = Ownership::default();
    assert!(
        importer.apply(
            &OwnershipStep::StartImport { slice: slice(1, 2), from: EXPORTER, epoch: 1 },
            TxClock::ZERO
        )
    );
    assert!(!importer.apply(&start_export(slice(1, 2), 9), TxClock::ZERO));
    assert!(
        !importer.apply(
            &OwnershipStep::StartImport { slice: slice(0, 2), from: EXPORTER, epoch: 2 },
            TxClock::ZERO
        )
    );
    assert!(!importer.owned.has(0) && !importer.owned.has(1));
}

#[test]
fn a_change_that_was_cancelled_is_remembered_until_it_is_known_to_be_over() {
    let (command, slice) = (5, slice(0, 2));
    let epoch = command * EPOCHS_PER_TARGET + 3;
    let mut exporter = Ownership::default();
    assert!(!exporter.has_moved_after(0));
    assert!(exporter.apply(&OwnershipStep::StartExport { slice, to: IMPORTER, epoch }, TxClock::ZERO));
    assert!(
        exporter.apply(&OwnershipStep::CancelExport { slice, to: IMPORTER, epoch: epoch + 1 }, TxClock::ZERO)
    );
    assert!(!exporter.is_changing() && exporter.has_moved_after(4) && !exporter.has_moved_after(5));
    let mut importer = Ownership::default();
    assert!(importer.apply(&OwnershipStep::StartImport { slice, from: EXPORTER, epoch }, TxClock::ZERO));
    assert!(importer.apply(&OwnershipStep::CancelImport { epoch: epoch + 1 }, TxClock::ZERO));
    assert!(!importer.is_changing() && importer.has_moved_after(4) && !importer.has_moved_after(5));
}
