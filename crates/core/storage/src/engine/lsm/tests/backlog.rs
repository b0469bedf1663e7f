//! Writes that arrive faster than compactions can merge them.

use super::*;
use std::sync::mpsc;

/// Adds this number of overlapping runs to every keyspace.
fn add_runs(engine: &LsmEngine, runs: usize) {
    for _ in 0..runs {
        let position = engine.stats().checkpoints + 1;
        engine.write(batch(position), position).unwrap();
        engine.checkpoint().unwrap();
    }
}

#[test]
fn a_tree_that_always_needs_another_merge_does_not_starve_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open(dir.path(), EngineOptions::default()).unwrap();
    let (started, merges) = mpsc::channel();
    engine.set_drop_rule(Arc::new(move |keyspace, _, _| {
        let (started, once) = (started.clone(), std::sync::Once::new());
        Arc::new(move |_, _| {
            // Each merge of `Head` blocks until the test drops the guard.
            once.call_once(|| {
                let (guard, dropped) = mpsc::channel::<()>();
                if keyspace == Keyspace::Head && started.send(guard).is_ok() {
                    let _ = dropped.recv();
                }
            });
            false
        })
    }));
    // The first run may be moved to the last level without a merge.
    add_runs(&engine, 5);
    for _ in 0..4 {
        let _guard = merges.recv_timeout(Duration::from_secs(60)).unwrap();
        let runs = engine.stats().l0_runs[Keyspace::Meta.slot()];
        assert!(runs < 10, "`Meta` has {runs} runs");
        add_runs(&engine, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn a_compaction_backlog_delays_writes_gradually() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut delays) = (open(dir.path()), Vec::new());
    add_runs(&engine, 23);
    assert!(engine.room().is_none());
    for runs in [1, 8] {
        add_runs(&engine, runs);
        let started = tokio::time::Instant::now();
        engine.room().unwrap().await;
        delays.push(started.elapsed());
        assert!(started.elapsed() < Duration::from_millis(50), "{delays:?}");
    }
    assert!(Duration::ZERO < delays[0] && delays[0] < delays[1], "{delays:?}");
}
