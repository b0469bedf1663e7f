//! The job runner: placement, retries, panics and shutdown.

use crate::peers::Peers;
use skein_api::alerts::AlertKind;
use skein_api::jobs::{JobState, JobStatus};
use skein_cell::{Cell, Job, JobReport, JobResult, Placement};
use std::sync::Arc;

fn status(cell: &Cell, name: &str) -> Option<JobStatus> {
    cell.monitor().jobs().into_iter().find(|job| job.name == name)
}

/// A job with a single step that holds a clone of the token and never finishes.
struct OnLeader(Arc<()>);

impl Job for OnLeader {
    const NAME: &str = "on-leader";
    const PLACEMENT: Placement = Placement::LeaderOf(0);

    async fn step(&mut self, _: &Cell, _: &JobReport) -> JobResult {
        let _token = self.0.clone();
        std::future::pending().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_of_the_leader_moves_with_the_leadership_and_ends_with_its_peer() {
    let (mut peers, token) = (Peers::new(), Arc::new(()));
    peers.start_all(3).await;
    peers.put_atlas(1, &[&[1, 2, 3]]).await;
    (1..=3).for_each(|host| peers.cell(host).start_job(OnLeader(token.clone())));
    let running = |peers: &Peers| -> Vec<u64> {
        (1..=3)
            .filter(|host| status(peers.cell(*host), "on-leader").unwrap().state == JobState::Running)
            .collect()
    };
    peers.until("one peer runs the job", |peers| running(peers).len() == 1).await;
    let first = running(&peers)[0];
    peers.cell(first).admin().drain(true);
    peers.until("another peer runs it", |peers| matches!(running(peers)[..], [it] if it != first)).await;
    // Expect five references to the token: one from the test, three from the jobs and one from the
    // running step.
    peers.until("one step holds the token", |_| Arc::strong_count(&token) == 5).await;
    peers.stop().await;
    assert_eq!(Arc::strong_count(&token), 1);
}

/// Fails the given number of times, and then panics.
struct Faulty(u32);

impl Job for Faulty {
    const NAME: &str = "faulty";

    async fn step(&mut self, _: &Cell, _: &JobReport) -> JobResult {
        self.0 = self.0.checked_sub(1).expect("a planted panic");
        Err("no luck".into())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_job_is_retried_and_one_that_panics_raises_an_alert() {
    let mut peers = Peers::new();
    peers.start_solo(1).await;
    // A change of the catalog would end the pause between two attempts.
    peers.until("the catalog is quiet", |peers| peers.cell(1).state().additions.active_since.is_some()).await;
    peers.cell(1).start_job(Faulty(2));
    let job = |peers: &Peers| status(peers.cell(1), "faulty").unwrap();
    let has_alert =
        |peers: &Peers| peers.cell(1).alerts().list().iter().any(|it| it.kind == AlertKind::JobFailing);
    peers.until("the job has failed", |peers| job(peers).state == JobState::Retrying).await;
    assert_eq!((job(&peers).last_error.unwrap().error, has_alert(&peers)), ("no luck".into(), false));
    peers.until("the job has crashed", |peers| job(peers).state == JobState::Crashed).await;
    assert_eq!((job(&peers).steps, has_alert(&peers)), (2, true));
    peers.stop().await;
}
