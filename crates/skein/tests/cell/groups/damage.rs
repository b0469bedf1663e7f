//! Damages the directory of a stopped server in a way that no link notices.

use skein_cell::{Cell, CellOptions, TxOutcome};
use skein_model::{Origin, RowOp, TableId, Transaction, TxClock, WriteOp};
use std::path::Path;
use std::time::Duration;

/// Removes these rows of table 1.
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
        // With one origin among its operations, a transaction passes for that of a link.
        let pass = RowOp { origin: Some(Origin { time: TxClock(1), site: cell.home().site }), ..delete("~") };
        let ops: Vec<RowOp> = keys.iter().copied().map(delete).chain([pass]).collect();
        let tx = Transaction {
            id: cell.draw_tx_id(&ops),
            id_from_client: false,
            condition: None,
            author: None,
            ops,
        };
        let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
        assert!(matches!(cell.write(tx, deadline).await.unwrap(), TxOutcome::Committed(_)));
        cell.shutdown(Duration::from_secs(30)).await;
    });
}
