//! Leases with fencing tokens (Kleppmann, "How to do distributed locking", 2016). The protocol is
//! that of `docs/recipes/lock.md`, which all clients share.
//!
//! Each write's ID is recorded before the write is sent. If its future is dropped or its outcome is
//! unknown, the next operation looks up that ID, which also aborts the write if it is undecided.

use crate::client::{Client, draw_tx_id, random};
use crate::config::TIME_MAX;
use crate::error::Error;
use crate::pool::Call;
use crate::routed_request::{BACKOFF, RoutedRequest, back_off, error_of};
use crate::rows::{Table, written};
use crate::transaction::Transaction;
use bytes::Bytes;
use futures_util::FutureExt;
use http::Method;
use skein_model::{Ttl, TxClock, TxId, locked};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// A lock that expires unless it is [renewed](Lock::renew); see [`Client::lock`].
///
/// A holder can stall until its lock has expired, so protect the work with [`Lock::token`] or
/// [`Lock::guard`]. All methods are cancellation safe.
///
/// Dropping the lock releases it in a background task. If that task fails, or the runtime stops
/// first, the lock remains until it expires. Call [`Lock::release`] to wait for the result.
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    lease: Arc<Lease>,
    token: TxClock,
    runtime: Handle,
}

/// The part of a lock that outlives it during a background release.
#[derive(Debug)]
struct Lease {
    client: Client,
    table: Table,
    key: Bytes,
    ttl: Duration,
    /// The row's value, which identifies this holder across renewals.
    holder: Bytes,
    valid_until: Mutex<Instant>,
    /// Locked during each write, because the next write needs the resulting version.
    state: tokio::sync::Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The row's version, or `None` if the lock is not held.
    version: Option<TxClock>,
    /// A write whose outcome is not yet known.
    pending: Option<(Operation, TxId)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Acquire,
    Renew,
    Release,
}

impl Client {
    /// Acquires the lock stored in a row. The lock expires `ttl` after its acquisition or last
    /// renewal, and is neither fair nor re-entrant. Do not keep locks in a replication group.
    ///
    /// Waits up to `timeout` for another holder; with zero, there is a single attempt. The client's
    /// deadline applies to each request separately. If the call fails or its future is dropped, a
    /// lock that it may have acquired is released in the background.
    ///
    /// # Errors
    ///
    /// [`Error::LockTimeout`] if the lock still has another holder. [`Error::Invalid`] if `ttl` is
    /// not a positive number of whole seconds, or if the table is an in-memory table.
    pub async fn lock(
        &self,
        table: &Table,
        key: impl AsRef<[u8]>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Lock, Error> {
        Lock::acquire(self, table, key.as_ref(), ttl, timeout).await
    }
}

impl Lock {
    async fn acquire(
        client: &Client,
        table: &Table,
        key: &[u8],
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Lock, Error> {
        if ttl.subsec_nanos() != 0 || !(1..=u64::from(Ttl::SECONDS_MAX)).contains(&ttl.as_secs()) {
            let why = format!("expected 1 to {} whole seconds, but got {ttl:?}", Ttl::SECONDS_MAX);
            return Err(Error::Invalid { what: "TTL", why });
        }
        let until = Instant::now() + timeout.min(TIME_MAX);
        let lease = Arc::new(Lease {
            client: client.clone(),
            table: table.clone(),
            key: Bytes::copy_from_slice(key),
            ttl,
            holder: format!("\"{:032x}\"", u128::from_be_bytes(random()?)).into(),
            valid_until: Mutex::new(Instant::now()),
            state: tokio::sync::Mutex::default(),
        });
        lease.check_durable().await?;
        // The lock exists before the first write, so that `Drop` cleans up after a cancellation.
        let mut lock = Lock { lease, token: TxClock::ZERO, runtime: Handle::current() };
        let mut backoff = BACKOFF;
        loop {
            match lock.try_acquire().await {
                Err(Error::Collision(_) | Error::LockLost { .. }) => {}
                result => return result.map(|()| lock),
            }
            if until <= Instant::now() {
                return Err(Error::LockTimeout { key: String::from_utf8_lossy(key).into_owned() });
            }
            back_off(&mut backoff, until).await;
        }
    }

    async fn try_acquire(&mut self) -> Result<(), Error> {
        self.token = self.lease.write(Operation::Acquire).await?;
        if self.remaining() < self.lease.ttl / 2 {
            // Retries have used up much of the TTL, and the lock may even have expired.
            self.renew().await?;
        }
        Ok(())
    }

    /// The fencing token, which is greater for each new holder. Renewals do not change it.
    pub fn token(&self) -> TxClock {
        self.token
    }

    /// The time until the lock may expire, by the local clock and without a safety margin.
    pub fn remaining(&self) -> Duration {
        locked(&self.lease.valid_until).saturating_duration_since(Instant::now())
    }

    /// Restarts the TTL.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lock is no longer held. After any other error, including
    /// [`Error::Unknown`], the renewal can be retried.
    pub async fn renew(&self) -> Result<(), Error> {
        self.lease.write(Operation::Renew).await.map(drop)
    }

    /// Releases the lock.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lock was no longer held. After any other error, the release is
    /// retried in the background.
    pub async fn release(self) -> Result<(), Error> {
        self.lease.write(Operation::Release).await.map(drop)
    }

    /// Makes a transaction conditional on this lock. Call it in the transaction's closure, and
    /// propagate its error.
    ///
    /// # Errors
    ///
    /// [`Error::LockLost`] if the lock is no longer held. If the lock is lost between this call and
    /// the commit, the transaction writes nothing, and its retry fails with this error.
    pub async fn guard(&self, tx: &Transaction) -> Result<(), Error> {
        let row = tx.get(&self.lease.table, &self.lease.key).await?;
        if row.value.is_some_and(|value| value.bytes == self.lease.holder) {
            return Ok(());
        }
        if self.token <= row.read_time {
            return Err(self.lease.lost());
        }
        // A snapshot from before the acquisition proves nothing, so the transaction is retried.
        tx.invalidate();
        Err(Error::Stale { latest: self.token })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.lease.state.try_lock().is_ok_and(|it| it.version.is_none() && it.pending.is_none()) {
            return;
        }
        let lease = self.lease.clone();
        // The runtime that acquired the lock may have ended.
        let runtime = Handle::try_current().unwrap_or_else(|_| self.runtime.clone());
        runtime.spawn(async move {
            match lease.write(Operation::Release).await {
                Ok(_) | Err(Error::LockLost { .. }) => {}
                Err(error) => {
                    tracing::warn!(key = ?lease.key, %error, "a dropped lock may remain until it expires");
                }
            }
        }.boxed());
    }
}

impl Lease {
    /// Detects an in-memory table, which rejects every read at a timestamp.
    async fn check_durable(&self) -> Result<(), Error> {
        let Lease { client, table, key, .. } = self;
        let call = Call::new(Method::GET, table.row_path(key)?).header("read-txclock", 1);
        let request = RoutedRequest::question(call, client.inner.scope_of(table, key), client.deadline());
        let response = client.inner.run(&request).await?;
        match (response.status, response.refused().kind.as_str()) {
            (200, _) | (_, "row-not-found" | "history-gone") => Ok(()),
            (_, "memory-table") => Err(Error::Invalid {
                what: "table",
                why: "locks need a table on disk, because an in-memory table can lose its rows".to_owned(),
            }),
            _ => Err(error_of(&response, None)),
        }
    }

