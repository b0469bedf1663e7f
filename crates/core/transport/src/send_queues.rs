//! Stream multiplexing with priorities: the outgoing data of one connection, and the calls in
//! progress on it. This module does no I/O and never waits: the connection's task takes the next
//! bytes from [`SendQueues::gather`], and all other tasks add to the queues.
//!
//! Small messages take priority over large messages, and large bodies are interleaved chunk by
//! chunk, so a heartbeat waits for at most one batch. Ordered messages use a single FIFO queue.

use crate::wire::{CHUNK_BYTES_MAX, Frame, HEAD_BYTES, Status};
use bytes::{Bytes, BytesMut};
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Bodies up to this size take priority over larger bodies.
pub(crate) const SMALL_BYTES_MAX: usize = 4 << 10;
/// The target size of each write, in bytes.
pub(crate) const BATCH_BYTES: usize = 128 << 10;

/// The result of an outgoing call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    Done(Bytes),
    /// An encoded failure.
    Failed(Bytes),
    /// The other end rejected the call.
    NotTaken(String),
    /// The connection closed before a response arrived. `sent` indicates whether the entire request
    /// had been handed to the connection.
    Lost {
        sent: bool,
        why: String,
    },
    /// The response was too large to receive.
    TooLarge {
        bytes: u32,
    },
}

/// The next element of an incoming stream.
#[derive(Debug)]
pub(crate) enum Arrival {
    Item(Bytes),
    End(Answer),
}

/// The task that waits for an outgoing call.
pub(crate) enum Waiter {
    Request(oneshot::Sender<Answer>),
    /// `room` is the callee's remaining flow-control credit, including grants that are still in
    /// flight.
    Stream {
        arrivals: mpsc::UnboundedSender<Arrival>,
        room: i64,
    },
}

/// An outgoing call.
struct Call {
    begun: bool,
    sent: bool,
    waiter: Waiter,
}

/// An incoming call.
pub(crate) struct Serving {
    pub(crate) abort: AbortHandle,
    /// The request body size in bytes.
    pub(crate) bytes: usize,
    /// How many bytes a stream may still send.
    pub(crate) credit: i64,
    /// Wakes the stream when there is credit again.
    pub(crate) waits: Option<oneshot::Sender<()>>,
}

/// The kind and header fields of a message.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    Request { id: u64, service: u8, deadline: Instant },
    Stream { id: u64, service: u8, credit: u32 },
    Reply { id: u64, status: Status },
    Item { id: u64 },
    OneWay { id: u64, service: u8 },
}

/// A message to send.
struct Message {
    kind: Kind,
    body: Bytes,
    /// The continuation of the body of a one-way message.
    tail: Bytes,
    /// The number of bytes written so far. A small body is written in one piece.
    at: usize,
    begun: bool,
    /// Signalled when the last byte has been written.
    done: Option<oneshot::Sender<()>>,
}

/// Frames without a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Control {
    Cancel(u64),
    Credit(u64, u32),
    /// The time of the ping in microseconds since the connection began.
    Ping(u64),
    /// The timestamp echoed from the ping, and the local wall-clock time.
    Pong(u64, u64),
    Retired,
}

/// The connection has ended, or accepts no new calls or messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Ended;

/// The send queues and calls of one connection.
#[derive(Default)]
pub(crate) struct SendQueues {
    ended: bool,
    control: VecDeque<Control>,
    ordered: VecDeque<Bytes>,
    /// The number of bytes of the current ordered message that have been written.
    ordered_at: usize,
    ordered_bytes: usize,
    small: VecDeque<Message>,
    bulk: VecDeque<Message>,
    /// FIFO queues (lines) for one-way messages that must stay in order. Lines are served
    /// round-robin and removed when empty.
    lines: BTreeMap<u64, VecDeque<Message>>,
    turns: VecDeque<u64>,
    /// Total size of the replies and items in `small` and `bulk`.
    answer_bytes: usize,
    /// The number of requests in `small` and `bulk`, and of all queued one-way messages.
    starts: usize,
    /// Total size of the queued one-way messages.
    one_way_bytes: usize,
    calls: BTreeMap<u64, Call>,
    next_id: u64,
    serving: BTreeMap<u64, Serving>,
    /// Total size of the requests being served.
    serving_bytes: usize,
    retiring: Retiring,
    /// Whether any ordered message has been sent on this connection. If so, the replacement
    /// connection must wait for `Retired`.
    pub(crate) sent_ordered: bool,
    /// An activity counter that excludes pings and pongs.
    pub(crate) activity: u64,
}

