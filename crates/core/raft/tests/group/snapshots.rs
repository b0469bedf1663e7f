//! Replicas that lag, either slightly or by more than the log retains.

use crate::cluster::{Cluster, seeds, story};
use crate::machine::{ListMachine, Store};
use skein_model::HostId;
use skein_raft::{Load, Relocation, Throttle};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Writes enough that a stopped follower needs a snapshot afterwards, and purges the log.
async fn leave_behind(cluster: &mut Cluster, down: HostId) {
    cluster.kill(down).await;
    // The log is retained for followers that have responded recently.
    cluster.run(Duration::from_secs(2)).await;
    for _ in 0..6 {
        cluster.write(60).await;
        for host in cluster.up() {
            cluster.group(host).checkpoint().await.unwrap();
        }
        cluster.run(Duration::from_millis(100)).await;
    }
    let leader = cluster.leader().await;
    cluster.until("the log is cut", |c| c.group(leader).status().log_bytes < 4000).await;
}

#[test]
fn a_follower_a_little_behind_catches_up_from_the_log() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 1).await;
        let leader = cluster.leader().await;
        let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
        cluster.kill(down).await;
        cluster.write(100).await;
        cluster.start(down).await;
        cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
        assert_eq!(cluster.net.pieces_sent(), 0);
        cluster.stop().await;
    });
}

#[test]
fn a_follower_far_behind_takes_a_snapshot_and_goes_on_where_it_was_cut() {
    for seed in seeds(3) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.net.break_streams_after(&[5, 1, 9]);
            cluster.start(down).await;
            // Writes continue meanwhile.
            cluster.write(20).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            // At seven commands per chunk, 360 commands need 52 chunks. Restarting the transfer
            // after each interruption would have needed many more.
            let pieces = cluster.net.pieces_sent();
            assert!((52..80).contains(&pieces), "seed {seed}: {pieces} pieces");
            // The replica can restart from the installed snapshot, even if no other data has been
            // made durable yet.
            cluster.kill(down).await;
            cluster.start(down).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_follower_killed_while_it_takes_a_snapshot_takes_another() {
    for seed in seeds(6) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.start(down).await;
            // The crash comes at a random moment: during the transfer, during the installation, or
            // just after.
            let moment = cluster.rng.below(400);
            cluster.run(Duration::from_millis(moment)).await;
            cluster.kill(down).await;
            cluster.start(down).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_follower_without_room_for_a_snapshot_takes_another_when_there_is_some() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 4).await;
        let leader = cluster.leader().await;
        let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
        leave_behind(&mut cluster, down).await;
        cluster.store(down).no_room.store(3, Ordering::SeqCst);
        cluster.start(down).await;
        let failed = |cluster: &Cluster| cluster.group(down).status().failed_copies;
        cluster.until("it says that copies fail", |c| failed(c).is_some_and(|it| it.count == 2)).await;
        assert!(failed(&cluster).unwrap().why.contains("for the test"));
        cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
        assert_eq!(cluster.store(down).no_room.load(Ordering::SeqCst), 0);
        assert_eq!(failed(&cluster), None);
        cluster.stop().await;
    });
}

