use super::copies::{Arrival, Receipt};
use super::coverage::{Coverage, Gaps};
use super::full_sync::{RangeSync, RowHead, SyncAction, TombstonesAfter};
use super::intervals::{INTERVALS_MAX, IntervalBuilder, IntervalLength, ROWS_MAX, ReplayBudget};
use super::messages::{Copied, LinkRequest, LinkResponse, Question, VERSION, pack, unpack};
use proptest::prelude::*;
use skein_api::geo::document::{GeoDocument, GeoMember, SharedTable};
use skein_catalog::geo::group::{GeoGroup, WriterChange};
use skein_catalog::geo::state::{Admission, GeoChange, GeoState};
use skein_catalog::geo::watermarks::{Home, Watermarks};
use skein_cohort::RequestError;
use skein_model::{
    CellId, ContentType, Origin, RowOp, Schema, SiteId, TableId, Transaction, TxClock, Value, WriteOp,
};
use std::assert_matches;
use std::time::Duration;
use tokio::time::Instant;

const NAMES: [&str; 3] = ["ams", "nyc", "osl"];
const ORDERS: TableId = TableId(1);

fn document(tables: &[(&str, &str)]) -> GeoDocument {
    let member =
        |(id, name): (u64, &str)| (name.into(), GeoMember { cell: CellId(id), at: vec![name.into()] });
    let table = |(table, writer): &(&str, &str)| SharedTable {
        table: (*table).into(),
        key: None,
        end: None,
        writer: (*writer).into(),
    };
    let (cells, tables) = ((1..).zip(NAMES).map(member).collect(), tables.iter().map(table).collect());
    GeoDocument { cells, tables, keep: None, check: None, bytes_per_second: None }
}

fn origin(site: u64, time: u64) -> Origin {
    Origin { time: TxClock(time), site: SiteId(site) }
}

fn marks(times: &[(u64, u64)]) -> Watermarks {
    Watermarks(times.iter().map(|(site, time)| (SiteId(*site), TxClock(*time))).collect())
}

/// A test cell's catalog. The number serves as both the cell ID and the site ID.
struct TestCell(u64, GeoState);

impl TestCell {
    /// Creates three cells that know about each other. The first is the writer for `orders`.
    fn three() -> [TestCell; 3] {
        let mut cells = [1, 2, 3].map(|id| TestCell(id, GeoState::default()));
        for cell in &mut cells {
            cell.put(document(&[("orders", "ams")])).unwrap();
            cell.settle(1, &[]);
            cell.change(GeoChange::Filled(vec![cell.group().ranges[0].id])).unwrap();
        }
        for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            cells[to].change(GeoChange::Learn(cells[from].group().lineage())).unwrap();
        }
        cells
    }

    fn change(&mut self, change: GeoChange) -> Result<(), String> {
        let schema = "table orders { id: 1; }; table logins { id: 2; expire: 1h idle; };";
        let mut state = self.1.clone();
        state.change(
            "shop",
            &change,
            Home { site: SiteId(self.0), former: None },
            &Schema::parse(schema).unwrap(),
        )?;
        self.1 = state;
        Ok(())
    }

    fn put(&mut self, document: GeoDocument) -> Result<(), String> {
        self.change(GeoChange::Put { document, cell: CellId(self.0), if_number: None })
    }

    fn group(&self) -> &GeoGroup {
        &self.1.groups["shop"]
    }

    fn settle(&mut self, time: u64, have: &[(u64, u64)]) {
        let (fence, progress) = (self.group().fence, vec![(marks(have), false)]);
        self.change(GeoChange::Settle { fence, time: TxClock(time), progress }).unwrap();
    }

    fn hear(&mut self, other: &TestCell, time: u64, have: &[(u64, u64)]) {
        self.change(GeoChange::Learn(other.group().lineage())).unwrap();
        self.settle(time, have);
    }

    fn open(&mut self, start: u64) {
        let range = &self.group().ranges[0];
        let ranges = vec![(range.id, range.epochs.as_ref().unwrap().present())];
        self.change(GeoChange::Open { ranges, start: TxClock(start) }).unwrap();
    }

    fn take_over(&mut self, time: u64, have: &[(u64, u64)]) {
        let change = WriterChange::TakeOver { lost: ["ams".into()].into() };
        self.change(GeoChange::Writer { change, table: None }).unwrap();
        self.settle(time, have);
        self.open(time);
    }

    fn admits(&self) -> Admission {
        self.1.admit(SiteId(self.0), &mut [RowOp::new(ORDERS, "k".into(), WriteOp::Delete)])
    }

    fn is_divergent(&self, site: u64, time: u64) -> bool {
        self.group().is_divergent(&self.group().ranges[0].divergent_spans(), origin(site, time))
    }

    fn cleans(&self) -> bool {
        self.group().ranges[0].cleaning.is_some()
    }
}