/// The progress of both ends toward closing the connection gracefully.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Retiring {
    /// This end starts no new calls or messages.
    pub(crate) wanted: bool,
    /// This end has sent `Retire`, which follows all the requests and messages that it had already
    /// queued.
    pub(crate) said: bool,
    /// The other end has sent `Retire`.
    pub(crate) heard: bool,
    /// The other end has received all ordered messages.
    pub(crate) confirmed: bool,
}

impl SendQueues {
    /// Whether the connection accepts new calls and messages.
    pub(crate) fn takes(&self) -> bool {
        !self.ended && !self.retiring.wanted && !self.retiring.heard
    }

    pub(crate) fn retiring(&self) -> Retiring {
        self.retiring
    }

    /// Stops accepting new calls and messages.
    pub(crate) fn retire(&mut self) {
        self.retiring.wanted = true;
    }

    /// Records that the other end will start no new calls or messages, and that all of its ordered
    /// messages have been received.
    pub(crate) fn heard_retire(&mut self) {
        self.retiring.heard = true;
        self.retiring.wanted = true;
        self.control.push_back(Control::Retired);
    }

    pub(crate) fn heard_retired(&mut self) {
        self.retiring.confirmed = true;
    }

    pub(crate) fn control(&mut self, control: Control) {
        if !self.ended {
            self.control.push_back(control);
        }
    }

    /// The total size of the queued ordered messages, in bytes.
    pub(crate) fn ordered_bytes(&self) -> usize {
        self.ordered_bytes
    }

    pub(crate) fn send_ordered(&mut self, bytes: Bytes) -> Result<(), Ended> {
        if !self.takes() {
            return Err(Ended);
        }
        self.sent_ordered = true;
        self.activity += 1;
        self.ordered_bytes += bytes.len();
        self.ordered.push_back(bytes);
        Ok(())
    }

    /// Queues a one-way message. Returns false if the queue is full or the connection no longer
    /// accepts messages.
    pub(crate) fn send(
        &mut self,
        service: u8,
        [body, tail]: [Bytes; 2],
        line: Option<u64>,
        bytes_max: usize,
    ) -> bool {
        let bytes = body.len() + tail.len();
        if !self.takes() || (0 < self.one_way_bytes && bytes_max < self.one_way_bytes + bytes) {
            return false;
        }
        self.activity += 1;
        self.next_id += 1;
        self.starts += 1;
        self.one_way_bytes += bytes;
        let kind = Kind::OneWay { id: self.next_id, service };
        match line {
            Some(line) => {
                let waiting = self.lines.entry(line).or_default();
                if waiting.is_empty() {
                    self.turns.push_back(line);
                }
                waiting.push_back(Message { kind, body, tail, at: 0, begun: false, done: None });
            }
            None if tail.is_empty() => self.push(kind, body, None),
            None => self.bulk.push_back(Message { kind, body, tail, at: 0, begun: false, done: None }),
        }
        true
    }

    /// Starts a call and returns its ID.
    pub(crate) fn call(
        &mut self,
        body: Bytes,
        waiter: Waiter,
        kind: impl FnOnce(u64) -> Kind,
    ) -> Result<u64, Ended> {
        if !self.takes() {
            return Err(Ended);
        }
        self.activity += 1;
        self.next_id += 1;
        let id = self.next_id;
        self.calls.insert(id, Call { begun: false, sent: false, waiter });
        self.starts += 1;
        self.push(kind(id), body, None);
        Ok(id)
    }

    /// Cancels an outgoing call. Returns `Some(sent)` if it was still in progress.
    pub(crate) fn take_back(&mut self, id: u64) -> Option<bool> {
        let call = self.calls.remove(&id)?;
        if call.begun {
            self.control.push_back(Control::Cancel(id));
        }
        Some(call.sent)
    }

    /// Grants credit after the reader of an incoming stream has consumed `bytes`.
    pub(crate) fn grant(&mut self, id: u64, bytes: u32) {
        if let Some(Call { waiter: Waiter::Stream { room, .. }, .. }) = self.calls.get_mut(&id) {
            *room += i64::from(bytes);
            self.control(Control::Credit(id, bytes));
        }
    }

