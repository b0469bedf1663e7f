//! Tests checks and repairs, and the lists of conflicts and divergent writes.

use super::world::{self, CARTS, ORDERS, World, eventually, json, rows, soon};
use skein_api::geo::checks::{CheckProgress, CheckRequest, DifferenceKind};
use skein_api::geo::listings::DivergentWriteDecision;
use skein_geo::Geo;
use skein_model::{Origin, RowOp, TableId, Ttl, TxClock, WriteOp};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

fn key(n: usize) -> String {
    format!("{n:06}")
}

async fn fill(cell: &Geo, table: TableId, count: usize) -> TxClock {
    let ops = (0..count).map(|n| RowOp::new(table, key(n).into(), WriteOp::Update(json("1"))));
    world::write(cell, ops.collect()).await.unwrap()
}

/// Modifies rows without the links noticing. A deletion without an origin leaves no trace in a
/// group.
async fn tamper(
    cell: &Geo,
    table: TableId,
    rows: impl IntoIterator<Item = (String, Option<(Origin, &str)>)>,
) {
    let op = |(key, version): (String, Option<(Origin, &str)>)| {
        let op = version.map_or(WriteOp::Delete, |(_, value)| WriteOp::Update(json(value)));
        RowOp { origin: version.map(|it| it.0), fence: u64::MAX, ..RowOp::new(table, key.into(), op) }
    };
    // Set an origin, so that the cell treats the whole transaction as coming from a replication
    // link.
    let origin = Some(Origin { time: TxClock(1), site: cell.home().site });
    let pass = RowOp { origin, ..op(("~".into(), None)) };
    world::write(cell, rows.into_iter().map(op).chain([pass]).collect()).await.unwrap();
}

/// Waits until all writes so far have been replicated.
async fn catch_up(world: &World) {
    let now = world.cells.iter().map(|cell| cell.now().0).max();
    for cell in &world.cells {
        eventually("the links have caught up", async || {
            let status = cell.group_status("shop", soon()).await.unwrap();
            status.links.iter().all(|link| link.consistent && now < link.complete_until)
        })
        .await;
    }
}

fn with(cell: &str) -> CheckRequest {
    CheckRequest { with: cell.into(), ..CheckRequest::default() }
}