#[test]
fn a_leader_killed_while_it_sends_a_snapshot_is_relieved() {
    for seed in seeds(3) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.start(down).await;
            let before = cluster.net.pieces_sent();
            cluster.until("pieces travel", |c| before + 3 < c.net.pieces_sent()).await;
            let leader = cluster.leader().await;
            cluster.kill(leader).await;
            cluster.start(leader).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

const LEADER: HostId = HostId(1);
const LEARNER: HostId = HostId(2);

/// Delays every chunk by a second, except possibly urgent ones.
struct SlowCopies {
    is_adaptive: bool,
}

impl Throttle for SlowCopies {
    fn charge(&self, load: Load) -> Duration {
        if load.urgent && self.is_adaptive { Duration::ZERO } else { Duration::from_secs(1) }
    }
}

/// Starts to send a learner a snapshot of 30 chunks.
async fn start_slow_copy(checkpoint_log_bytes: u64, throttle: SlowCopies) -> Cluster {
    let mut cluster = start_leader_with_state(checkpoint_log_bytes, Some(Arc::new(throttle))).await;
    cluster.add(LEARNER).await;
    cluster.reconcile_once(&cluster.replicas(1..=2)).await;
    cluster.until("the copy starts", |it| snapshot_index(it).is_some()).await;
    cluster
}

/// Starts a single replica whose log has been purged, so that its state must be copied.
async fn start_leader_with_state(checkpoint_log_bytes: u64, throttle: Option<Arc<dyn Throttle>>) -> Cluster {
    let mut cluster = Cluster::of(0, 0).await;
    cluster.checkpoint_log_bytes = checkpoint_log_bytes;
    cluster.throttle = throttle;
    cluster.add(LEADER).await;
    cluster.group(LEADER).initialise(&cluster.replicas([1])).await.unwrap();
    write_and_checkpoint(&mut cluster, 210).await;
    cluster
}

/// The last entry of the snapshot that is being sent.
fn snapshot_index(cluster: &Cluster) -> Option<u64> {
    cluster.group(LEADER).status().members.iter().find_map(|it| Some(it.snapshot?.index))
}

/// Writes, and checkpoints half a second later, as the compaction of a shared log might.
async fn write_and_checkpoint(cluster: &mut Cluster, commands: usize) {
    cluster.write(commands).await;
    cluster.run(Duration::from_millis(500)).await;
    cluster.group(LEADER).checkpoint().await.unwrap();
}

/// Writes for 40 seconds, and checks that the learner needs no second snapshot.
async fn assert_single_copy(mut cluster: Cluster) {
    let first = snapshot_index(&cluster);
    for _ in 0..80 {
        write_and_checkpoint(&mut cluster, 20).await;
        assert!([first, None].contains(&snapshot_index(&cluster)), "the copy has restarted");
    }
    cluster.group(LEADER).checkpoint().await.unwrap();
    assert_eq!(cluster.group(LEADER).status().log_bytes, 0);
    cluster.converge(&[LEADER, LEARNER]).await;
    cluster.stop().await;
}

#[test]
fn checkpoints_retain_the_entries_after_a_snapshot_that_is_being_sent() {
    story(|| async {
        assert_single_copy(start_slow_copy(1 << 20, SlowCopies { is_adaptive: false }).await).await;
    });
}

#[test]
fn entries_are_retained_until_the_receiver_of_a_snapshot_has_caught_up() {
    story(|| async {
        let mut cluster = start_slow_copy(1 << 20, SlowCopies { is_adaptive: false }).await;
        cluster.write(20).await;
        cluster.until("the copy ends", |it| snapshot_index(it).is_none()).await;
        cluster.net.part(&[LEADER], &[LEARNER]);
        for _ in 0..10 {
            write_and_checkpoint(&mut cluster, 20).await;
        }
        let pieces = cluster.net.pieces_sent();
        cluster.net.heal();
        cluster.until("the log is purged", |it| it.group(LEADER).status().log_bytes == 0).await;
        cluster.converge(&[LEADER, LEARNER]).await;
        assert_eq!(cluster.net.pieces_sent(), pieces);
        cluster.stop().await;
    });
}

#[test]
fn an_adaptive_copy_finishes_within_the_retention_limit() {
    story(|| async {
        assert_single_copy(start_slow_copy(2048, SlowCopies { is_adaptive: true }).await).await;
    });
}

#[test]
fn a_copy_that_exceeds_the_retention_limit_restarts() {
    story(|| async {
        let mut cluster = start_slow_copy(2048, SlowCopies { is_adaptive: false }).await;
        let first = snapshot_index(&cluster);
        for _ in 0..50 {
            write_and_checkpoint(&mut cluster, 20).await;
            assert!(cluster.group(LEADER).status().log_bytes <= 16 * 2048);
        }
        assert_ne!(snapshot_index(&cluster), first);
        cluster.stop().await;
    });
}

#[test]
fn a_checkpoint_does_not_force_a_snapshot_on_a_follower_that_lags_briefly() {
    story(|| async {
        let mut cluster = Cluster::of(2, 0).await;
        cluster.group(LEADER).initialise(&cluster.replicas([1])).await.unwrap();
        cluster.reconcile_once(&cluster.replicas(1..=2)).await;
        cluster.converge(&[LEADER, LEARNER]).await;
        cluster.net.cut(LEADER, LEARNER);
        write_and_checkpoint(&mut cluster, 20).await;
        cluster.net.heal();
        cluster.converge(&[LEADER, LEARNER]).await;
        assert_eq!(cluster.net.pieces_sent(), 0);
        cluster.stop().await;
    });
}

#[test]
fn nothing_is_retained_for_a_stalled_copy_that_has_exceeded_the_limit() {
    story(|| async {
        let mut cluster = start_slow_copy(2048, SlowCopies { is_adaptive: false }).await;
        cluster.run(Duration::from_secs(2)).await;
        cluster.kill(LEARNER).await;
        for (commands, is_retained) in [(20, true), (1000, false), (20, false)] {
            write_and_checkpoint(&mut cluster, commands).await;
            assert_eq!(cluster.group(LEADER).status().log_bytes != 0, is_retained);
        }
        cluster.stop().await;
    });
}

/// Copies 30 chunks to another drive during writes and checkpoints, and checks the copy. Returns
/// the largest size of the log, as a multiple of the size that triggers a checkpoint.
async fn relocate_under_load(throttle: SlowCopies) -> u64 {
    let mut cluster = start_leader_with_state(2048, None).await;
    let (group, target) = (cluster.group(LEADER).clone(), Store::default());
    let mut relocation = Relocation::new(group.clone(), ListMachine::open(target.clone()));
    let copy = tokio::spawn(async move { relocation.copy_state(Some(&throttle), || true).await });
    let mut peak = 0;
    for _ in 0..80 {
        write_and_checkpoint(&mut cluster, 20).await;
        peak = peak.max(group.status().log_bytes / cluster.checkpoint_log_bytes);
    }
    assert_eq!(group.status().log_bytes, 0);
    cluster.stop().await;
    copy.await.unwrap().unwrap();
    let copied = ListMachine::open(target).state().applied;
    assert!(210 < copied.len() && group.machine().state().applied.starts_with(&copied));
    peak
}

#[test]
fn an_adaptive_copy_to_another_drive_limits_the_growth_of_the_log() {
    story(|| async { assert!(relocate_under_load(SlowCopies { is_adaptive: true }).await < 16) });
}

#[test]
fn a_copy_to_another_drive_finishes_however_much_is_written() {
    story(|| async { assert!(16 < relocate_under_load(SlowCopies { is_adaptive: false }).await) });
}
