//! The node attributes (facts) that other programs have published on this peer. They are kept in
//! memory only.

use crate::peer::state::PeerState;
use crate::rules::facts::{FactError, check_name, check_room, decode_fact, encode_fact};
use bytes::Bytes;
use skein_api::status::FactValue;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The encoded value and the expiry time of each node attribute.
#[derive(Default)]
pub(crate) struct PublishedFacts(Mutex<BTreeMap<String, (Bytes, Option<Instant>)>>);

// Gossip is notified while the lock is held, so it sees the changes in the same order.
impl PeerState {
    pub(crate) fn publish_fact(
        &self,
        name: &str,
        value: FactValue,
        lasts: Option<Duration>,
    ) -> Result<(), FactError> {
        check_name(name)?;
        let value = encode_fact(value)?;
        let mut facts = locked(&self.facts.0);
        let others = facts.iter().filter(|(other, _)| *other != name);
        check_room(others.map(|(name, (value, _))| (name.as_str(), value)).chain([(name, &value)]))?;
        let ends = lasts.and_then(|lasts| Instant::now().checked_add(lasts));
        facts.insert(name.to_owned(), (value.clone(), ends));
        self.gossip.publish_bytes(name, Some(value));
        Ok(())
    }

    pub(crate) fn retract_fact(&self, name: &str) -> Result<(), FactError> {
        check_name(name)?;
        let mut facts = locked(&self.facts.0);
        if facts.remove(name).is_some() {
            self.gossip.publish_bytes(name, None);
        }
        Ok(())
    }

    /// Retracts the node attributes that have expired.
    pub(crate) fn expire_facts(&self) {
        let now = Instant::now();
        locked(&self.facts.0).retain(|name, (_, ends)| {
            let has_ended = ends.is_some_and(|ends| ends <= now);
            if has_ended {
                self.gossip.publish_bytes(name, None);
            }
            !has_ended
        });
    }

    /// The current node attributes, by name.
    pub(crate) fn published_facts(&self) -> BTreeMap<String, FactValue> {
        let facts = locked(&self.facts.0);
        facts.iter().filter_map(|(name, (value, _))| Some((name.clone(), decode_fact(value)?))).collect()
    }
}
