//! The handle on a peer. The module `cell` has most of its methods.

use crate::peer::state::PeerState;
use std::sync::Arc;

/// A handle on a cell, as one of its peers sees it. Clones share it.
#[derive(Clone)]
pub struct Cell {
    pub(crate) peer: Arc<PeerState>,
    /// The user for whom this handle changes the cell.
    pub(crate) user: Option<Arc<str>>,
}