fn elsewhere(writer: &str) -> Admission {
    Admission::Refused(RequestError::WrittenElsewhere { group: "shop".into(), writer: writer.into() })
}

#[test]
fn a_faulty_document_is_refused_with_the_fault() {
    let [mut ams, ..] = TestCell::three();
    for (tables, fault) in [
        (&[("stock", "ams")][..], "no table stock"),
        (&[("orders", "rom")], "specify one of the cells"),
        (&[("logins", "all")], "has a sliding TTL"),
        (&[("orders", "ams"), ("orders", "osl")], "overlap"),
        (&[("orders", "osl")], "use `skein group switchover`"),
        (&[], "1 to 256"),
    ] {
        let error = ams.put(document(tables)).unwrap_err();
        assert!(error.contains(fault), "{error}");
    }
    let before = ams.1.clone();
    let mut document_of_mail = document(&[("orders", "ams")]);
    document_of_mail.cells.get_mut("osl").unwrap().cell = CellId(9);
    let put = GeoChange::Put { document: document_of_mail, cell: CellId(1), if_number: None };
    let (home, schema) =
        (Home { site: SiteId(1), former: None }, Schema::parse("table orders { id: 7; };").unwrap());
    assert!(
        before
            .clone()
            .change("mail", &put, home, &schema)
            .unwrap_err()
            .contains("osl refers to a different cell")
    );
    ams.put(document(&[("orders", "ams")])).unwrap();
    assert_eq!(ams.1, before, "the same document changes nothing");
}

#[test]
fn after_a_hand_over_the_new_writer_waits_for_the_last_write_of_the_old_one() {
    let [mut ams, _, mut osl] = TestCell::three();
    assert_eq!((ams.admits(), osl.admits()), (Admission::Allowed, elsewhere("ams")));
    ams.change(GeoChange::Writer { change: WriterChange::HandOver { to: "osl".into() }, table: None })
        .unwrap();
    assert_matches!(ams.admits(), Admission::Soon(_), "an earlier attempt may still commit");
    ams.settle(50, &[]);
    assert_eq!(ams.admits(), elsewhere("osl"));
    osl.hear(&ams, 51, &[(1, 40)]);
    assert_matches!(osl.admits(), Admission::Soon(_));
    let may_open = |time| osl.group().may_open(&osl.group().ranges[0], &marks(&[(1, time)]));
    assert!(!may_open(49) && may_open(50));
    osl.open(60);
    ams.hear(&osl, 70, &[(3, 60)]);
    assert_eq!(osl.admits(), Admission::Allowed);
    assert!(!ams.cleans() && !osl.cleans() && !osl.is_divergent(1, 50));
    osl.put(document(&[("orders", "ams")])).unwrap();
    assert_eq!(osl.admits(), Admission::Allowed, "the first document does not undo it");
}

#[test]
fn writes_after_the_mark_of_a_take_over_are_divergent_writes_until_the_old_writer_opens_again() {
    let [mut ams, mut nyc, mut osl] = TestCell::three();
    osl.take_over(100, &[(1, 40)]);
    ams.hear(&osl, 110, &[]);
    nyc.hear(&osl, 110, &[(1, 41)]);
    assert_eq!(ams.admits(), elsewhere("osl"));
    assert!(ams.cleans() && nyc.cleans() && !osl.cleans());
    assert!(!ams.is_divergent(1, 40) && ams.is_divergent(1, 41) && !ams.is_divergent(3, 101));

    osl.change(GeoChange::Writer { change: WriterChange::HandOver { to: "ams".into() }, table: None })
        .unwrap();
    osl.settle(200, &[(1, 190)]);
    ams.hear(&osl, 201, &[]);
    ams.open(205);
    assert_matches!(ams.admits(), Admission::Soon(_), "it still has divergent writes");
    let range = &ams.group().ranges[0];
    ams.change(GeoChange::Synced { range: range.id, cleaned: range.cleaning }).unwrap();
    ams.open(210);
    osl.hear(&ams, 220, &[(1, 190)]);
    assert!(osl.is_divergent(1, 210) && !osl.is_divergent(1, 211) && !osl.cleans());
}

