//! A query in progress: its children, and where the partial result goes.

use super::config::QueryCounters;
use super::message::{Asked, Partial, QueryId, QueryMessage};
use crate::addr::Peer;
use crate::io::Cx;
use crate::links::Link;
use crate::time::Time;
use skein_model::HostId;
use std::sync::Arc;

/// The state of a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildState {
    /// The child has not responded yet.
    Waiting,
    /// The child had already received the query from another peer. If it responds nevertheless, its
    /// result is counted.
    Declined,
    /// The child has responded.
    Answered,
    /// The child's link went down before it responded.
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Child {
    pub(super) host: HostId,
    pub(super) link: Link,
    pub(super) standing: ChildState,
}

/// The receiver of this peer's partial result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Up {
    /// This peer is the initiator.
    Asker,
    /// The neighbour that forwarded the query.
    Parent(Peer),
    /// The parent has disconnected, so the result goes directly to the initiator.
    Orphan,
}

/// A query in progress. After this peer has responded, the entry is kept until the query ends.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) id: QueryId,
    pub(super) asked: Arc<Asked>,
    pub(super) up: Up,
    pub(super) children: Vec<Child>,
    pub(super) partial: Partial,
    /// Whether the partial result has been sent. The result is retained so that it can be resent if
    /// the parent disconnects.
    pub(super) answered: bool,
    /// When to respond with the results received so far.
    pub(super) due: Time,
    /// When the query ends and can be removed.
    pub(super) forget: Time,
}

impl Running {
    pub(super) fn is_waiting(&self) -> bool {
        self.children.iter().any(|child| child.standing == ChildState::Waiting)
    }

    pub(super) fn send_up(&self, counters: &mut QueryCounters, cx: &mut Cx) {
        let (id, body) = (self.id, self.partial.encode());
        let (to, message) = match self.up {
            Up::Asker => return,
            Up::Parent(parent) => (parent.addr, QueryMessage::Partial { id, body }),
            Up::Orphan => (self.asked.asker.addr, QueryMessage::Stray { id, body }),
        };
        let bytes = message.encode();
        counters.sent(&bytes, self.up == Up::Orphan);
        cx.out.send(to, bytes);
    }

    pub(super) fn next(&self) -> Time {
        if self.answered { self.forget } else { self.due.min(self.forget) }
    }
}
