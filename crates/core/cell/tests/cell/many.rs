//! Tests multiple peers in a single process, using an in-memory network: peer discovery, atlas
//! distribution, row migration and surviving the loss of a peer.

use crate::peers::{Peers, TABLE, hosts, key, now, soon};
use skein_cell::{MemoryBudget, PutAtlasError, Readiness, RequestError, TxOutcome};
use skein_model::{TxClock, row_hash};
use std::assert_matches;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_atlas_put_on_one_peer_is_served_by_all() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    let reader = peers.cell(3).clone();
    // Until an atlas is set, no peer serves rows, and every peer reports that it is not ready.
    assert_matches!(reader.monitor().readiness(), Readiness::NotReady(why) if why.contains("atlas"));
    peers.put_atlas(2, &[&[1, 2, 3]]).await;
    let time = peers.put(1, "apple", "1").await;
    for host in [1, 2, 3] {
        assert_eq!(peers.get(host, "apple").await, Some((time, "1".into())), "through {host}");
    }
    // All peers return the same atlas.
    peers
        .until("all peers have the atlas", |peers| (1..=3).all(|host| peers.cell(host).atlas().version == 1))
        .await;
    peers.until_met(3).await;
    let status = peers.cell(2).monitor().status(soon()).await;
    assert_eq!(status.peers.len(), 3);
    assert_eq!(status.cohorts.len(), 1);
    assert_eq!(status.cohorts[0].replicas.len(), 3);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_of_one_grows_to_three_and_shrinks_to_another_one_with_all_its_rows() {
    let mut peers = Peers::new();
    peers.start_solo(1).await;
    let mut times = Vec::new();
    for n in 0..200 {
        times.push(peers.put(1, &key(n), &n.to_string()).await);
    }
    peers.start(2).await;
    peers.start(3).await;
    peers.until_met(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    peers.until_settled(1).await;
    for (n, time) in times.iter().enumerate() {
        assert_eq!(peers.get(3, &key(n)).await, Some((*time, n.to_string().into())));
    }
    let status = peers.cell(1).monitor().status(soon()).await;
    assert_eq!(status.cohorts[0].replicas.iter().filter(|replica| replica.votes).count(), 3);
    peers.put_atlas(3, &[&[2]]).await;
    peers.until_settled(3).await;
    for (n, time) in times.iter().enumerate() {
        assert_eq!(peers.get(1, &key(n)).await, Some((*time, n.to_string().into())));
    }
    // The old replica is deleted after the move.
    peers.until("peer 1 removed its replica", |peers| peers.stores(1) == 0).await;
    peers.until("peer 3 removed its replica", |peers| peers.stores(3) == 0).await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn when_the_leader_dies_writes_resume_and_nothing_acknowledged_is_lost() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    let before = peers.put(2, "a", "before").await;
    let leader = peers.leader(2).await;
    let others: Vec<u64> = (1..=3).filter(|host| *host != leader).collect();
    peers.kill(leader).await;
    let after = peers.put(others[0], "b", "after").await;
    assert!(before < after);
    assert_eq!(peers.get(others[1], "a").await, Some((before, "before".into())));
    // The old leader restarts and rejoins.
    peers.start(leader).await;
    assert_eq!(peers.get(leader, "b").await, Some((after, "after".into())));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_keeps_no_catalog_tells_who_leads_it_also_when_the_leader_died() {
    let mut peers = Peers::new();
    peers.start_all(4).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    // The catalog starts with one member, and cannot survive the loss of that member until it has
    // grown to three members.
    peers.until_catalog_voters(1, 3).await;
    let before = peers.catalog_leader(4, None).await;
    let catalog = peers.cell(4).monitor().status(soon()).await.catalog;
    assert!(
        catalog.commit_index.is_some() && catalog.members.iter().all(|it| it.votes == Some(true)),
        "{catalog:?}"
    );
    peers.kill(before).await;
    assert_ne!(peers.catalog_leader(4, Some(before)).await, before);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_over_four_cohorts_is_one_snapshot_in_key_order() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[[1, 2, 3].as_slice(); 4]).await;
    let mut wanted = Vec::new();
    for n in 0..100 {
        peers.put(1 + n as u64 % 3, &key(n), &n.to_string()).await;
        wanted.push(key(n));
    }
    wanted.sort();
    for host in 1..=3 {
        assert_eq!(peers.scan(host, 1, 0, 7).await, wanted, "through {host}");
    }
    // Together, the slices read through different peers cover the whole table.
    for nslices in [2, 8] {
        let mut all = Vec::new();
        for slice in 0..nslices {
            all.extend(peers.scan(1 + slice % 3, nslices, slice, 3).await);
        }
        all.sort();
        assert_eq!(all, wanted, "{nslices} slices");
    }
    let rows: Vec<String> = (0..10).map(key).collect();
    assert_matches!(peers.put_many(1, &rows).await, Ok(TxOutcome::Committed(_)));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_spread_and_a_peer_that_drains_hands_over_what_it_leads() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[[1, 2, 3].as_slice(); 8]).await;
    peers
        .until_leads("each peer leads two or three of eight cohorts", |leads| {
            leads.iter().sum::<u32>() == 8 && leads.iter().all(|it| (2..=3).contains(it))
        })
        .await;
    peers.cell(2).admin().drain(true);
    peers.until_leads("the draining peer leads nothing", |leads| leads == [4, 0, 4]).await;
    peers.restart(2).await;
    assert!(peers.cell(2).admin().is_draining(), "remembered across a restart");
    peers.cell(2).admin().drain(false);
    peers.until_leads("it leads its share again", |leads| leads.iter().all(|it| (2..=3).contains(it))).await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_peer_stops_and_starts_again_without_another_change_of_leaders() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[[1, 2, 3].as_slice(); 4]).await;
    peers.until_leads("each peer leads", |leads| leads.iter().sum::<u32>() == 4 && !leads.contains(&0)).await;
    peers.cell(3).admin().drain(true);
    peers.until_leads("the draining peer leads nothing", |leads| leads == [2, 2, 0]).await;
    peers.stop_one(3).await;
    peers.until_leaders_stay("no leader hands over to a peer that has stopped").await;
    peers.start(3).await;
    peers.until_met(3).await;
    peers.until_leaders_stay("nor to one that still drains").await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_that_stop_one_after_the_other_do_not_wait_for_those_that_are_gone() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[[1, 2, 3].as_slice(); 4]).await;
    peers.until_leads("each peer leads", |leads| leads.iter().sum::<u32>() == 4 && !leads.contains(&0)).await;
    for host in 1..=3 {
        let began = tokio::time::Instant::now();
        peers.stop_one(host).await;
        assert!(began.elapsed() < Duration::from_secs(6), "{host} took {:?}", began.elapsed());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_steps_down_serves_on_without_leading_until_it_is_started_again() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.cell(1).admin().put_atlas(hosts(&[&[1, 2, 3]]), None, soon()).await.unwrap();
    // Ties between equally loaded hosts go to the first host.
    peers.until_leads("the first leads", |leads| leads == [1, 0, 0]).await;
    peers.cell(1).admin().step_down(Duration::from_secs(20)).await;
    peers.until_leads("another one leads", |leads| leads[0] == 0 && leads.iter().sum::<u32>() == 1).await;
    let after = peers.put(1, "b", "after").await;
    assert_eq!(peers.get(1, "b").await, Some((after, "after".into())));
    assert!(!peers.cell(1).admin().is_draining(), "only a drained peer stays drained");
    // Wait longer than the leader placement check interval.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    peers
        .until_leads("no peer transfers leadership back", |leads| {
            leads[0] == 0 && leads.iter().sum::<u32>() == 1
        })
        .await;
    peers.restart(1).await;
    peers.until_leads("it leads again", |leads| leads == [1, 0, 0]).await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_comes_back_with_an_empty_disk_is_refused_until_it_is_forgotten() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    let time = peers.put(1, "a", "kept").await;
    peers
        .until("all have the atlas", |peers| (1..=3).all(|host| peers.cell(host).atlas().version == 1))
        .await;
    peers.kill(3).await;
    peers.wipe(3);
    peers.start(3).await;
    // The other peers reject this peer's connections, so it cannot serve requests.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_matches!(peers.cell(3).monitor().readiness(), Readiness::NotReady(_));
    peers.cell(1).admin().forget(skein_model::HostId(3), soon()).await.unwrap();
    peers.until("it is let in", |peers| peers.cell(3).monitor().readiness() == Readiness::Ready).await;
    assert_eq!(peers.get(3, "a").await, Some((time, "kept".into())));
    peers.until_voters(1, 3).await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_was_off_while_all_others_got_new_directories_comes_back() {
    let mut peers = Peers::new();
    peers.start_all(4).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    let time = peers.put(1, "a", "kept").await;
    let joined = |peers: &Peers| peers.cell(4).catalog().state().borrow().members.len() == 4;
    peers.until("all have joined", joined).await;
    peers.until_voters(1, 3).await;
    peers.until_catalog_voters(1, 3).await;
    peers.stop_one(4).await;
    for host in 1..=3 {
        let other = 1 + host % 3;
        peers.kill(host).await;
        peers.wipe(host);
        while let Err(error) = peers.cell(other).admin().forget(skein_model::HostId(host), soon()).await {
            println!("forget {host}: {error}; tried again");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        peers.start(host).await;
        peers.until_votes_again(host, other).await;
    }
    peers.start(4).await;
    assert_eq!(peers.get(4, "a").await, Some((time, "kept".into())));
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_drains_hands_over_although_a_host_of_the_cohort_is_gone() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    peers.put(1, "a", "kept").await;
    peers.until_voters(1, 3).await;
    let leader = peers.leader(1).await;
    let gone = if leader == 3 { 2 } else { 3 };
    let successor = (1..=3).find(|host| ![leader, gone].contains(host)).unwrap();
    peers.kill(gone).await;
    peers.cell(leader).admin().forget(skein_model::HostId(gone), soon()).await.unwrap();
    // Draining must transfer leadership even though the cohort cannot reach its target membership.
    peers.cell(leader).admin().drain(true);
    peers.until_leads("the other one leads", |leads| leads[successor as usize - 1] == 1).await;
    assert!(peers.get(successor, "a").await.is_some());
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_atlas_with_a_host_that_nobody_knows_or_another_version_is_refused() {
    let mut peers = Peers::new();
    peers.start_solo(1).await;
    let refused = peers.cell(1).admin().put_atlas(hosts(&[&[1, 2, 9]]), None, soon()).await;
    assert_matches!(&refused, Err(PutAtlasError::Catalog(why)) if why.to_string().contains("--hail"));
    let stale = peers.cell(1).admin().put_atlas(hosts(&[&[1]]), Some(7), soon()).await;
    assert_matches!(stale, Err(PutAtlasError::Stale { current: 1, expected: 7 }));
    peers.put(1, "still", "served").await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cell_whose_peers_all_stopped_comes_back_as_it_was() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3], &[1, 2, 3]]).await;
    let mut times = Vec::new();
    for n in 0..30 {
        times.push(peers.put(1 + n as u64 % 3, &key(n), "x").await);
    }
    for host in 1..=3 {
        peers.kill(host).await;
    }
    for host in [2, 3, 1] {
        peers.start(host).await;
    }
    for (n, time) in times.iter().enumerate() {
        assert_eq!(peers.get(1 + n as u64 % 3, &key(n)).await, Some((*time, "x".into())));
    }
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_other_peers_forward_counts_against_the_memory_for_requests() {
    let mut peers = Peers::new();
    let memory = peers.memory.clone();
    peers.start(1).await;
    peers.memory = MemoryBudget::new(64 << 20);
    peers.start(2).await;
    peers.until_met(2).await;
    peers.put_atlas(1, &[&[1]]).await;
    peers.put(2, "row", "1").await;
    memory.set_limit(0);
    let refused = peers.put_many(2, &["row".into()]).await;
    assert_matches!(refused, Err(RequestError::Overloaded { .. }));
    memory.set_limit(64 << 20);
    peers.put(2, "row", "2").await;
    peers.until("all memory is given back", |_| memory.used() == 0).await;
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_is_wrong_gives_right_times_and_hands_over_until_the_clock_is_right() {
    const YEAR: i64 = 365 * 86_400_000_000;
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    peers.put(1, "a", "0").await;
    for ahead in [YEAR, -YEAR] {
        let leader = peers.leader(1).await;
        peers.set_clock(leader, ahead);
        for n in 0..20 {
            let time = peers.put(leader, "a", &n.to_string()).await;
            assert!(time.0.abs_diff(now()) < 30_000_000, "{time} with a clock {ahead} ahead");
        }
        peers
            .until("another peer leads", |peers| {
                let replicas = peers.cell(leader).monitor().replicas();
                replicas.iter().all(|(_, cohort)| !cohort.leader().borrow().leading)
            })
            .await;
        peers.set_clock(leader, 0);
    }
    // This peer starts with an incorrect clock and is its cohort's only voter. It learns the
    // correct time before becoming leader.
    peers.put_atlas(1, &[&[3]]).await;
    peers.until_settled(1).await;
    peers.set_clock(3, YEAR);
    peers.restart(3).await;
    let time = peers.put(3, "a", "last").await;
    assert!(time.0.abs_diff(now()) < 30_000_000, "{time}");
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timestamp_from_a_cohort_that_is_ahead_is_valid_on_every_peer_and_in_every_cohort() {
    const HOUR: i64 = 3_600_000_000;
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1], &[2]]).await;
    let key_in = |cohort| (0..).map(key).find(|it| row_hash(TABLE, it.as_bytes()) % 2 == cohort).unwrap();
    let (ahead, behind) = (key_in(0), key_in(1));
    peers.put(1, &behind, "1").await;
    // All clocks jump, the first cohort issues a timestamp, and the clocks are corrected.
    let step = |peers: &mut Peers, by: i64| {
        for host in 1..=3 {
            peers.set_clock(host, by);
            peers.cell(host).admin().accept_time(TxClock(now() + by as u64));
        }
    };
    step(&mut peers, HOUR);
    let mut issued = TxClock::ZERO;
    let began = std::time::Instant::now();
    while issued.0 < now() + HOUR as u64 / 2 {
        assert!(began.elapsed() < Duration::from_secs(60), "the clock did not jump");
        issued = peers.put(1, &ahead, "2").await;
    }
    step(&mut peers, 0);
    // This peer has no replicas, so a restart discards everything that it has observed.
    peers.restart(3).await;
    let read = |at| peers.cell(3).read(TABLE, behind.clone().into(), Some(at), soon());
    assert_eq!(read(issued).await.unwrap().read_time, issued);
    assert!(issued < peers.put(2, &behind, "3").await);
    let error = read(TxClock(issued.0 + HOUR as u64)).await.unwrap_err();
    assert_matches!(error, RequestError::FutureTime(future) if issued <= future.now);
    peers.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_at_the_current_time_of_a_follower_does_not_advance_the_clock() {
    let mut peers = Peers::new();
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    let lead = |time: TxClock| time.0.saturating_sub(now());
    let before = lead(peers.put(1, "a", "0").await);
    let follower = peers.leader(1).await % 3 + 1;
    for _ in 0..40 {
        let cell = peers.cell(follower);
        cell.read(TABLE, "a".into(), Some(cell.current_time()), soon()).await.unwrap();
        peers.put(follower, "a", "1").await;
    }
    // An election may advance timestamps by three seconds. If the reads had used the timestamp
    // ceiling, timestamps would have advanced by fifteen seconds.
    assert!(lead(peers.put(1, "a", "2").await) < before + 7_000_000);
    peers.stop().await;
}
