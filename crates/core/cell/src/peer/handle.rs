//! The peer handle. Most of its methods are defined in the `cell` module.

use crate::peer::state::PeerState;
use std::sync::Arc;

/// A handle for accessing a cell through one of its peers. Clones refer to the same peer.
#[derive(Clone)]
pub struct Cell {
    pub(crate) peer: Arc<PeerState>,
    /// The user on whose behalf this handle makes changes.
    pub(crate) user: Option<Arc<str>>,
}
