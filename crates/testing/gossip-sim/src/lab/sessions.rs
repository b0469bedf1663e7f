//! The session cache, and queries for session state.

use super::actions::{Action, Actions, PEERS_MAX, ParseError, PeerNo};
use super::view::View;
use super::world::{Impossible, LabWorld};
use serde::Deserialize;

/// The maximum number of cached sessions; the least recently used one is evicted.
pub const SESSIONS_MAX: usize = 8;
/// The maximum total number of peers across all cached sessions. This bounds memory usage.
const PEERS_TOGETHER_MAX: usize = 4 * PEERS_MAX;
/// The maximum seed, which is JavaScript's largest safe integer.
pub const SEED_MAX: u64 = (1 << 53) - 1;

/// A request from the web page for the state after some actions.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// The random seed, capped at [`SEED_MAX`].
    pub seed: u64,
    /// The actions; see [`Actions`].
    pub actions: String,
    /// The name of the peer whose tree and latest broadcast are shown. Neither is shown if the peer
    /// has not been added yet.
    #[serde(default)]
    pub origin: Option<String>,
    /// Include all messages that have been in flight since this time, in microseconds. By default,
    /// only messages currently in flight are included.
    #[serde(default)]
    pub since: Option<u64>,
}

/// The reason why a state cannot be computed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LabError {
    /// The text is not a valid list of actions.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The origin's name is not a valid peer name.
    #[error("there can be no peer {name:?} whose tree could be shown")]
    Origin {
        /// The name, truncated.
        name: String,
    },
    /// An action is invalid at its position in the list.
    #[error("action {at}, {action}: {why}")]
    Impossible {
        /// The action's one-based position in the canonical list.
        at: usize,
        /// The action.
        action: String,
        /// The reason.
        why: Impossible,
    },
    /// The session would exceed a limit.
    #[error("action {at}, {action}: {why}")]
    TooMuch {
        /// The action's one-based position in the canonical list.
        at: usize,
        /// The action.
        action: String,
        /// The limit.
        why: Impossible,
    },
}

struct Session {
    done: Actions,
    world: LabWorld,
}

/// A session cache, ordered from least to most recently used.
#[derive(Default)]
pub struct Sessions {
    kept: Vec<Session>,
}

impl Sessions {
    /// The state after the actions of a request. The result depends only on the request, not on the
    /// cache.
    pub fn view(&mut self, question: &Question) -> Result<View, LabError> {
        let wanted: Actions = question.actions.parse()?;
        let origin = question.origin.as_deref().map(origin).transpose()?;
        let seed = question.seed.min(SEED_MAX);
        let mut session = self.take(seed, &wanted);
        if let Err(error) = session.catch_up(&wanted) {
            // The session is valid up to the failed action, so keep it in the cache.
            if matches!(error, LabError::Impossible { .. }) {
                self.keep(session);
            }
            return Err(error);
        }
        // The peer has no tree if the session was rewound to before it was added.
        let origin = origin.filter(|origin| origin.index() < session.world.len());
        let since = question.since.unwrap_or(session.world.now().0);
        let view = View::of(&session.world, wanted.to_string(), origin, since);
        self.keep(session);
        Ok(view)
    }

    /// Takes the cached session that has executed the longest prefix of the `wanted` actions, or
    /// creates a new session.
    fn take(&mut self, seed: u64, wanted: &Actions) -> Session {
        let on_the_way = self
            .kept
            .iter()
            .enumerate()
            .filter(|(_, session)| session.world.seed() == seed && session.done.is_beginning_of(wanted));
        match on_the_way.max_by_key(|(_, session)| session.world.now()) {
            Some((at, _)) => self.kept.remove(at),
            None => Session { done: Actions::default(), world: LabWorld::new(seed) },
        }
    }

    fn keep(&mut self, session: Session) {
        self.kept.push(session);
        let peers = |kept: &[Session]| kept.iter().map(|one| one.world.len()).sum::<usize>();
        while self.kept.len() > SESSIONS_MAX
            || (self.kept.len() > 1 && peers(&self.kept) > PEERS_TOGETHER_MAX)
        {
            self.kept.remove(0);
        }
    }

    /// The number of cached sessions.
    pub fn len(&self) -> usize {
        self.kept.len()
    }

    /// Whether no session is cached.
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }
}

impl Session {
    /// Executes the remaining actions, stopping at the first failure.
    fn catch_up(&mut self, wanted: &Actions) -> Result<(), LabError> {
        let (whole, part) = self.done.common_prefix(wanted);
        let rest = wanted.as_slice().get(whole..).unwrap_or_default();
        for (at, action) in rest.iter().enumerate() {
            let left = match part {
                Some(part) if at == 0 => action.without(part),
                _ => Some(*action),
            };
            let Some(left) = left else { continue };
            self.world.act(left).map_err(|why| {
                let (at, action) = (whole + at + 1, action.to_string());
                match why {
                    Impossible::TooLate | Impossible::TooMuch | Impossible::Full(_) => {
                        LabError::TooMuch { at, action, why }
                    }
                    _ => LabError::Impossible { at, action, why },
                }
            })?;
            self.done.push(left)?;
        }
        Ok(())
    }
}

fn origin(name: &str) -> Result<PeerNo, LabError> {
    match format!("b{name}").parse() {
        Ok(Action::Broadcast(peer)) => Ok(peer),
        _ => Err(nobody(name)),
    }
}

fn nobody(name: &str) -> LabError {
    LabError::Origin { name: name.chars().take(8).collect() }
}
