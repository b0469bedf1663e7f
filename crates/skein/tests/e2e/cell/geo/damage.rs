//! Corrupts a stopped server's data directory in ways that replication links do not detect.

use skein_cell::{Cell, CellOptions, TxOutcome};
use skein_model::{Origin, RowOp, TableId, Transaction, TxClock, WriteOp};
use skein_storage::engine::{ENGINE_KEY, Engine as _, EngineOptions, Keyspace, LsmEngine, WriteBatch};
use std::assert_matches;
use std::ops::Bound::Unbounded;
use std::path::Path;
use std::time::Duration;

/// Removes the given rows from table 1.
pub fn lose_rows(dir: &Path, keys: &[&str]) {
    let identity = std::fs::read_to_string(dir.join("skein.id")).unwrap();
    let id = |name| identity.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let options =
        CellOptions::new(dir.to_owned(), id("host ").parse().unwrap(), id("cell ").parse().unwrap());
    let options = CellOptions { store: id("store ").parse().unwrap(), disk_reserve_bytes: 0, ..options };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let cell = Cell::open(options).await.unwrap();
        let delete = |key: &str| RowOp {
            fence: u64::MAX,
            ..RowOp::new(TableId(1), key.to_owned().into(), WriteOp::Delete)
        };
        // Add a dummy operation with an origin, so that the transaction is treated as coming from a
        // replication link.
        let pass = RowOp {
            origin: Some(Origin { time: TxClock(1), site: cell.state().home().site }),
            ..delete("~")
        };
        let ops: Vec<RowOp> = keys.iter().copied().map(delete).chain([pass]).collect();
        let tx = Transaction {
            id: cell.draw_tx_id(&ops),
            id_from_client: false,
            condition: None,
            author: None,
            ops,
        };
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        assert_matches!(cell.write(tx, deadline).await.unwrap(), TxOutcome::Committed(_));
        cell.shutdown(Duration::from_secs(30)).await;
    });
}

/// Removes a row in table 1 directly from its store, bypassing Raft. The store is rebuilt, because
/// an additional write would need a log position.
pub fn lose_row_of_replica(dir: &Path, key: &str) {
    let lost = [&1u64.to_be_bytes(), key.as_bytes()].concat();
    let within =
        |dir: &Path| std::fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).filter(|it| it.is_dir());
    let stores: Vec<_> =
        within(&dir.join("cohorts")).flat_map(|group| within(&group).collect::<Vec<_>>()).collect();
    for store in stores.iter().filter(|store| LsmEngine::is_there(store).unwrap()) {
        let (old, mut batch) = (LsmEngine::open(store, EngineOptions::default()).unwrap(), WriteBatch::new());
        let (view, position) = (old.view().unwrap(), old.durable_position());
        if view.get(Keyspace::Head, &lost).unwrap().is_none() {
            continue;
        }
        for keyspace in Keyspace::ALL {
            for (key, value) in view.range(keyspace, Unbounded, Unbounded).map(Result::unwrap) {
                let is_engines = keyspace == Keyspace::Meta && key[0] == ENGINE_KEY;
                if !is_engines && (keyspace, &key[..]) != (Keyspace::Head, &lost[..]) {
                    batch.push(keyspace, key, value);
                }
            }
        }
        drop((view, old));
        std::fs::remove_dir_all(store).unwrap();
        std::fs::create_dir(store).unwrap();
        let new = LsmEngine::open(store, EngineOptions::default()).unwrap();
        new.write(batch, position).unwrap();
        new.checkpoint().unwrap();
        return;
    }
    panic!("none of {stores:?} has the row {key}");
}