#[test]
fn a_take_over_completes_a_hand_over_whose_old_writer_is_lost() {
    let [mut ams, _, mut osl] = TestCell::three();
    ams.change(GeoChange::Writer { change: WriterChange::HandOver { to: "osl".into() }, table: None })
        .unwrap();
    ams.settle(50, &[]);
    osl.hear(&ams, 51, &[(1, 40)]);
    osl.take_over(60, &[(1, 40)]);
    assert!(osl.admits() == Admission::Allowed && osl.is_divergent(1, 41));
}

#[test]
fn a_writer_that_was_away_while_its_range_was_split_learns_that_it_was_replaced() {
    let [mut ams, _, mut osl] = TestCell::three();
    osl.take_over(100, &[(1, 40)]);
    let mut split = document(&[("orders", "osl"), ("orders", "osl")]);
    (split.tables[0].end, split.tables[1].key) = (Some("m".into()), Some("m".into()));
    osl.put(split).unwrap();
    ams.hear(&osl, 110, &[]);
    assert_eq!(ams.admits(), elsewhere("osl"));
}

#[test]
fn of_two_take_overs_at_once_the_same_one_counts_everywhere() {
    let [_, mut nyc, mut osl] = TestCell::three();
    nyc.take_over(100, &[(1, 30)]);
    osl.take_over(100, &[(1, 40)]);
    osl.hear(&nyc, 110, &[(1, 40)]);
    nyc.hear(&osl, 110, &[(1, 30)]);
    assert_eq!((nyc.admits(), osl.admits()), (elsewhere("osl"), Admission::Allowed));
    assert!(nyc.cleans() && !osl.cleans());
    assert!([nyc, osl].iter().all(|cell| cell.is_divergent(2, 101) && !cell.is_divergent(1, 35)));
}

#[test]
fn history_is_kept_for_what_a_cell_lacks_and_for_what_may_still_come_from_it() {
    let [ams, ..] = TestCell::three();
    let low = |own, theirs| {
        let theirs = [marks(theirs)];
        ams.group().low_watermark(&[marks(own)], &[("osl", Some(&theirs[..]))].into(), TxClock::ZERO).0
    };
    assert_eq!(low(&[(1, 100), (3, 90)], &[(1, 80), (3, 95)]), 80);
    assert_eq!(low(&[(1, 100), (3, 70)], &[(1, 80), (3, 95)]), 70);
    assert_eq!(low(&[(1, 100), (2, 20), (3, 90)], &[(1, 80), (2, 10), (3, 95)]), 10);
    assert_eq!(low(&[(1, 100), (2, 20), (3, 90)], &[(1, 80), (2, 20), (3, 95)]), 80);
}

#[test]
fn an_interval_has_one_version_of_a_row_and_never_splits_a_transaction() {
    let mut builder = IntervalBuilder::new(usize::MAX, false);
    let mut add = |time: u64, key: usize| {
        assert!(builder.advance(TxClock(time), TxClock(time)));
        let key = key.to_string().into();
        builder.add(Copied {
            table: ORDERS,
            key,
            origin: origin(1, time),
            value: None,
            ttl: None,
            withheld: false,
        });
    };
    (1..100).for_each(|time| add(time, 0));
    (1..ROWS_MAX + 10).for_each(|key| add(100, key));
    add(101, 0);
    let (intervals, skipped) = builder.finish(Some(TxClock(200)));
    assert_eq!(skipped, [ORDERS].into());
    let shape: Vec<_> =
        intervals.iter().map(|it| (it.rows.len(), it.rows[0].origin.time.0, it.end.0)).collect();
    assert_eq!(shape, [(ROWS_MAX + 10, 99, 100), (1, 101, 200)]);
}

#[test]
fn short_intervals_keep_transactions_whole_and_fill_a_response_early() {
    let mut builder = IntervalBuilder::new(0, true);
    let accepted = (0..1000).take_while(|n: &u64| {
        let (time, key) = (1 + n / 2, n.to_string().into());
        let row =
            Copied { table: ORDERS, key, origin: origin(1, time), value: None, ttl: None, withheld: false };
        builder.advance(TxClock(time), TxClock(time)).then(|| builder.add(row)).is_some()
    });
    assert_eq!(accepted.count(), 2 * INTERVALS_MAX);
    let lengths = Vec::from_iter(builder.finish(None).0.iter().map(|it| it.rows.len()));
    assert_eq!(lengths, [2; INTERVALS_MAX]);
}

