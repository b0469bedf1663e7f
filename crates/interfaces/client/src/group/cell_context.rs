//! The per-cell request context that a [`Client`] uses when acting on behalf of a
//! [`GroupClient`](super::GroupClient).

use super::Cells;
use super::recent::PastWrite;
use crate::client::Client;
use crate::error::{Error, Refused};
use crate::pool::Call;
use crate::response::HttpResponse;
use crate::routed_request::{RoutedRequest, RowScope};
use crate::rows::{Table, Written};
use bytes::Bytes;
use skein_model::{TxId, locked};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The problem type for a row that is not in any of the cell's replication groups.
pub(super) const IN_GROUP: &str = "in-group";

/// The context of a group client's requests to one cell.
pub(crate) struct CellContext {
    pub(super) cells: Arc<Cells>,
    /// The cell's index in the configuration.
    pub(super) cell: usize,
    pub(super) failover: Failover,
    /// The error from a read that the cell failed to serve. It is recorded here because a
    /// transaction body may swallow it.
    pub(super) trouble: Mutex<Option<Error>>,
}

/// When a request may fail over to another cell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failover {
    /// The application chose the cell explicitly.
    Never,
    /// The client chose the cell, and may fail over unless a write may have been applied.
    IfNotApplied,
    /// The request is idempotent, so it may fail over even if a write may have been applied.
    Always,
    /// A read that compares all cells, and therefore does not wait for earlier writes.
    NeverAndNoWait,
}

impl CellContext {
    /// Whether the request is valid only for rows in a replication group. Outside a group, tables
    /// in different cells are unrelated even if they have the same name.
    fn needs_group(&self) -> bool {
        self.cell != 0 && self.failover != Failover::Never
    }

    pub(crate) fn may_fail_over(&self) -> bool {
        self.failover != Failover::Never
    }

    /// The time at which the request gives up on this cell.
    fn leaves(&self, after: Duration, deadline: Instant) -> Instant {
        if self.failover == Failover::Never { deadline } else { deadline.min(Instant::now() + after) }
    }

    /// Reads a row.
    pub(crate) async fn read(
        &self,
        client: &Client,
        (table, key): (&Table, &[u8]),
        mut request: RoutedRequest<'_>,
    ) -> Result<HttpResponse, Error> {
        let (cells, patience) = (&self.cells, self.cells.config.switch_reads_after);
        let failures = cells.failures.load(Ordering::Acquire);
        let awaited = locked(&cells.recent).awaited(table.name(), key, self.cell, failures);
        request.deadline = self.leaves(patience, request.deadline);
        request.call = client.inner.pool.in_cell(request.call);
        let plain = request.call.clone();
        if let Some(write) = awaited.filter(|_| self.failover != Failover::NeverAndNoWait) {
            // Limit the server's wait, so that a `behind` error arrives before the client's own
            // timeout for this cell.
            let within = request.deadline.saturating_duration_since(Instant::now()).min(patience) / 2;
            let within = within.min(client.inner.config.attempt / 2);
            request.call = request.call.header("after", format!("{write}; within={}ms", within.as_millis()));
        }
        if self.cell != 0 {
            request.call = request.call.header("prefer", "lag");
        }
        let mut response = client.inner.run(&request).await;
        let is_outside = match &response {
            Ok(response) => response.status == 409 && response.refused().kind == IN_GROUP,
            Err(error) => super::kind_of(error) == IN_GROUP,
        };
        if is_outside && !self.needs_group() {
            // This row is not replicated, so the awaited write must have been to another row in the
            // table. Retry without waiting for it.
            request.call = plain;
            response = client.inner.run(&request).await;
        }
        let response = response.and_then(|response| {
            cells.has_answered(self.cell);
            let is_row = response.clock("value-txclock").is_some();
            match response.status {
                504 => Err(Error::Refused(response.refused())),
                200 | 304 | 404 if self.needs_group() && !(is_row && response.header("cell").is_some()) => {
                    let detail = format!(
                        "this row does not belong to any group in {}",
                        cells.config.cells[self.cell].0
                    );
                    let refused =
                        Refused { status: 409, kind: IN_GROUP.to_owned(), detail, ..response.refused() };
                    Err(Error::Refused(refused))
                }
                _ => Ok(response),
            }
        });
        response.inspect_err(|error| *locked(&self.trouble) = Some(error.clone()))
    }

    /// Sends a write. Gives up on the cell early only if the write may be sent to another cell.
    pub(crate) async fn write(
        &self,
        client: &Client,
        mut call: Call,
        scope: RowScope<'_>,
        given: Option<&TxId>,
        deadline: Instant,
    ) -> Result<(Written, Bytes), Error> {
        if self.needs_group() && client.copies.is_none() {
            // Add a `Copies` header, which makes the cell reject the write if its rows are outside
            // a replication group.
            call = call.header("copies", 1);
        }
        let (call, inner) = (client.inner.pool.in_cell(call), &client.inner);
        let waits = client.copies.as_ref().map_or(Duration::ZERO, |copies| copies.1);
        let leaves = self.leaves(self.cells.config.switch_writes_after + waits, deadline);
        let mut result = inner.write_with_response(&call, scope, given, leaves).await;
        if let Err(Error::Unknown { id, .. }) = &result
            && self.failover == Failover::IfNotApplied
            && Instant::now() < deadline
        {
            // Mark the cell as failed now, so that later requests can fail over while this write
            // keeps retrying.
            self.cells.fail(self.cell, None);
            result = inner.write_with_response(&call, scope, Some(&id.clone()), deadline).await;
        }
        if result.is_ok() {
            self.cells.has_answered(self.cell);
        }
        match &mut result {
            Err(Error::Unknown { cell, .. }) => *cell = Some(self.cells.config.cells[self.cell].0.clone()),
            Ok((written, _)) if client.copies.is_none() => written.copies = Default::default(),
            _ => {}
        }
        result
    }

    /// Records a write to a row.
    pub(crate) fn wrote(&self, table: &Table, key: &[u8], written: &Written) {
        if let Some(origin) = written.origin {
            let failures = self.cells.failures.load(Ordering::Acquire);
            locked(&self.cells.recent).add(
                table.name(),
                key,
                PastWrite { origin, cell: self.cell, failures },
            );
        }
    }
}
