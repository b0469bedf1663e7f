//! An interactive overlay, shown by `skein-tools gossip-lab`.
//!
//! A session consists of a seed and a list of [`Actions`] only. These determine the complete
//! history, so a session can be rewound, shared and compared. [`Sessions`] responds to a
//! [`Question`] with a [`View`], the state after the actions. A few sessions are cached, so that an
//! additional action is cheap. An evicted or rewound session is replayed from the start.

mod actions;
mod ledger;
mod resident;
mod sessions;
mod view;
mod world;

pub use actions::{
    ACTIONS_MAX, Action, Actions, COUNT_MAX, MILLIS_MAX, PEERS_MAX, ParseError, PeerNo, SLOW_MILLIS_MAX,
    TEXT_BYTES_MAX,
};
pub use ledger::LedgerKind;
pub use sessions::{LabError, Question, SEED_MAX, SESSIONS_MAX, Sessions};
pub use view::{BroadcastView, Flight, PeerView, Sent, View};
pub use world::{EVENTS_MAX, Impossible, LabWorld};

#[cfg(test)]
mod tests;