proptest! {
    #[test]
    fn intervals_keep_every_version_and_whole_transactions(
        transactions in prop::collection::vec(prop::collection::btree_set(0..6u8, 1..4), 0..40),
        rows_max in 1..10usize,
    ) {
        let (mut builder, mut sent) = (IntervalBuilder::new(rows_max, true), Vec::new());
        for (time, key) in (1..).zip(transactions).flat_map(|(time, keys)| keys.into_iter().map(move |it| (time, it))) {
            let (key, origin) = (vec![key].into(), origin(1, time));
            let row = Copied { table: ORDERS, key, origin, value: None, ttl: None, withheld: false };
            prop_assert!(builder.advance(origin.time, origin.time));
            builder.add(row.clone());
            sent.push(row);
        }
        let ((intervals, skipped), mut after) = (builder.finish(Some(TxClock(99))), TxClock::ZERO);
        for interval in &intervals {
            let keys = std::collections::BTreeSet::from_iter(interval.rows.iter().map(|row| &row.key));
            prop_assert_eq!(keys.len(), interval.rows.len());
            prop_assert!(interval.rows.iter().all(|row| after < row.origin.time && row.origin.time <= interval.end));
            after = interval.end;
        }
        prop_assert!(skipped.is_empty());
        prop_assert_eq!(Vec::from_iter(intervals.into_iter().flat_map(|it| it.rows)), sent);
    }
}

#[test]
fn a_link_skips_versions_only_while_it_falls_behind() {
    let (mut budget, now, second) = (ReplayBudget::default(), Instant::now(), Duration::from_secs(1));
    let ends = |step: u64| Vec::from_iter((0..INTERVALS_MAX as u64).map(|n| TxClock(n * step)));
    (0..10).for_each(|_| budget.record(&ends(1_000_000), second, now));
    (0..10).for_each(|_| budget.record(&ends(1)[1..], second, now));
    assert!(budget.keeps_versions(now));
    (0..3).for_each(|_| budget.record(&ends(1), second, now));
    assert!(!budget.keeps_versions(now) && budget.keeps_versions(now + 60 * second));
}

#[test]
fn a_third_cell_applies_the_new_writers_rows_after_the_old_writers() {
    let [mut ams, mut nyc, mut osl] = TestCell::three();
    ams.change(GeoChange::Writer { change: WriterChange::HandOver { to: "osl".into() }, table: None })
        .unwrap();
    ams.settle(50, &[]);
    osl.hear(&ams, 51, &[(1, 50)]);
    osl.open(60);
    nyc.hear(&osl, 70, &[(1, 40)]);
    let held = |cell, time| nyc.group().held_after(&nyc.group().ranges[0], &marks(&[(1, time)]), cell);
    assert_eq!([held("osl", 49), held("osl", 50), held("ams", 49)], [Some(TxClock(60)), None, None]);
}

#[test]
fn a_unique_index_that_an_earlier_release_let_all_cells_write_only_accepts_deletions() {
    let mut ams = TestCell(1, GeoState::default());
    ams.put(document(&[("orders", "all")])).unwrap();
    ams.settle(1, &[]);
    let schema = Schema::parse("table orders { id: 1; unique: email; };").unwrap();
    let admits = |op| {
        let (id, ops) = ("1".parse().unwrap(), vec![RowOp::new(ORDERS, "k".into(), op)]);
        let mut tx = Transaction { id, id_from_client: false, condition: None, author: None, ops };
        ams.1.admit_transaction(SiteId(1), &schema, &mut tx)
    };
    let value = Value { content_type: ContentType::Json, bytes: "{}".into() };
    assert_matches!(admits(WriteOp::Update(value)), Admission::Refused(RequestError::InGroup { .. }));
    assert_eq!(admits(WriteOp::Delete), Admission::Allowed);
    assert_eq!(ams.1.check_unique_indexes(&schema, (&ams.1, &schema)), Ok(()), "other changes still work");
}

#[test]
fn intervals_shrink_to_one_transaction_and_grow_back() {
    let mut length = IntervalLength::default();
    assert!(length.shrink(100) && length == IntervalLength(50));
    // An interval is longer than requested if it ends with a large transaction.
    assert_eq!((0..20).take_while(|_| length.shrink(10_000)).count(), 5);
    assert_eq!(length, IntervalLength(1));
    (0..70).for_each(|_| length.grow());
    assert_eq!(length, IntervalLength::default());
}

