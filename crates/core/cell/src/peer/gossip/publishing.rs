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
        // Without a task, retractions would pile up.
        if value.is_none() && !requests.is_taken {
            requests.facts.remove(key);
        } else {
            requests.facts.insert(key.to_owned(), value);
        }
        self.shared.requested.notify_one();
    }

    /// A node attribute that the task has not taken yet. Without a task, that is every node
    /// attribute.
    pub(crate) fn unsent_fact(&self, key: &str) -> Option<Bytes> {
        self.requests().facts.get(key)?.clone()
    }

    /// Spreads the summary of a catalog, unless a newer one is known.
    pub(crate) fn announce_catalog(&self, version: u64, summary: Bytes) {
        let mut requests = self.requests();
        if requests.catalog.as_ref().is_none_or(|(known, _)| *known < version) {
            requests.catalog = Some((version, summary));
            self.shared.requested.notify_one();
        }
    }

    /// Sets whether this peer drains. Saves that soon, and tells all peers.
    pub(crate) fn drain(&self, on: bool) {
        let leaving = {
            let mut requests = self.requests();
            requests.draining = Some(on);
            requests.leaving
        };
        self.publish(fact::DRAIN, (on || leaving).then(|| "1".into()));
    }

    /// Tells all peers that this one leads nothing from now on, because it is about to stop. The
    /// next run is not affected.
    pub(crate) fn leave(&self) {
        self.requests().leaving = true;
        self.publish(fact::DRAIN, Some("1".into()));
    }

    /// Whether this peer drains or is about to stop.
    pub(crate) fn leads_nothing(&self) -> bool {
        let requests = self.requests();
        requests.draining == Some(true) || requests.leaving
    }

    /// Whether an operator asked this peer to drain.
    pub(crate) fn is_draining(&self) -> bool {
        self.requests().draining == Some(true)
    }
}
