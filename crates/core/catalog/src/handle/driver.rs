//! The background tasks of a peer's catalog.

use crate::command::Refusal;
use crate::handle::Inner;
use crate::link::CatalogReply;
use crate::supervisor::{self, Report};
use futures_util::FutureExt;
use skein_model::RaftGroupId;
use skein_raft::{GroupError, Reconcile, Role};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The delay before a retry, and between checks for missed changes.
const PAUSE: Duration = Duration::from_secs(1);
/// The timeout for a supervisor command.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The delay between two steps of a membership change.
const STEP: Duration = Duration::from_millis(250);

pub(crate) fn start(inner: &Arc<Inner>) -> Vec<JoinHandle<()>> {
    vec![
        tokio::spawn(follow(inner.clone()).boxed()),
        tokio::spawn(keep(inner.clone()).boxed()),
        tokio::spawn(supervise(inner.clone()).boxed()),
        tokio::spawn(finish_bootstrap(inner.clone()).boxed()),
        tokio::spawn(gather_members(inner.clone()).boxed()),
    ]
}

/// Publishes the state that this peer's replica has reached.
async fn follow(inner: Arc<Inner>) {
    let mut state = inner.machine.state();
    loop {
        let reached = state.borrow_and_update().clone();
        // Ignore the error. It can only be a bootstrap ID conflict, which has already been
        // reported, and the replica keeps running as part of its original cell.
        let _ = inner.known.learn(reached).await;
        if state.changed().await.is_err() {
            return;
        }
    }
}

/// Saves the newest known state to disk.
async fn keep(inner: Arc<Inner>) {
    let mut known = inner.known.watch();
    loop {
        known.borrow_and_update();
        if let Err(error) = inner.known.keep().await {
            tracing::warn!(%error, "cannot save the catalog received from other peers; retrying");
            tokio::time::sleep(PAUSE).await;
        } else if known.changed().await.is_err() {
            return;
        }
    }
}

/// Advances moving cohorts to their next state while this peer leads the catalog.
async fn supervise(inner: Arc<Inner>) {
    let mut role = inner.group().role();
    let mut state = inner.machine.state();
    loop {
        let leading = role.borrow_and_update().leading;
        let reached = state.borrow_and_update().clone();
        let command = if leading {
            let mut observed = inner.observed();
            observed.keep_only_known(&reached);
            // The leader itself uses the newest version.
            observed.saw(inner.me.host, reached.version);
            supervisor::next_command(&reached, &observed)
        } else {
            // Start the next leadership term with no observations; peers resend their reports.
            *inner.observed() = supervisor::Observed::default();
            None
        };
        if let Some(command) = command {
            let request = inner.request(command);
            match inner.propose(request, Instant::now() + TIMEOUT).await {
                // Another step may be possible immediately.
                CatalogReply::Changed(Ok(_)) | CatalogReply::Changed(Err(Refusal::NothingToAdvance)) => {
                    continue;
                }
                CatalogReply::Elsewhere { .. } => {}
                other => {
                    tracing::warn!(?other, "cannot continue moving cohorts; retrying");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
        tokio::select! {
            biased;
            changed = role.changed() => if changed.is_err() { return },
            changed = state.changed() => if changed.is_err() { return },
            () = inner.news.notified() => {}
        }
    }
}

/// Brings the members of the catalog's group in line with cohort 0, while this peer leads the
/// group.
async fn gather_members(inner: Arc<Inner>) {
    let mut role = inner.group().role();
    let mut state = inner.machine.state();
    let mut reported = None;
    loop {
        let Role { leading, term, .. } = *role.borrow_and_update();
        let (wanted, version) = {
            let state = state.borrow_and_update();
            (state.catalog_replicas(), state.version)
        };
        let mut settled = true;
        if leading && !wanted.is_empty() {
            let step = tokio::time::timeout(TIMEOUT, inner.group().reconcile(&wanted)).await;
            settled = matches!(step, Ok(Ok(Reconcile::Done)));
            if settled {
                inner.observed().report(Report::of(RaftGroupId::CATALOG, term, version, Some(&wanted)));
                inner.news.notify_one();
            }
            // This step repeats frequently while a peer is down, so log it only once.
            let current = match &step {
                Ok(Ok(step)) => format!("{:?}", std::mem::discriminant(step)),
                other => format!("{other:?}"),
            };
            if reported.as_ref() != Some(&current) {
                match &step {
                    Ok(Ok(step)) => match crate::supervisor::describe_wait(step) {
                        Some(waits_for) => {
                            tracing::info!("the members of the catalog are changing; waiting for {waits_for}")
                        }
                        None if reported.is_none() => {}
                        None => tracing::info!("the catalog has moved to its new members"),
                    },
                    // The new leader will continue the change.
                    Ok(Err(GroupError::NotLeader { .. })) => {}
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot change the members of the catalog; retrying")
                    }
                    Err(_) => {
                        tracing::warn!("the catalog's membership change timed out; retrying")
                    }
                }
                reported = Some(current);
            }
        }
        let pause = match settled {
            false => STEP,
            // A member can return with a new replica at any time, and no event reports that.
            true => PAUSE,
        };
        tokio::select! {
            biased;
            changed = role.changed() => if changed.is_err() { return },
            changed = state.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(pause), if leading => {}
        }
    }
}

/// Finishes a bootstrap that this peer has begun, possibly before a restart.
async fn finish_bootstrap(inner: Arc<Inner>) {
    let mut known = inner.known.watch();
    loop {
        if let Some(bootstrap) = inner.bootstrap.intent() {
            let _one_at_a_time = inner.bootstrap.busy.lock().await;
            // Another task may have finished the bootstrap while this task waited for the lock.
            if inner.bootstrap.intent().is_some()
                && let Err(error) = inner.resume(bootstrap, Instant::now() + TIMEOUT).await
            {
                tracing::warn!(%error, "cannot create the cell; retrying");
            }
        }
        if inner.bootstrap.intent().is_none() && known.borrow_and_update().is_bootstrapped() {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}