    /// Whether a task is still waiting for this call's response.
    pub(crate) fn awaits(&self, id: u64) -> bool {
        self.calls.contains_key(&id)
    }

    /// Accounts for a new item of an incoming stream. Returns `None` if the stream was cancelled,
    /// and `Some(false)` if the item exceeds the credit.
    pub(crate) fn item(&mut self, id: u64, cost: i64) -> Option<bool> {
        match &mut self.calls.get_mut(&id)?.waiter {
            Waiter::Request(_) => Some(false),
            Waiter::Stream { room, .. } if *room <= 0 => Some(false),
            Waiter::Stream { room, .. } => {
                *room -= cost;
                Some(true)
            }
        }
    }

    /// Passes a complete item to its reader.
    pub(crate) fn deliver(&mut self, id: u64, item: Bytes) {
        self.activity += 1;
        if let Some(Call { waiter: Waiter::Stream { arrivals, .. }, .. }) = self.calls.get(&id) {
            // If the reader has been dropped, the reader is responsible for cancelling the call.
            let _ = arrivals.send(Arrival::Item(item));
        }
    }

    /// Ends an outgoing call with its result.
    pub(crate) fn settle(&mut self, id: u64, answer: Answer) {
        self.activity += 1;
        if let Some(call) = self.calls.remove(&id) {
            call.waiter.answer(answer);
        }
    }

    /// The number of incoming calls in progress, and the total size of their bodies and responses.
    pub(crate) fn served(&self) -> (usize, usize) {
        (self.serving.len(), self.serving_bytes + self.answer_bytes)
    }

    /// Registers an incoming call. Returns false if the ID is already in use, which violates the
    /// protocol; the call is then aborted.
    pub(crate) fn serve(&mut self, id: u64, serving: Serving) -> bool {
        self.activity += 1;
        if self.ended || self.serving.contains_key(&id) {
            serving.abort.abort();
            return self.ended;
        }
        self.serving_bytes += serving.bytes;
        self.serving.insert(id, serving);
        true
    }

    /// Handles cancellation by the caller: stops the call's handler and drops the unsent part of
    /// the response.
    pub(crate) fn cancel(&mut self, id: u64) {
        self.forget(id, |serving| serving.abort.abort());
        let mut unsent = 0;
        let mut is_wanted = |message: &Message| {
            let of = match message.kind {
                Kind::Reply { id, .. } | Kind::Item { id } => Some(id),
                Kind::Request { .. } | Kind::Stream { .. } | Kind::OneWay { .. } => None,
            };
            unsent += if of == Some(id) { message.body.len() } else { 0 };
            of != Some(id)
        };
        self.small.retain(&mut is_wanted);
        self.bulk.retain(&mut is_wanted);
        self.answer_bytes -= unsent;
    }

    /// Removes a completed incoming call. Returns false if the caller had cancelled it.
    pub(crate) fn finish(&mut self, id: u64) -> bool {
        self.forget(id, |_| {})
    }

    fn forget(&mut self, id: u64, then: impl FnOnce(Serving)) -> bool {
        let Some(serving) = self.serving.remove(&id) else { return false };
        self.serving_bytes -= serving.bytes;
        then(serving);
        true
    }

    /// Returns an incoming call, so that its credit can be read or changed.
    pub(crate) fn serving(&mut self, id: u64) -> Option<&mut Serving> {
        self.serving.get_mut(&id)
    }

    /// Sends the response to an incoming call.
    pub(crate) fn reply(&mut self, id: u64, status: Status, body: Bytes) {
        if !self.ended {
            self.push(Kind::Reply { id, status }, body, None);
        }
    }

    /// Sends an item of an outgoing stream, and signals `done` when it is written. After a large
    /// item the caller must wait for that signal before it sends more.
    pub(crate) fn send_item(&mut self, id: u64, body: Bytes, done: oneshot::Sender<()>) {
        if !self.ended {
            self.push(Kind::Item { id }, body, Some(done));
        }
    }

