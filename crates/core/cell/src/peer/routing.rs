//! Request routing: sends each request for rows to the leader of their cohort.
//!
//! [`routes`] says which cohort has a row, [`find_leader`] asks its replicas until the leader
//! answers, and [`router`] does both for each request, here or on another peer.

pub(crate) mod find_leader;
pub(crate) mod router;
pub(crate) mod routes;
