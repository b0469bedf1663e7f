//! Adds a table to the schema of a running server, for imports into a table that does not exist
//! yet.

use crate::client::{Call, ClientError, Connection, path_segment};
use http::Method;
use serde::Deserialize;
use skein_model::{CellId, TableId};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long to wait for a new table to become visible on another peer.
const VISIBLE_WITHIN: Duration = Duration::from_secs(5);

/// The reason that a table could not be added. With `Client` and `NotVisible`, the schema may have
/// changed. With any other variant, it is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The admin port did not respond.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The admin port rejected the request.
    #[error("the server returned {0}")]
    Refused(String),
    /// The two ports report different cell IDs.
    #[error("the data port belongs to cell {0}, but the admin port belongs to cell {1}; nothing was changed")]
    OtherCell(CellId, CellId),
    /// The data port did not confirm the table's ID.
    #[error(
        "the table exists on the admin port, but is not visible on the data port, which may belong to \
         another cell; no rows were written"
    )]
    NotVisible,
    /// The name is a table ID, and a different ID was requested.
    #[error("{name} and {id} are two different table IDs; specify only one of them")]
    OtherId {
        /// The table name.
        name: String,
        /// The requested ID.
        id: TableId,
    },
}

/// A table that was found or created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ensured {
    /// The table's ID.
    pub id: TableId,
    /// Whether this call created the table.
    pub created: bool,
}

/// Creates the table if it does not exist. A new table is assigned `id` if given, or else a
/// previously unused ID. `patience` limits the retries while the server is busy.
pub async fn ensure(
    admin: &mut Connection,
    name: &str,
    id: Option<TableId>,
    patience: Duration,
) -> Result<Ensured, TableError> {
    if let Ok(named) = name.parse::<TableId>() {
        // The name is a table ID. Every ID is implicitly a valid table, so there is nothing to
        // create.
        return match id.filter(|id| *id != named) {
            Some(id) => Err(TableError::OtherId { name: name.to_owned(), id }),
            None => Ok(Ensured { id: named, created: false }),
        };
    }
    #[derive(Deserialize)]
    struct Table {
        id: String,
        created: bool,
    }
    let call = Call::new(Method::PUT, format!("/admin/tables/{}", path_segment(name)));
    let call = match id {
        Some(id) => call.body(format!("{{\"id\":\"{id}\"}}")),
        None => call,
    };
    let response = admin.call_patiently(call, patience).await?;
    if !response.status.is_success() {
        return Err(TableError::Refused(response.explanation()));
    }
    let table: Option<Table> = serde_json::from_slice(&response.body).ok();
    match table.and_then(|table| Some((table.id.parse().ok()?, table.created))) {
        Some((id, created)) => Ok(Ensured { id, created }),
        None => Err(TableError::Refused(response.explanation())),
    }
}

/// Like [`ensure`], but also verifies that `admin` and `data` lead to the same cell. In any other
/// cell, the returned ID could belong to an unrelated table.
pub async fn ensure_in_same_cell(
    admin: &mut Connection,
    data: &mut Connection,
    name: &str,
    id: Option<TableId>,
    patience: Duration,
) -> Result<Ensured, TableError> {
    if name.parse::<TableId>().is_ok() {
        return ensure(admin, name, id, patience).await;
    }
    let (data_cell, admin_cell) =
        (cell_tables(data, patience).await?.cell, cell_tables(admin, patience).await?.cell);
    if data_cell != admin_cell {
        return Err(TableError::OtherCell(data_cell, admin_cell));
    }
    let table = ensure(admin, name, id, patience).await?;
    // Two cells can be initialised with the same ID, so also resolve the name on the data port.
    let deadline = Instant::now() + VISIBLE_WITHIN;
    while !cell_tables(data, patience).await.is_ok_and(|it| it.tables.get(name) == Some(&table.id)) {
        if deadline <= Instant::now() {
            return Err(TableError::NotVisible);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(table)
}

/// The part of the topology that identifies a cell and its tables.
#[derive(Deserialize)]
struct CellTables {
    cell: CellId,
    #[serde(default)]
    tables: BTreeMap<String, TableId>,
}

async fn cell_tables(port: &mut Connection, patience: Duration) -> Result<CellTables, TableError> {
    let response = port.call_patiently(Call::new(Method::GET, "/flock"), patience).await?;
    serde_json::from_slice(&response.body).map_err(|_| TableError::Refused(response.explanation()))
}
