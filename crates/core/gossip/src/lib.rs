//! The gossip layer (HyParView, Plumtree and anti-entropy) as a sans-I/O state machine: how the
//! peers of a cell find each other and share small pieces of state.
//!
//! Every peer runs one [`GossipNode`], a state machine that takes [`Input`]s and returns
//! [`Effect`]s. It has no clock, socket or random number generator of its own, so its output is
//! fully determined by the inputs, times and random numbers passed in. Each component is itself a
//! small state machine:
//!
//! * [`membership`]: HyParView. A few symmetric active [`links`], a larger passive view, an address
//!   book.
//! * [`broadcast`]: Plumtree over those links, with one tree per origin.
//! * [`facts`]: small versioned node attributes (*facts*), and settings, kept in sync by
//!   anti-entropy.
//! * [`health`]: which peers are suspected, by which others, and for how long.
//! * [`query`]: queries whose results are aggregated up the asking peer's tree.
//!
//! The underlying transport manages connections, frames messages and identifies remote peers; see
//! [`io`].
#![forbid(unsafe_code)]

pub mod addr;
pub mod broadcast;
pub mod facts;
pub mod health;
pub mod io;
pub mod links;
pub mod membership;
pub mod node;
pub mod query;
mod rare;
pub mod time;
pub mod wire;

pub use addr::{Addr, Peer};
pub use io::{Effect, Input, Outbox, Refused, Unreachable};
pub use links::{Link, LinkSet, Links};
pub use node::GossipNode;
pub use time::Time;
pub use wire::Frame;
