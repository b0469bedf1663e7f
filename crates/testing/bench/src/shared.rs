//! Connections shared by several clients, for servers that accept many concurrent requests on a
//! connection.

use crate::error::BenchError;
use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::thread::ThreadId;
use tokio::sync::Mutex;

/// Thread, server and connection number. The thread is part of the key because a connection belongs
/// to the runtime of the thread that opened it.
type Slot = (ThreadId, u64, u64);

/// The servers of a system, with a limited number of connections from each thread to each server.
/// The clients are distributed evenly over the servers.
#[derive(Debug)]
pub struct Shared<C> {
    urls: Arc<[String]>,
    connections: u64,
    open: Arc<Mutex<HashMap<Slot, C>>>,
}

impl<C> Clone for Shared<C> {
    fn clone(&self) -> Self {
        Shared { urls: self.urls.clone(), connections: self.connections, open: self.open.clone() }
    }
}

impl<C: Clone + Send> Shared<C> {
    /// Creates shared connections to the servers at `urls`, up to `connections` to each.
    pub fn new(urls: &[String], connections: u64) -> Self {
        Shared { urls: urls.into(), connections: connections.max(1), open: Arc::default() }
    }

    /// Returns the connection for client `number`. If it does not exist yet, `open` creates it from
    /// the server's address.
    pub async fn get<E, F>(&self, number: u64, open: impl FnOnce(String) -> F + Send) -> Result<C, BenchError>
    where
        E: Into<Box<dyn Error + Send + Sync>>,
        F: Future<Output = Result<C, E>> + Send,
    {
        let servers = self.urls.len().max(1) as u64;
        let server = number % servers;
        let address = self.urls.get(server as usize).cloned().unwrap_or_default();
        let slot = (std::thread::current().id(), server, number / servers % self.connections);
        let mut known = self.open.lock().await;
        if let Some(connection) = known.get(&slot) {
            return Ok(connection.clone());
        }
        let connection = open(address.clone()).await.map_err(|error| unreachable(&address, error))?;
        known.insert(slot, connection.clone());
        Ok(connection)
    }
}

/// The error for a system that is unreachable at `address`.
pub fn unreachable(address: &str, error: impl Into<Box<dyn Error + Send + Sync>>) -> BenchError {
    BenchError::Connect { address: address.to_owned(), source: io::Error::other(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread")]
    async fn clients_are_dealt_out_to_the_servers_and_share_their_connections() {
        let shared = Shared::new(&["a".to_owned(), "b".to_owned()], 2);
        let opened = Mutex::new(0);
        let mut seen = Vec::new();
        for number in 0..8 {
            let open = async |url: String| {
                *opened.lock().await += 1;
                Ok::<_, !>(format!("{url}{}", opened.lock().await))
            };
            seen.push(shared.get(number, open).await.unwrap());
        }
        assert_eq!(seen, ["a1", "b2", "a3", "b4", "a1", "b2", "a3", "b4"]);
    }
}