#[test]
fn a_row_is_missing_because_it_was_deleted_only_if_the_watermark_covers_it() {
    use SyncAction::{Delete, Keep, Take};
    let coverage = |watermark| Coverage {
        marks: marks(&[(1, watermark)]),
        gaps: [(SiteId(1), Gaps::from_iter([(TxClock(10), TxClock(12))]))].into(),
    };
    let full_sync = RangeSync { coverage: coverage(50), ..RangeSync::default() };
    let value = |time| Some(RowHead { origin: origin(1, time), is_deletion: false });
    let tombstone = |time| Some(RowHead { origin: origin(1, time), is_deletion: true });
    for (own, theirs, tombstones_after, expected) in [
        (value(50), None, 99, Delete),
        (value(51), None, 99, Keep),
        (None, value(20), 99, Keep),
        (None, value(21), 99, Take),
        (value(30), value(30), 99, Keep),
        (value(5), value(6), 99, Take),
        // The version lies in a gap.
        (value(11), None, 99, Keep),
        (None, value(11), 99, Take),
        // Deleting this version would have left a tombstone.
        (value(20), None, 19, Keep),
        (None, value(20), 19, Take),
        // An earlier full sync has deleted an older version.
        (value(20), tombstone(5), 99, Delete),
        (tombstone(5), value(20), 99, Keep),
        (tombstone(5), value(21), 99, Take),
    ] {
        let tombstones =
            TombstonesAfter { own: TxClock(tombstones_after), theirs: TxClock(tombstones_after) };
        assert_eq!(
            full_sync.compare(own, theirs, &coverage(20), tombstones),
            expected,
            "{own:?}, {theirs:?}"
        );
    }
}

proptest! {
    #[test]
    fn a_damaged_request_is_malformed_or_round_trips(at: prop::sample::Index, noise in prop::collection::vec(any::<u8>(), 1..40)) {
        let question = Question::Keys { at: Some(TxClock(5)), rows: vec![(ORDERS, "key".into())] };
        let request = LinkRequest { from: CellId(1), to: CellId(2), layout: 3, known: [4, 5], question };
        let mut bytes = pack(VERSION, &request).to_vec();
        // The two bytes of the header stay, so that the input reaches the decoder.
        let at = 2 + at.index(bytes.len() - 2);
        bytes.splice(at..=at, noise);
        match unpack::<LinkRequest>(&bytes, 1 << 10) {
            Ok(request) => prop_assert_eq!(unpack(&pack(VERSION, &request), 1 << 10), Ok(request)),
            Err(error) => prop_assert!(!error.contains("protocol version"), "{error}"),
        }
    }
}

#[test]
fn a_message_that_expands_beyond_its_limit_is_refused() {
    let packed = pack(VERSION, &vec![0u8; 1 << 20]);
    assert!(packed.len() < 1 << 10 && unpack::<Vec<u8>>(&packed, 2 << 20).is_ok());
    assert!(unpack::<Vec<u8>>(&packed, 1 << 19).is_err());
    assert!(
        unpack::<LinkResponse>(&pack(VERSION, &LinkResponse::Keys(vec![None; 300_000])), 1 << 20).is_err()
    );
}

#[test]
fn a_cell_that_has_begun_a_take_over_vouches_for_no_write_beyond_its_mark() {
    let [_, _, mut osl] = TestCell::three();
    let arrival = |cell: &TestCell, time| {
        let (group, marks) = (cell.group(), marks(&[(1, 60)]));
        Receipt::of(group, &group.ranges[0], &marks, SiteId(1)).arrival(TxClock(time))
    };
    assert_eq!(arrival(&osl, 50), Arrival::Here);
    let change = WriterChange::TakeOver { lost: ["ams".into()].into() };
    osl.change(GeoChange::Writer { change, table: None }).unwrap();
    assert_eq!(arrival(&osl, 50), Arrival::Behind);
    osl.settle(70, &[(1, 40)]);
    assert_eq!([40, 50].map(|time| arrival(&osl, time)), [Arrival::Here, Arrival::Divergent]);
}

#[test]
fn a_writer_whose_rollback_brings_back_divergent_writes_recovers() {
    let [mut first, mut second, _] = TestCell::three();
    let mut snapshot = TestCell(1, first.1.clone());
    second.take_over(20, &[(1, 10)]);
    first.hear(&second, 30, &[(2, 25)]);
    let range = &first.group().ranges[0];
    first.change(GeoChange::Synced { range: range.id, cleaned: range.cleaning }).unwrap();
    let change = WriterChange::HandOver { to: "ams".into() };
    second.change(GeoChange::Writer { change, table: None }).unwrap();
    second.settle(40, &[(1, 35)]);
    first.hear(&second, 50, &[(2, 40)]);
    first.open(51);
    second.hear(&first, 60, &[(1, 55)]);
    assert_eq!(first.group().rollback, None);

    snapshot.hear(&second, 70, &[(2, 5)]);
    assert!(snapshot.group().rollback.is_some(), "{:?}", snapshot.group());
}