    fn push(&mut self, kind: Kind, body: Bytes, done: Option<oneshot::Sender<()>>) {
        if matches!(kind, Kind::Reply { .. } | Kind::Item { .. }) {
            self.answer_bytes += body.len();
        }
        let small = body.len() <= SMALL_BYTES_MAX;
        let message = Message { kind, body, tail: Bytes::new(), at: 0, begun: false, done };
        if small { self.small.push_back(message) } else { self.bulk.push_back(message) }
    }

    /// Whether more responses are queued than the call limit allows, which indicates a protocol
    /// violation by the remote end. Response sizes must not be considered here, because both ends
    /// could stop reading and deadlock. When responses use too much memory, new calls are rejected
    /// instead.
    pub(crate) fn clogged(&self, calls_max: usize) -> bool {
        8 * calls_max < self.small.len() + self.bulk.len() + self.control.len()
    }

    /// Whether a retired connection has nothing left to send or receive.
    pub(crate) fn finished(&self) -> bool {
        self.retiring.said
            && self.retiring.heard
            && self.calls.is_empty()
            && self.serving.is_empty()
            && self.control.is_empty()
            && self.small.is_empty()
            && self.bulk.is_empty()
            && self.lines.is_empty()
    }

    /// Whether there are no calls and no waiting ordered messages.
    pub(crate) fn idle(&self) -> bool {
        self.calls.is_empty() && self.serving.is_empty() && self.ordered.is_empty()
    }

    /// Whether to wake the writer: there is something to write, or the connection may be ready to
    /// close.
    pub(crate) fn wants_writing(&self) -> bool {
        self.retiring.wanted
            || !self.control.is_empty()
            || !self.ordered.is_empty()
            || !self.small.is_empty()
            || !self.bulk.is_empty()
            || !self.lines.is_empty()
    }

    /// Appends the next data to write, about [`BATCH_BYTES`]. Appends nothing if the queues are
    /// empty.
    pub(crate) fn gather(&mut self, out: &mut BytesMut, checksummed: bool, now: Instant) {
        while out.len() < BATCH_BYTES {
            let Some(control) = self.control.pop_front() else { break };
            let frame = match control {
                Control::Cancel(id) => Frame::Cancel { id },
                Control::Credit(id, bytes) => Frame::Credit { id, bytes },
                Control::Ping(sent) => Frame::Ping { sent },
                Control::Pong(sent, wall) => Frame::Pong { sent, wall },
                Control::Retired => Frame::Retired,
            };
            frame.encode(out, checksummed);
        }
        while out.len() < BATCH_BYTES {
            let has_ordered = self.gather_ordered(out, checksummed);
            let Some(message) = self.small.pop_front() else {
                if has_ordered {
                    continue;
                }
                break;
            };
            self.gather_message(message, out, checksummed, now);
        }
        // To prevent starvation, every batch includes at least one chunk from a large body and one
        // from an ordered one-way queue (line), regardless of how many small messages are queued.
        loop {
            let (sent, message) = (self.gather_line(out, checksummed, now), self.bulk.pop_front());
            if !sent && message.is_none() {
                break;
            }
            if let Some(rest) =
                message.and_then(|message| self.gather_message(message, out, checksummed, now))
            {
                self.bulk.push_back(rest);
            }
            if BATCH_BYTES <= out.len() {
                break;
            }
        }
        if self.retiring.wanted && !self.retiring.said && self.ordered.is_empty() && self.starts == 0 {
            self.retiring.said = true;
            Frame::Retire.encode(out, checksummed);
        }
    }

    /// Appends a message part from the next ordered one-way queue (line), in round-robin order.
    /// Returns false if all of these queues are empty.
    fn gather_line(&mut self, out: &mut BytesMut, checksummed: bool, now: Instant) -> bool {
        let Some(line) = self.turns.pop_front() else { return false };
        let mut waiting = self.lines.remove(&line).unwrap_or_default();
        let rest = waiting.pop_front().and_then(|sent| self.gather_message(sent, out, checksummed, now));
        if let Some(rest) = rest {
            waiting.push_front(rest);
        }
        if !waiting.is_empty() {
            self.lines.insert(line, waiting);
            self.turns.push_back(line);
        }
        true
    }

