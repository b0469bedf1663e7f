//! A query in progress: its children, and where the partial answer goes.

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
    /// Its answer is awaited.
    Waiting,
    /// It had the question from another peer. If it answers nevertheless, the answer counts.
    Declined,
    /// It has answered.
    Answered,
    /// Its link went down before it answered.
    Gone,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Child {
    pub(super) host: HostId,
    pub(super) link: Link,
    pub(super) standing: ChildState,
}

/// The receiver of this peer's partial answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Up {
    /// This peer is the asker.
    Asker,
    /// The neighbour that forwarded the question.
    Parent(Peer),
    /// The parent has disconnected, so the answer goes directly to the asker.
    Orphan,
}

/// A query that is being answered, or that was answered and is kept until it ends.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) id: QueryId,
    pub(super) asked: Arc<Asked>,
    pub(super) up: Up,
    pub(super) children: Vec<Child>,
    pub(super) partial: Partial,
    /// Whether the partial answer was sent. It is kept in case the parent disconnects.
    pub(super) answered: bool,
    /// When to answer with what has arrived.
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