/// Runs a check or repair to completion.
async fn run(
    cell: &Geo,
    mut request: CheckRequest,
    repairs: bool,
) -> (CheckProgress, BTreeMap<String, DifferenceKind>) {
    let mut found = BTreeMap::new();
    loop {
        let step = match repairs {
            true => cell.repair_group("shop", request.clone()).await.unwrap(),
            false => cell.check_group("shop", request.clone()).await.unwrap(),
        };
        for difference in step.differences {
            assert_eq!(found.insert(difference.row, difference.kind), None);
        }
        if step.progress.next.is_none() {
            return (step.progress, found);
        }
        request.progress = Some(step.progress);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_under_load_names_exactly_the_rows_that_differ_and_repairs_end_them() {
    use DifferenceKind::*;
    let world = World::open(&[1, 4]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world.join("7d").await;
    let first = Origin { time: fill(ams, ORDERS, 1_000).await, site: ams.home().site };
    world::put(ams, ORDERS, &key(1), Some("2")).await.unwrap();
    world::put(ams, ORDERS, &key(2), None).await.unwrap();
    catch_up(&world).await;
    let old = [(1, "1"), (2, "1"), (3, "7")].map(|(n, value)| (key(n), Some((first, value))));
    tamper(nyc, ORDERS, old.into_iter().chain((1..10).map(|n| (key(n * 100), None)))).await;
    tamper(ams, ORDERS, [(key(4), None)]).await;
    let mut expected: BTreeMap<String, DifferenceKind> = [(1, OlderHere), (2, OlderHere), (4, MissingThere)]
        .into_iter()
        .chain((1..10).map(|n| (n * 100, MissingHere)))
        .map(|(n, kind)| (format!("orders/{}", key(n)), kind))
        .collect();

    let is_over = AtomicBool::new(false);
    let load = async |cell: &Geo, table| {
        for n in (0..100_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let op = if n % 3 == 0 { WriteOp::Delete } else { WriteOp::Update(json("3")) };
            let ttl = (n % 3 == 1).then_some(Ttl::fixed(1));
            let op = RowOp { ttl, ..RowOp::new(table, format!("{}x", key(n % 200 * 5)).into(), op) };
            world::write(cell, vec![op]).await.unwrap();
        }
    };
    let checks = async {
        let mut in_transit = 0;
        for round in (0..1_000).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let (progress, found) = run(nyc, CheckRequest { limit: Some(400), ..with("ams") }, false).await;
            assert_eq!((&found, progress.differing, progress.postponed), (&expected, 12, vec![]));
            in_transit += progress.in_transit;
            is_over.store(4 <= round && 0 < in_transit, Ordering::Relaxed);
        }
        assert!(is_over.swap(true, Ordering::Relaxed), "no check met a write on its way");
    };
    tokio::join!(load(ams, ORDERS), load(ams, CARTS), load(nyc, CARTS), checks);

    expected.insert(format!("orders/{}", key(3)), Damaged);
    let deep = |cell| CheckRequest { deep: true, ..with(cell) };
    assert_eq!(run(nyc, deep("ams"), false).await.1, expected);
    let lasting =
        async |cell| rows(cell, ORDERS).await.into_iter().filter(|row| row.0.len() == 6).collect::<Vec<_>>();
    let before = lasting(ams).await;
    let (progress, _) = run(nyc, deep("ams"), true).await;
    assert_eq!((progress.repaired, progress.differing, progress.damaged), (11, 2, 1));
    assert_eq!(lasting(ams).await, before);
    assert_eq!(run(ams, with("nyc"), true).await.0.repaired, 1);

    // A check that does not read values cannot clear the corruption report.
    let differing = async || nyc.group_status("shop", soon()).await.unwrap().findings.checks[0].differing;
    assert_eq!((run(nyc, with("ams"), false).await.0.differing, differing().await), (0, 1));
    world::put(ams, ORDERS, &key(3), Some("1")).await.unwrap();
    catch_up(&world).await;
    assert_eq!((run(nyc, deep("ams"), false).await.0.differing, differing().await), (0, 0));
    assert_eq!((lasting(ams).await.len(), lasting(ams).await), (999, lasting(nyc).await));
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_follows_the_difference_and_a_repair_resumes() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    fill(ams, ORDERS, 30_000).await;
    world.join("7d").await;
    catch_up(&world).await;
    let (equal, _) = run(nyc, with("ams"), false).await;
    assert_eq!((equal.rows, equal.differing, equal.postponed), (30_000, 0, vec![]));
    // A slow machine needs more spans, of about 400 bytes each.
    assert!((100..10_000).contains(&equal.bytes), "{}", equal.bytes);

    tamper(nyc, ORDERS, [5_000, 15_000, 25_000].map(|n| (key(n), None))).await;
    let (progress, _) = run(nyc, with("ams"), false).await;
    assert_eq!((progress.rows, progress.differing), (30_000, 3));
    assert!(progress.bytes < 15_000, "{}", progress.bytes);

    let mut request = CheckRequest { limit: Some(10_000), ..with("ams") };
    while request.progress.as_ref().is_none_or(|it| it.repaired == 0) {
        request.progress = Some(nyc.repair_group("shop", request.clone()).await.unwrap().progress);
    }
    let resumed = nyc.repair_group("shop", CheckRequest { limit: Some(1), ..with("ams") }).await.unwrap();
    assert_eq!(resumed.resumed_at, request.progress.unwrap().next);
    let (progress, found) = run(nyc, with("ams"), true).await;
    assert_eq!(
        (progress.rows, progress.repaired, found.len() as u64),
        (30_000, 3, 3 - resumed.progress.repaired)
    );

    // The other cell ends spans early when this one lacks most rows.
    tamper(nyc, ORDERS, (0..28_000).map(|n| (key(n), None))).await;
    let (progress, found) = run(nyc, with("ams"), false).await;
    assert_eq!((progress.rows, found.len()), (30_000, 28_000));

    let named =
        (0..990).map(key).chain((0..9).map(|n| format!("none{n}"))).map(|key| format!("orders/{key}"));
    let mut request = CheckRequest { rows: Some(named.chain(["other/1".into()]).collect()), ..with("ams") };
    let mut unknown = Vec::new();
    while request.rows != Some(Vec::new()) {
        let step = nyc.repair_group("shop", request.clone()).await.unwrap();
        unknown.extend(step.unknown);
        (request.rows, request.progress) = (Some(step.remaining), Some(step.progress));
    }
    let progress = request.progress.unwrap();
    assert_eq!((progress.rows, progress.repaired, unknown.len()), (990, 990, 10));
    assert_eq!(rows(nyc, ORDERS).await.len(), 2_990);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_does_not_bring_back_rows_whose_deletion_a_lapsed_cell_has_missed() {
    let world = World::open(&[1, 1]).await;
    let ams = &world.cells[0];
    world.join("1s").await;
    fill(ams, CARTS, 20).await;
    world.become_equal().await;
    world.cut(0, 1, true);
    let deletions = (0..20).map(|n| RowOp::new(CARTS, key(n).into(), WriteOp::Delete));
    let deleted = world::write(ams, deletions.collect()).await.unwrap();
    world::discard_tombstones(ams, CARTS, deleted).await;
    assert!(ams.check_group("shop", with("nyc")).await.unwrap_err().to_string().contains("the link is cut"));

    // Only ams can send requests, so nyc has not begun its full sync.
    world.mend_one_way(0, 1);
    let postpones = async |why: &str| {
        let (progress, found) = run(ams, with("nyc"), true).await;
        assert_eq!((found.len(), rows(ams, CARTS).await.len()), (0, 0));
        progress.postponed.iter().any(|it| it.starts_with("carts: ") && it.contains(why))
    };
    eventually("nyc is too far behind", async || postpones("nyc is so far behind").await).await;
    world.cut(0, 1, false);
    eventually("nyc waits for consent", async || postpones("--yes-delete").await).await;
    assert_eq!(ams.group_status("shop", soon()).await.unwrap().findings.checks, []);
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_after_a_merge_does_not_bring_back_a_row_whose_deletion_the_merge_has_skipped() {
    let world = World::open(&[1, 1, 1]).await;
    let [ams, nyc, osl] = [0, 1, 2].map(|at| &world.cells[at]);
    // With this schema, nyc never purges tombstones. However, it never receives the tombstone for
    // the deletion below.
    nyc.admin().put_schema("table orders { id: 1; }; table carts { id: 2; };", None, soon()).await.unwrap();
    world.join("1s").await;
    [0, 2].into_iter().for_each(|other| world.cut(1, other, true));
    fill(ams, CARTS, 1).await;
    eventually("osl has the row", async || rows(osl, CARTS).await.len() == 1).await;
    world.cut(0, 2, true);
    let deleted = world::put(ams, CARTS, &key(0), None).await.unwrap();
    world::discard_tombstones(ams, CARTS, deleted).await;
    world.cut(0, 1, false);
    eventually("nyc has merged", async || {
        Some(deleted.0) < nyc.group_status("shop", soon()).await.unwrap().links[0].complete_until
    })
    .await;
    world.mend_one_way(1, 2);
    eventually("osl is too far behind", async || {
        let (progress, found) = run(nyc, with("osl"), true).await;
        assert_eq!((found.len(), rows(nyc, CARTS).await.len()), (0, 0));
        progress.postponed.iter().any(|it| it.starts_with("carts: osl is so far behind"))
    })
    .await;
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "uses much CPU time; .ci/long includes it"]
async fn a_scheduled_check_raises_an_alert_and_all_cells_list_the_conflicts() {
    let world = World::open(&[2, 1]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    fill(ams, ORDERS, 3).await;
    world.join("7d").await;
    world.cut(0, 1, true);
    let lost = fill(nyc, CARTS, 1_200).await;
    eventually("the clocks pass it", async || lost < ams.now()).await;
    fill(ams, CARTS, 1_200).await;
    world.cut(0, 1, false);
    catch_up(&world).await;
    let (mut conflicts, mut from) = (Vec::new(), Some(String::new()));
    while from.is_some() {
        let page = nyc.group_conflicts("shop", from.as_deref()).await.unwrap();
        assert!(page.missing.is_empty() && page.entries.len() <= 1_000);
        conflicts.extend(page.entries);
        from = page.next;
    }
    conflicts.sort_by(|a, b| a.row.cmp(&b.row));
    assert!(conflicts.iter().map(|it| it.row.clone()).eq((0..1_200).map(|n| format!("carts/{}", key(n)))));
    let (winner, loser) = (&conflicts[0].winner, &conflicts[0].loser);
    assert_eq!((&winner.cell[..], &loser.cell[..], loser.time), ("ams", "nyc", lost.0));

    tamper(nyc, ORDERS, [(key(1), None)]).await;
    let mut document = nyc.group("shop").unwrap().document.clone();
    document.check = Some("daily 25:00".into());
    let refusal = nyc.put_group("shop", document.clone(), None, soon()).await.unwrap_err();
    assert!(refusal.to_string().contains("such as \"daily 03:00\""), "{refusal}");
    document.check = Some("daily 03:00".into());
    nyc.put_group("shop", document, None, soon()).await.unwrap();
    let has = |name| nyc.alerts().list().iter().any(|alert| alert.kind.name() == name);
    let raises = async |name| eventually("the alert begins", async || has(name)).await;
    let clears = async |name| eventually("the alert ends", async || !has(name)).await;
    raises("cells-differ").await;
    eventually("the conflicts are counted", async || {
        let is_today = winner.time / 86_400_000_000 == nyc.now().0 / 86_400_000_000;
        nyc.group_status("shop", soon()).await.unwrap().findings.conflicts_today == 1_200 || !is_today
    })
    .await;
    run(nyc, with("ams"), true).await;
    clears("cells-differ").await;

    world.cut(0, 1, true);
    let page = nyc.group_conflicts("shop", None).await.unwrap();
    assert_eq!((page.entries.len(), &page.missing["ams"][..]), (0, "the link is cut"));
    world.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn divergent_writes_are_listed_in_all_cells_and_taken_once() {
    let world = World::open(&[2, 2]).await;
    let [ams, nyc] = [0, 1].map(|at| &world.cells[at]);
    world::put(ams, ORDERS, "deleted", Some("1")).await.unwrap();
    world.join("7d").await;
    world.cut(0, 1, true);
    nyc.take_over("shop", ["ams".into()].into(), None, soon()).await.unwrap();
    for (key, value) in [("a b", Some("2")), ("deleted", None), ("dropped", Some("3")), ("last", Some("4"))] {
        world::put(ams, ORDERS, key, value).await.unwrap();
    }
    let decide = async |cell: &Geo, take, row: Option<&str>| {
        let decision =
            DivergentWriteDecision { take, row: row.map(|key| format!("orders/{key}")), from: None };
        cell.decide_divergent_writes("shop", decision).await.map(|page| page.entries)
    };
    assert!(decide(nyc, true, None).await.unwrap_err().to_string().contains("ams is not responding"));
    world.cut(0, 1, false);
    let open = async |cell: &Geo| -> BTreeMap<String, Option<String>> {
        let page = cell.group_divergent_writes("shop", None).await.unwrap();
        assert!(page.entries.iter().all(|it| it.written.cell == "ams"));
        page.entries.into_iter().map(|it| (it.row, it.value)).collect()
    };
    eventually("the divergent writes are counted", async || {
        nyc.group_status("shop", soon()).await.unwrap().findings.open_divergent_writes == 4
    })
    .await;
    let listed = open(nyc).await;
    assert_eq!((listed["orders/a%20b"].as_deref(), &listed["orders/deleted"]), (Some("2"), &None));

    let refused = decide(ams, true, Some("last")).await.unwrap();
    assert_eq!(refused[0].refused.as_deref(), Some("nyc is the row's writer; run this command in that cell"));
    assert_eq!(decide(ams, false, Some("dropped")).await.unwrap().len(), 1);
    assert_eq!(decide(nyc, true, Some("a%20b")).await.unwrap().len(), 1);
    assert_eq!(rows(nyc, ORDERS).await[0], ("a b".into(), "2".into()));
    world::put(nyc, ORDERS, "a b", Some("5")).await.unwrap();
    assert_eq!(decide(nyc, true, None).await.unwrap().len(), 2);
    assert_eq!(decide(nyc, true, None).await.unwrap(), []);
    assert_eq!(open(ams).await.len(), 0);
    world.become_equal().await;
    assert_eq!(rows(ams, ORDERS).await, [("a b".into(), "5".into()), ("last".into(), "4".into())]);
    world.close().await;
}
