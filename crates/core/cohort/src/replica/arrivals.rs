//! Notifies this peer's dispatchers when new events arrive, so that they need not poll.

use crate::rules::entry::Write;
use skein_model::apps::EventKey;
use skein_model::system_tables::APP_EVENTS;
use skein_model::{Slice, TxClock, locked};
use std::sync::Mutex;
use tokio::sync::mpsc;

/// A listener with more unread events than this is dropped, and must reread the table.
const UNREAD_MAX: usize = 64 << 10;

/// A channel of event keys and their write timestamps. The channel is closed as soon as an event is
/// missed.
pub type EventArrivals = mpsc::Receiver<(EventKey, TxClock)>;

type Listener = (Slice, mpsc::Sender<(EventKey, TxClock)>);

/// The listeners registered with a replica.
#[derive(Default)]
pub(crate) struct Arrivals(Mutex<Vec<Listener>>);

impl Arrivals {
    pub(crate) fn listen(&self, slice: Slice) -> EventArrivals {
        let (sender, receiver) = mpsc::channel(UNREAD_MAX);
        let mut listeners = locked(&self.0);
        listeners.retain(|(_, it)| !it.is_closed());
        listeners.push((slice, sender));
        receiver
    }

    /// Notifies listeners of any events in the applied writes.
    pub(crate) fn announce<'a>(&self, commits: impl Iterator<Item = (TxClock, &'a [Write])>) {
        let mut listeners = locked(&self.0);
        if listeners.is_empty() {
            return;
        }
        let mut events = Vec::new();
        for (time, writes) in commits {
            let written = writes.iter().filter(|it| it.table == APP_EVENTS && it.value.is_some());
            events.extend(written.filter_map(|it| Some((EventKey::of_row(APP_EVENTS, &it.key)?, time))));
        }
        events.sort_by_key(|(_, time)| *time);
        listeners.retain(|(slice, listener)| {
            let mut own = events.iter().filter(|(key, _)| slice.has(key.hash));
            own.all(|event| listener.try_send(*event).is_ok())
        });
    }
}
