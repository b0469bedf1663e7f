//! Publishes this peer's node attributes (facts) and its drain state by gossip.

use super::{Gossip, fact};
use bytes::Bytes;

impl Gossip {
    /// Publishes a node attribute about this peer, or withdraws it with `None`.
    pub(crate) fn publish(&self, key: &str, value: Option<String>) {
        self.publish_bytes(key, value.map(Bytes::from));
    }

    /// Like [`Gossip::publish`], for a value that need not be text.
    pub(crate) fn publish_bytes(&self, key: &str, value: Option<Bytes>) {
        let mut requests = self.requests();
        // If no gossip task is running, remove the pending attribute directly, because queued
        // retractions would accumulate forever.
        if value.is_none() && !requests.is_taken {
            requests.facts.remove(key);
        } else {
            requests.facts.insert(key.to_owned(), value);
        }
        self.shared.requested.notify_one();
    }

    /// Returns a node attribute that the gossip task has not picked up yet. If no task is running,
    /// all attributes remain pending.
    pub(crate) fn unsent_fact(&self, key: &str) -> Option<Bytes> {
        self.requests().facts.get(key)?.clone()
    }

    /// Gossips a catalog summary, unless a newer one is known.
    pub(crate) fn announce_catalog(&self, version: u64, summary: Bytes) {
        let mut requests = self.requests();
        if requests.catalog.as_ref().is_none_or(|(known, _)| *known < version) {
            requests.catalog = Some((version, summary));
            self.shared.requested.notify_one();
        }
    }

    /// Sets whether this peer is draining. The setting is saved asynchronously, and announced to
    /// all peers.
    pub(crate) fn drain(&self, on: bool) {
        let leaving = {
            let mut requests = self.requests();
            requests.draining = Some(on);
            requests.leaving
        };
        self.publish(fact::DRAIN, (on || leaving).then(|| "1".into()));
    }

    /// Announces to all peers that this peer is shutting down and will no longer act as a leader.
    /// Does not persist across restarts.
    pub(crate) fn leave(&self) {
        self.requests().leaving = true;
        self.publish(fact::DRAIN, Some("1".into()));
    }

    /// Whether this peer is draining or about to stop.
    pub(crate) fn leads_nothing(&self) -> bool {
        let requests = self.requests();
        requests.draining == Some(true) || requests.leaving
    }

    /// Whether an operator asked this peer to drain.
    pub(crate) fn is_draining(&self) -> bool {
        self.requests().draining == Some(true)
    }
}
