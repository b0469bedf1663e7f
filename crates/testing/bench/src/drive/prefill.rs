//! Populates the table for read workloads.

use super::{Client, Target};
use crate::error::BenchError;
use crate::tally::Failure;
use crate::workload::{Op, Values};
use skein_model::locked;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;

/// Number of connections that write in parallel: enough for an efficient group commit.
const CLIENTS: u64 = 8;
/// The timeout for prefill requests, which are much larger than any measured request.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes rows `0..keys` with random values of `value_bytes` bytes, on the calling runtime.
///
/// # Errors
///
/// Returns any error from [`Target::connect`], or [`BenchError::Prefill`] if a request fails. Each
/// client stops at its first failure, to avoid sending a dead server a request for every row.
pub async fn prefill<T: Target>(
    target: &T,
    keys: u64,
    value_bytes: usize,
    seed: u64,
) -> Result<(), BenchError> {
    let chunk = target.fill_rows_max(value_bytes).max(1);
    let next = Arc::new(AtomicU64::new(0));
    let failures: Arc<Mutex<Vec<Failure>>> = Arc::default();
    let mut tasks = JoinSet::new();
    for number in 0..CLIENTS {
        let mut client = target.connect(number).await?;
        let (next, failures) = (next.clone(), failures.clone());
        tasks.spawn(async move {
            let mut values = Values::new(value_bytes, seed, number);
            loop {
                let first = next.fetch_add(chunk, Ordering::Relaxed);
                if first >= keys {
                    return;
                }
                let fill = Op::Fill { first, count: chunk.min(keys - first) };
                let response = tokio::time::timeout(TIMEOUT, client.perform(fill, &mut values)).await;
                if let Err(failure) = response.unwrap_or(Err(Failure::Named("timed out"))) {
                    locked(&failures).push(failure);
                    return;
                }
            }
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.map_err(|_| BenchError::LostThread)?;
    }
    let failures = locked(&failures);
    match failures.first() {
        None => Ok(()),
        Some(first) => {
            Err(BenchError::Prefill { keys, failed: failures.len() as u64, first: first.to_string() })
        }
    }
}