    fn gather_ordered(&mut self, out: &mut BytesMut, checksummed: bool) -> bool {
        let Some(message) = self.ordered.front() else { return false };
        let end = message.len().min(self.ordered_at + CHUNK_BYTES_MAX);
        let more = end < message.len();
        Frame::Ordered { more, chunk: &message[self.ordered_at..end] }.encode(out, checksummed);
        self.ordered_at = end;
        if !more {
            self.ordered_bytes -= message.len();
            self.ordered_at = 0;
            self.ordered.pop_front();
        }
        true
    }

    /// Appends the next part of a message. Returns the message if more parts follow.
    fn gather_message(
        &mut self,
        mut message: Message,
        out: &mut BytesMut,
        checksummed: bool,
        now: Instant,
    ) -> Option<Message> {
        let rest = match message.at.checked_sub(message.body.len()) {
            None => &message.body[message.at..],
            Some(at) => &message.tail[at..],
        };
        let (chunk, total) =
            (&rest[..rest.len().min(CHUNK_BYTES_MAX)], (message.body.len() + message.tail.len()) as u32);
        let end = message.at + chunk.len();
        let last = end == total as usize;
        let begun = message.begun;
        let frame = match message.kind {
            Kind::OneWay { id, service } => {
                if last {
                    self.starts -= 1;
                    self.one_way_bytes -= total as usize;
                }
                if begun {
                    Frame::CallChunk { id, chunk }
                } else {
                    Frame::OneWay { id, total, service, chunk }
                }
            }
            Kind::Request { id, .. } | Kind::Stream { id, .. } => {
                if last {
                    self.starts -= 1;
                }
                let Some(call) = self.calls.get_mut(&id) else {
                    // The call was cancelled, so drop the rest of the message. If part of it had
                    // been sent, a `Cancel` frame is already queued.
                    self.starts -= usize::from(!last);
                    return None;
                };
                call.begun = true;
                call.sent = last;
                match message.kind {
                    _ if begun => Frame::CallChunk { id, chunk },
                    Kind::Stream { service, credit, .. } => {
                        Frame::Stream { id, total, service, credit, chunk }
                    }
                    Kind::Request { service, deadline, .. } => {
                        let left = deadline.saturating_duration_since(now).as_millis();
                        let millis = u32::try_from(left).unwrap_or(u32::MAX);
                        Frame::Request { id, total, service, millis, chunk }
                    }
                    Kind::Reply { .. } | Kind::Item { .. } | Kind::OneWay { .. } => return None,
                }
            }
            Kind::Reply { id, .. } | Kind::Item { id } if begun => Frame::ReplyChunk { id, chunk },
            Kind::Reply { id, status } => Frame::Reply { id, total, status, chunk },
            Kind::Item { id } => Frame::Item { id, total, chunk },
        };
        out.reserve(HEAD_BYTES + 64 + chunk.len());
        frame.encode(out, checksummed);
        message.at = end;
        message.begun = true;
        if !last {
            return Some(message);
        }
        if matches!(message.kind, Kind::Reply { .. } | Kind::Item { .. }) {
            self.answer_bytes -= message.body.len();
        }
        if let Some(done) = message.done.take() {
            // Ignore a send error, which means that the stream has already ended.
            let _ = done.send(());
        }
        None
    }

    /// The connection has ended for the reason `why`. Fails all outgoing calls, stops all handlers,
    /// and clears the queues.
    pub(crate) fn end(&mut self, why: &str) {
        self.ended = true;
        for (_, call) in std::mem::take(&mut self.calls) {
            call.waiter.answer(Answer::Lost { sent: call.sent, why: why.to_owned() });
        }
        for (_, serving) in std::mem::take(&mut self.serving) {
            serving.abort.abort();
        }
        self.serving_bytes = 0;
        self.control.clear();
        self.ordered.clear();
        self.ordered_bytes = 0;
        self.small.clear();
        self.bulk.clear();
        self.lines.clear();
        self.turns.clear();
        self.answer_bytes = 0;
        self.starts = 0;
        self.one_way_bytes = 0;
    }
}

impl Waiter {
    fn answer(self, answer: Answer) {
        // Ignore send errors, because the caller may have stopped waiting.
        match self {
            Waiter::Request(waiter) => drop(waiter.send(answer)),
            Waiter::Stream { arrivals, .. } => drop(arrivals.send(Arrival::End(answer))),
        }
    }
}

#[cfg(test)]
mod tests;
