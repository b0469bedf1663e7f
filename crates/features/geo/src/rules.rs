//! The protocol logic of groups, which replicate tables between cells, without I/O. The code says
//! `geo`, because a group is a Raft group everywhere else. `docs/internals/groups.md` tells how
//! they work.

mod bounded;
pub(crate) mod compare;
pub(crate) mod copies;
pub(crate) mod coverage;
pub(crate) mod findings;
pub(crate) mod full_sync;
pub(crate) mod intervals;
pub(crate) mod listings;
pub(crate) mod messages;
#[cfg(test)]
mod tests;
