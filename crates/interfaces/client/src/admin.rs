//! Requests to the admin port, with port discovery and failover between peers.
//!
//! Discovery changes only the port number of a peer's address. Behind a port mapping, that number
//! may belong to an unrelated server, so the token is sent only after both ports have been found to
//! lead to the same process.

use crate::client::{Client, Inner};
use crate::error::Error;
use crate::pool::{Call, Fault};
use crate::response::{HttpResponse, Verdict};
use crate::routed_request::{BACKOFF, RowScope, back_off, error_of};
use http::Method;
use skein_model::ports::PortRole;
use std::collections::VecDeque;
use tokio::time::Instant;

/// Sends the requests of one schema change, to the same peer for as long as that peer responds.
pub(crate) struct Admin<'a> {
    inner: &'a Inner,
    /// The addresses to try, starting with the current peer.
    servers: VecDeque<String>,
    /// The current peer's admin address, if known.
    address: Option<String>,
    pub(crate) deadline: Instant,
    /// Whether an attempt without a conclusive response may have changed the schema.
    pub(crate) ambiguous: bool,
}

impl Admin<'_> {
    pub(crate) fn new(client: &Client) -> Admin<'_> {
        let inner = &*client.inner;
        let address = inner.config.admin_url.clone();
        let mut servers = address.clone().map_or_else(|| inner.addresses(RowScope::Anywhere), |it| vec![it]);
        // A fixed order sends consecutive changes to one peer, which has seen the earlier changes.
        servers
            .sort_by_cached_key(|it| (inner.pool.rests(it), !inner.config.contacts.contains(it), it.clone()));
        Admin { inner, servers: servers.into(), address, deadline: client.deadline(), ambiguous: false }
    }

    /// Sends a request that is safe to retry. Returns `None` for a problem of the `tolerated` kind.
    pub(crate) async fn send(
        &mut self,
        call: &Call,
        tolerated: Option<&str>,
    ) -> Result<Option<HttpResponse>, Error> {
        let (begun, number, is_change) =
            (Instant::now(), self.inner.next_number(), call.method != Method::GET);
        let (mut tried, mut last, mut backoff) = (0, "no peer was tried".to_owned(), BACKOFF);
        let error = loop {
            let Some(server) = self.servers.front().filter(|_| Instant::now() < self.deadline).cloned()
            else {
                break Error::Unavailable { tried, waited: begun.elapsed(), last };
            };
            tried += 1;
            let id = format!("{}-{number}-{tried}", self.inner.name);
            // An error that rules out this peer. Its address may now belong to another cell.
            let mut rejection = None;
            match self.attempt(&server, call, &id).await {
                Ok(response) if response.status < 300 => return Ok(Some(response)),
                Ok(response) if Some(&*response.refused().kind) == tolerated => return Ok(None),
                Ok(response) if matches!(response.verdict(), Verdict::Settled | Verdict::Final) => {
                    break error_of(&response, None);
                }
                Ok(response) => {
                    // A change has several steps, so even a 503 may follow a completed step.
                    self.ambiguous |= is_change && 500 <= response.status;
                    last = format!("{server}: {}", response.refused());
                }
                Err(Fault::Ambiguous(why)) => {
                    self.ambiguous |= is_change;
                    last = why;
                }
                Err(Fault::NotSent(why)) => last = why,
                Err(Fault::Unauthenticated(_, refused)) => rejection = Some(Error::Refused(*refused)),
                Err(Fault::Foreign(found)) => {
                    rejection = self.inner.pool.cell().map(|wanted| Error::WrongCell {
                        address: server,
                        found,
                        wanted,
                    });
                }
            }
            match rejection {
                Some(error) if self.servers.len() == 1 => break error,
                Some(error) => {
                    last = error.to_string();
                    self.servers.pop_front();
                }
                None => self.servers.rotate_left(1),
            }
            self.address = self.inner.config.admin_url.clone();
            back_off(&mut backoff, self.deadline).await;
        };
        Err(if self.ambiguous { Error::SchemaUnknown { last: error.to_string() } } else { error })
    }

    async fn attempt(&mut self, server: &str, call: &Call, id: &str) -> Result<HttpResponse, Fault> {
        let until = self.deadline.min(Instant::now() + self.inner.config.attempt);
        let address = match self.address.take() {
            Some(address) => address,
            None => self.discover(server, until).await.map_err(|why| {
                Fault::NotSent(format!("no admin port was found ({why}); behind a proxy, set `admin_url`"))
            })?,
        };
        self.inner.pool.fetch(self.address.insert(address), call, id, until).await
    }

    async fn discover(&self, server: &str, until: Instant) -> Result<String, String> {
        let ports = self.inner.pool.ports(server, until).await?;
        if ports.role == PortRole::Admin {
            return Ok(server.to_owned());
        }
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let mut failures = Vec::new();
        for port in ports.candidates() {
            let address = format!("{host}:{port}");
            match self.inner.pool.ports(&address, until).await {
                Ok(found) if ports.is_paired_with(found) => return Ok(address),
                Ok(_) => failures.push(format!("{address} belongs to a different server")),
                Err(why) => failures.push(why),
            }
        }
        Err(failures.join("; "))
    }
}