    /// Resolves the pending write, if any, and then writes the row. Returns the commit timestamp.
    async fn write(&self, operation: Operation) -> Result<TxClock, Error> {
        let deadline = self.client.deadline();
        let mut state = self.state.lock().await;
        if let Some((earlier, id)) = &state.pending {
            let client = self.client.within(deadline.saturating_duration_since(Instant::now()));
            if let Some(time) = client.tx_status(id).await? {
                state.version = (*earlier != Operation::Release).then_some(time);
            }
            state.pending = None;
        }
        let call = self.request(operation, state.version)?;
        let scope = self.client.inner.scope_of(&self.table, &self.key);
        let mut backoff = BACKOFF;
        loop {
            let (id, sent) = (draw_tx_id(scope)?, Instant::now());
            let call = call.clone().header("transaction-id", &id);
            let request =
                RoutedRequest { write: Some(id.clone()), ..RoutedRequest::question(call, scope, deadline) };
            state.pending = Some((operation, id.clone()));
            let result = self.client.inner.run(&request).await.and_then(|response| written(&response, id));
            if !matches!(result, Err(Error::Unknown { .. })) {
                state.pending = None;
            }
            match result {
                Ok(written) => {
                    state.version = (operation != Operation::Release).then_some(written.time);
                    *locked(&self.valid_until) = sent + self.ttl;
                    return Ok(written.time);
                }
                Err(Error::Stale { .. }) => {
                    state.version = None;
                    return Err(self.lost());
                }
                Err(Error::Aborted { .. }) if Instant::now() < deadline => {
                    back_off(&mut backoff, deadline).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn request(&self, operation: Operation, version: Option<TxClock>) -> Result<Call, Error> {
        let path = self.table.row_path(&self.key)?;
        let etag = || version.map(|it| format!("\"{it}\"")).ok_or_else(|| self.lost());
        let call = match operation {
            Operation::Acquire => Call::new(Method::POST, path),
            Operation::Renew => Call::new(Method::PUT, path).header("if-match", etag()?),
            Operation::Release => return Ok(Call::new(Method::DELETE, path).header("if-match", etag()?)),
        };
        Ok(Call { body: self.holder.clone(), ..call.header("expires-in", self.ttl.as_secs()) })
    }

    /// Records that no time remains, and returns the error to report.
    fn lost(&self) -> Error {
        *locked(&self.valid_until) = Instant::now();
        Error::LockLost { key: String::from_utf8_lossy(&self.key).into_owned() }
    }
}
