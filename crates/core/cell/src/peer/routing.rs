//! Request routing: sends each request to the leader of the cohort that owns the requested rows.
//!
//! [`routes`] determines which cohort has a row, [`find_leader`] tries its replicas until the
//! leader responds, and [`router`] combines both for each request, on this or another peer.

pub(crate) mod find_leader;
pub(crate) mod router;
pub(crate) mod routes;
