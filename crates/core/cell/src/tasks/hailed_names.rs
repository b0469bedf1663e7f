//! DNS-based seed discovery: identifies the hosts for `--hail` and `--hail-file` entries that have
//! no host ID.
//!
//! The task resolves each name and asks the peer at every address for its host ID. It runs
//! indefinitely, because addresses may be added to a name over time, as in a Kubernetes
//! StatefulSet. Once an address has responded, gossip keeps track of it.

use crate::peer::gossip::HAIL_ADDRS_MAX;
use crate::peer::hail_file::HailFile;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The interval between attempts while any address has yet to respond.
const PERIOD: Duration = Duration::from_secs(1);
/// The interval between lookups once all addresses have responded.
const RELAXED: Duration = Duration::from_secs(10);
/// The timeout applied separately to each lookup and each connection attempt.
const WITHIN: Duration = Duration::from_secs(5);

/// The job `resolve-seeds`.
#[derive(Default)]
pub(crate) struct ResolveSeeds {
    answered: BTreeSet<SocketAddr>,
    /// The names whose hosts have all responded.
    complete: BTreeSet<String>,
    due: Option<Instant>,
    file: HailFile,
}

impl Job for ResolveSeeds {
    const NAME: &str = "resolve-seeds";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let read = HailFile::read(peer.options.hail_file.as_deref()).await;
        if read == self.file && self.due.is_some_and(|due| Instant::now() < due) {
            return Ok(Next::Every(PERIOD));
        }
        (self.file, self.due) = (read, None);
        let given = &peer.options.hail_names;
        let names: BTreeSet<&String> = given.iter().chain(&self.file.names).collect();
        self.complete.retain(|name| names.contains(name));
        let tried: Vec<_> = names.iter().map(|name| peer.hail_name(name, &self.answered)).collect();
        let tried = join_all(tried).await;
        let mut unanswered = BTreeMap::new();
        for (name, tried) in names.into_iter().zip(tried) {
            self.answered.extend(tried.iter().flatten().filter(|(_, it)| it.is_ok()).map(|(addr, _)| *addr));
            match tried.and_then(|addrs| verdict(&addrs)) {
                Ok(()) => drop(self.complete.insert(name.clone())),
                // Later failures involve known peers, which are covered by separate alerts.
                Err(_) if self.complete.contains(name) && peer.catalog_state().is_bootstrapped() => {}
                Err(why) => {
                    let flag = if given.contains(name) { "--hail" } else { "--hail-file" };
                    unanswered
                        .insert(name.clone(), format!("was set with {flag}, but does not respond: {why}"));
                }
            }
        }
        if let Some(path) = &peer.options.hail_file
            && let Some(fault) = self.file.fault(peer.catalog_state().is_bootstrapped())
        {
            unanswered.insert(path.display().to_string(), format!("was set with --hail-file, but {fault}"));
        }
        if unanswered.is_empty() {
            self.due = Some(Instant::now() + RELAXED);
        }
        peer.client.hails().unanswered = Some(unanswered);
        Ok(Next::Every(PERIOD))
    }
}

/// An address and, on failure, the reason why no peer of this cell responded there.
type Hailed = (SocketAddr, Result<(), String>);

/// Checks that every address that a name resolves to has responded. The error lists those that have
/// not.
///
/// An address family is considered only if the peers use it: `localhost` has an IPv6 address even
/// if they listen on IPv4 alone.
fn verdict(addrs: &[Hailed]) -> Result<(), String> {
    let used: BTreeSet<bool> =
        addrs.iter().filter(|(_, it)| it.is_ok()).map(|(addr, _)| addr.is_ipv4()).collect();
    let counted = addrs.iter().filter(|(addr, _)| used.is_empty() || used.contains(&addr.is_ipv4()));
    let failed: Vec<String> =
        counted.filter_map(|(addr, it)| Some(format!("{addr}: {}", it.as_ref().err()?))).collect();
    match (addrs, &failed[..]) {
        ([], _) => Err("the name does not resolve to any address".to_owned()),
        (_, []) => Ok(()),
        _ => Err(failed.join("; ")),
    }
}

impl PeerState {
    /// Resolves a name, and contacts each address that has not responded before.
    async fn hail_name(&self, name: &str, answered: &BTreeSet<SocketAddr>) -> Result<Vec<Hailed>, String> {
        let found = timeout(WITHIN, skein_transport::addresses_of(name)).await;
        let mut addrs = found.map_err(|_| "the name server is not responding".to_owned())??;
        // Sort before truncating, so that a peer in a large cell contacts the same few addresses in
        // every round.
        addrs.sort_by_key(|addr| (!answered.contains(addr), *addr));
        addrs.dedup();
        let hailed = addrs.into_iter().take(HAIL_ADDRS_MAX).map(|addr| async move {
            (addr, if answered.contains(&addr) { Ok(()) } else { self.hail_addr(addr).await })
        });
        Ok(join_all(hailed).await)
    }

    /// Connects to an address, and joins the gossip network through that peer.
    pub(super) async fn hail_addr(&self, addr: SocketAddr) -> Result<(), String> {
        let transport = self.client.transport().ok_or("this peer is not listening for peer connections")?;
        let host = match transport.identify(addr, Instant::now() + WITHIN).await {
            Ok(host) if host == self.me().host => return Ok(()),
            Ok(host) => host,
            Err(why) => {
                // Do not report an error if the address belongs to a known member, because an
                // unreachable member has its own alert.
                let (view, state) = (self.gossip.look(), self.catalog_state());
                let mut peers = view.peers.iter();
                let member = peers.find(|(host, it)| it.addr == addr && state.members.contains_key(host));
                *member.ok_or(why)?.0
            }
        };
        self.client.hails().hosts.insert(host);
        self.gossip.hail(host, addr).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_address_of_a_family_in_use_has_to_answer() {
        let up = |addr: &str| (addr.parse().unwrap(), Ok(()));
        let down = |addr: &str| (addr.parse().unwrap(), Err("refused".to_owned()));
        assert_eq!(verdict(&[up("127.0.0.1:1"), down("[::1]:1")]), Ok(()));
        assert_eq!(verdict(&[up("10.0.0.1:1"), down("10.0.0.2:1")]), Err("10.0.0.2:1: refused".into()));
        assert!(verdict(&[down("127.0.0.1:1"), down("[::1]:1")]).is_err());
        assert!(verdict(&[]).is_err());
    }
}
