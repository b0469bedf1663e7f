//! Distributed queries over the node attributes (facts) of all peers.

use super::{Driver, Event, Gossip};
use skein_gossip::Input;
use skein_gossip::query::{Answer, Question};
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::oneshot;

/// A query that is awaiting its response.
pub(super) struct OpenQuery {
    /// The hosts that the response must either include or report as missing.
    members: BTreeSet<HostId>,
    done: oneshot::Sender<Answer>,
}

/// The open queries of this peer, by ticket.
#[derive(Default)]
pub(super) struct OpenQueries {
    open: BTreeMap<u64, OpenQuery>,
    tickets: u64,
}

impl Gossip {
    /// Queries all peers. Returns `None` if this peer has too many open queries or is stopping.
    pub(crate) async fn query(&self, question: Question, members: BTreeSet<HostId>) -> Option<Answer> {
        let (done, response) = oneshot::channel();
        let event = Event::Ask(Box::new((question, OpenQuery { members, done })));
        self.shared.events.try_send(event).ok()?;
        response.await.ok()
    }
}

impl Driver {
    pub(super) fn ask(&mut self, (question, query): (Question, OpenQuery)) {
        // Remove queries whose callers have given up, for example because the query was lost in an
        // address change.
        self.queries.open.retain(|_, query| !query.done.is_closed());
        self.queries.tickets += 1;
        let ticket = self.queries.tickets;
        self.queries.open.insert(ticket, query);
        if !self.try_input(Input::Ask { ticket, question }) {
            self.queries.open.remove(&ticket);
        }
    }

    pub(super) fn answered(&mut self, mut response: Answer) {
        let Some(OpenQuery { mut members, done }) = self.queries.open.remove(&response.ticket) else {
            return;
        };
        // Mark members as missing if gossip no longer tracks them. Gossip drops a peer that has
        // left or is unresponsive, even though that peer is still a member of the cell.
        let coverage = &mut response.coverage;
        let known = self.node.facts().hosts().chain([self.node.me().id]);
        for host in known.chain(coverage.missing_named.iter().copied()) {
            members.remove(&host);
        }
        // A peer that has just joined may respond before its node attributes arrive, and must not
        // also be counted as missing.
        let absent = members.len().saturating_sub(coverage.unheard_of);
        coverage.known += absent;
        coverage.missing += absent;
        if coverage.unheard_of == 0 {
            coverage.missing_named.extend(members);
            coverage.missing_named.sort_unstable();
        }
        // Fails only if the caller has given up.
        let _ = done.send(response);
    }
}
