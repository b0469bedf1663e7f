//! Keeps the order of a handler's events across a switchover.
//!
//! A forwarded event that was due before the switchover keeps its due time, and so precedes the new
//! writer's own events in its lane. Those wait until the former writer has no such event left. The
//! wait is bounded, because that cell may be paused or shut down.

use super::{handed_over_at, recipient_of};
use crate::rules::error::AppError;
use crate::rules::forwarding::{Question, Recipient, Response};
use crate::rules::rows::later;
use crate::runtime::events::{Owner, StoredEvent};
use crate::runtime::{Apps, step_deadline};
use skein_cell::ScanRequest;
use skein_model::apps::{EventKey, QueueId};
use skein_model::system_tables::APP_EVENTS;
use skein_model::{TxClock, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long after a switchover the new writer's events wait at most.
const WAIT_MAX: Duration = Duration::from_secs(60);
const RESPONSE_WITHIN: Duration = Duration::from_secs(2);
/// The interval between requests. Events also wait this long after the last response, so that the
/// dispatchers have seen the last forwarded event.
const POLL: Duration = Duration::from_millis(200);

/// What a former writer has said about a queue.
#[derive(Clone, Copy)]
struct Backlog {
    is_empty: bool,
    waits_until: Instant,
}

/// The backlogs of recent switchovers, by their timestamps.
#[derive(Default)]
pub(in crate::runtime) struct Backlogs(Mutex<BTreeMap<(TxClock, QueueId), Backlog>>);

impl Apps {
    /// Whether an event must wait, because an earlier one with its key may still be forwarded.
    pub(in crate::runtime) async fn awaits_former_writer(&self, owner: &Owner, stored: &StoredEvent) -> bool {
        let (event, state, now) = (&stored.event, self.state(), self.now());
        if event.key.is_none() || event.group.was_forwarded || !event.flow.steps.is_empty() {
            return false;
        }
        let (mut switchovers, has_records) = (Vec::new(), self.keeps_records());
        for group in state.geo.groups.values().filter(|_| has_records) {
            let epochs = group.ranges.iter().filter_map(|range| range.epochs.as_ref());
            let written = Vec::from_iter(epochs.filter(|epochs| epochs.writer() == group.me));
            for cell in group.others() {
                let time = written.iter().filter_map(|epochs| epochs.handed_over_at(cell)).max();
                let time = time.filter(|time| *time < stored.key.due && now < later(*time, WAIT_MAX));
                switchovers.extend(time.map(|time| (&group.name, cell, time)));
            }
        }
        for (group, cell, time) in switchovers {
            let (id, backlogs) = ((time, stored.key.queue), &self.0.backlogs.0);
            let note = |is_empty, wait| {
                let mut backlogs = locked(backlogs);
                backlogs.retain(|(time, _), _| now < later(*time, WAIT_MAX));
                backlogs.insert(id, Backlog { is_empty, waits_until: Instant::now() + wait });
            };
            let known = locked(backlogs).get(&id).copied();
            match known {
                Some(backlog) if Instant::now() < backlog.waits_until => {}
                Some(backlog) if backlog.is_empty => continue,
                _ => {
                    note(false, RESPONSE_WITHIN);
                    let question = Question::Backlog(recipient_of(&state, owner, event));
                    let response =
                        timeout(RESPONSE_WITHIN, Box::pin(self.ask_cell(group, cell, question))).await;
                    note(matches!(response, Ok(Ok(Response::Backlog { is_empty: true }))), POLL);
                }
            }
            let why = format!("waiting for the events that {cell} had before the switchover");
            self.0.stats.hindered(stored.key.queue, AppError::Unknown(why).into());
            return true;
        }
        false
    }

    /// Whether this cell has forwarded or finished all of a handler's events that were due before
    /// it handed its rows over.
    pub(super) async fn has_no_backlog(&self, group: &str, recipient: &Recipient) -> Result<bool, AppError> {
        self.refresh(step_deadline()).await?;
        let state = self.state();
        let queue = state.apps.apps.get(&recipient.app).and_then(|app| app.queues.get(&recipient.handler));
        let until = state.geo.groups.get(group).and_then(|it| handed_over_at(&state, group, &it.me));
        let Some((&queue, until)) = queue.zip(until) else { return Ok(true) };
        let first = EventKey::first_of(queue);
        let end = EventKey { due: later(until, Duration::from_micros(1)), ..first };
        let request = ScanRequest::keys(APP_EVENTS, first.prefix().into(), Some(end.prefix().into()));
        Ok(self.scan(request, (1, 0), step_deadline()).await?.0.is_empty())
    }
}

/// The key of a forwarded event in its lane here. `former` is its key in the cell that has handed
/// its rows over at the given timestamp.
pub(super) fn arrival_key(lane: EventKey, former: EventKey, handed_over: TxClock) -> EventKey {
    match former.due <= handed_over {
        true => EventKey { due: former.due, id: former.id, ..lane.placeholder() },
        false => lane.placeholder(),
    }
}
