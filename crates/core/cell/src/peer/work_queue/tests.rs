use super::*;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use skein_model::memory::ShareKind;
use std::assert_matches;
use std::cell::Cell;
use tokio::time::sleep;

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_millis(2_500);

fn queue() -> (WorkQueue, MemoryBudget) {
    let memory = MemoryBudget::new(64 * MIB);
    (WorkQueue::new(&memory, 48 * MIB, TIMEOUT), memory)
}

#[derive(Default)]
struct Load {
    finished: Cell<u32>,
    rejected: Cell<u32>,
    running_max: Cell<usize>,
    latency_max: Cell<Duration>,
}

/// Runs `clients` clients for a minute. Their requests weigh 8 MiB, and share one processor for
/// `cpu_time` each.
async fn run(queue: &WorkQueue, memory: &MemoryBudget, clients: usize, cpu_time: Duration) -> Load {
    let (load, processor) = (Load::default(), tokio::sync::Mutex::new(()));
    let end = Instant::now() + Duration::from_secs(60);
    let client = async |_| {
        while Instant::now() < end {
            let Ok(turn) = queue.admit(8 * MIB, memory, PATIENCE).await else {
                load.rejected.update(|count| count + 1);
                sleep(Duration::from_secs(1)).await;
                continue;
            };
            let began = Instant::now();
            load.running_max.update(|max| max.max(locked(&queue.0).running));
            let processor = processor.lock().await;
            sleep(cpu_time).await;
            drop(processor);
            turn.finish();
            load.finished.update(|count| count + 1);
            load.latency_max.update(|max| max.max(began.elapsed()));
        }
    };
    join_all((0..clients).map(client)).await;
    assert_eq!(locked(&queue.0).running, 0);
    load
}

#[tokio::test(start_paused = true)]
async fn admitted_requests_finish_in_time_and_keep_a_machine_of_any_speed_busy() {
    for millis in [100, 400, 900, 3_000] {
        let (queue, memory) = queue();
        let load = run(&queue, &memory, 64, Duration::from_millis(millis)).await;
        assert!(load.latency_max.get() <= Duration::from_millis(millis.max(2_000)), "{millis} ms");
        assert!(57_000 <= u64::from(load.finished.get()) * millis, "{millis} ms");
        assert!(load.running_max.get() <= 48 * MIB && 0 < load.rejected.get(), "{millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_server_rejects_nothing_and_uses_all_its_memory_unless_memory_is_scarce() {
    for (is_scarce, running_max) in [(false, 48 * MIB), (true, 8 * MIB)] {
        let (queue, memory) = queue();
        memory.set_scarce(is_scarce);
        let load = run(&queue, &memory, 20, Duration::from_millis(50)).await;
        assert_eq!((load.rejected.get(), load.running_max.get()), (0, running_max));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_delays_neither_light_requests_nor_another_user() {
    let (queue, memory) = queue();
    let [eve, bob] = [(); 2].map(|()| memory.share(ShareKind::User));
    let admit = |share| Box::pin(queue.admit(100 * MIB, share, PATIENCE));
    let first = admit(&eve).await.unwrap();
    let mut waiting = [admit(&eve), admit(&eve)];
    assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
    sleep(PATIENCE / 4 * 3).await;
    assert_matches!(admit(&eve).now_or_never().unwrap().err(), Some(RequestError::Overloaded { .. }));
    let light = queue.admit(1000, &eve, PATIENCE).now_or_never().unwrap().unwrap();
    assert_eq!(eve.used(), 1000);
    let mut other = admit(&bob);
    assert!((&mut other).now_or_never().is_none());
    let [second, third] = waiting;
    first.finish();
    second.await.unwrap().finish();
    let other = other.now_or_never().unwrap().unwrap();
    assert!(third.await.is_err());
    [light, other].into_iter().for_each(Turn::finish);
    assert_eq!((memory.used(), locked(&queue.0).running), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_request_counts_for_as_long_as_the_previous_one_took() {
    let (queue, memory) = queue();
    let admit = || queue.admit(100 * MIB, &memory, PATIENCE);
    let turn = admit().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    turn.finish();
    drop(admit().await.unwrap());
    let began = Instant::now();
    admit().await.unwrap().finish();
    assert_eq!(began.elapsed().as_secs(), 1);
}
