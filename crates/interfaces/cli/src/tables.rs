//! Adds a table to the schema of a running server, for imports into a table that does not exist
//! yet.

use crate::client::{Call, ClientError, Connection, path_segment};
use http::Method;
use serde::Deserialize;
use skein_model::TableId;

/// The reason that a table could not be added. With `Client`, the schema may or may not have
/// changed. With any other variant, it is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    /// The admin port did not respond.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The admin port rejected the request.
    #[error("the server returned {0}")]
    Refused(String),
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
/// previously unused ID.
pub async fn ensure(admin: &mut Connection, name: &str, id: Option<TableId>) -> Result<Ensured, TableError> {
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
    let response = admin.call(call).await?;
    if !response.status.is_success() {
        return Err(TableError::Refused(response.explanation()));
    }
    let table: Option<Table> = serde_json::from_slice(&response.body).ok();
    match table.and_then(|table| Some((table.id.parse().ok()?, table.created))) {
        Some((id, created)) => Ok(Ensured { id, created }),
        None => Err(TableError::Refused(response.explanation())),
    }
}
