//! A deterministic simulator for gossip overlays, with a simulated network and clock. The same seed
//! always produces the same history.
//!
//! * [`wheel`]: the event queue, a hierarchy of timing wheels.
//! * [`network`]: latency, loss and partitions.
//! * [`engine`]: peers, connections and messages in flight, for any [`engine::Protocol`].
//! * [`graph`]: overlay properties, such as components, path lengths and the lower bound on
//!   broadcast time.
//! * [`subject`]: the interface to the gossip protocol under test. [`gossip_peer`] implements it
//!   for Skein.
//! * [`cluster`]: a whole overlay under test, with operations such as join, broadcast and kill.
//! * [`scenario`]: files with events and targets; [`run`] executes them and [`measure`] lists what
//!   is measured.
//! * [`engine_speed`]: a benchmark of the engine alone.
//! * [`lab`]: an interactive overlay for `skein-tools gossip-lab`.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod engine;
pub mod engine_speed;
pub mod gossip_peer;
pub mod graph;
pub mod lab;
pub mod measure;
pub mod network;
pub mod run;
pub mod scenario;
pub mod subject;
pub mod wheel;

pub use cluster::Cluster;
pub use engine::{Death, Event, Io, Node, Protocol, Sim};
pub use gossip_peer::{GossipPeer, World};
pub use graph::Graph;
pub use measure::Measure;
pub use network::{Latency, Network};
pub use scenario::Scenario;
pub use subject::{Class, Report, Subject};
