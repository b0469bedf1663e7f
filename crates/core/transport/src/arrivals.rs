//! Reassembly of one connection's incoming frames: joins the chunks of each body and dispatches
//! complete bodies. `Limits::inbound_bytes_max` bounds the memory, whatever the other end announces
//! or sends.

use crate::api::{ClockReading, Handler};
use crate::conn::{Conn, End};
use crate::connections::Connections;
use crate::hello::printable;
use crate::send_queues::{Answer, Control, Serving};
use crate::serve;
use crate::wire::{Frame, Status};
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The flow-control credit charged per stream item in addition to its size, so that empty items
/// also consume credit.
pub(crate) const ITEM_COST: i64 = 64;

/// The maximum memory that is preallocated for a body before its bytes arrive.
const AHEAD_BYTES: usize = 256 << 10;

/// The receive state of one connection.
pub(crate) struct Arrivals {
    conn: Arc<Conn>,
    handler: Arc<dyn Handler>,
    board: Arc<Connections>,
    /// Incomplete bodies from callers.
    calls: BTreeMap<u64, Partial<CallKind>>,
    /// Incomplete bodies from callees.
    replies: BTreeMap<u64, Partial<ReplyKind>>,
    /// The total declared size of all incomplete bodies, in bytes.
    partial_bytes: usize,
    message: BytesMut,
}

/// An incomplete body.
struct Partial<K> {
    kind: K,
    total: usize,
    body: BytesMut,
}

#[derive(Clone, Copy)]
enum CallKind {
    Request {
        service: u8,
        deadline: Instant,
    },
    Stream {
        service: u8,
        credit: u32,
    },
    /// A one-way message.
    OneWay {
        service: u8,
    },
}

#[derive(Clone, Copy)]
enum ReplyKind {
    Reply(Status),
    Item,
}

impl<K> Partial<K> {
    fn new(kind: K, total: u32, chunk: &[u8]) -> Partial<K> {
        let total = total as usize;
        let mut body = BytesMut::with_capacity(total.min(AHEAD_BYTES).max(chunk.len()));
        body.extend_from_slice(chunk);
        Partial { kind, total, body }
    }

    /// Adds a chunk. Returns whether the body is complete.
    fn add(&mut self, chunk: &[u8]) -> Result<bool, End> {
        if self.total < self.body.len() + chunk.len() {
            return Err(End::Broke("sent a longer body than announced"));
        }
        if self.body.capacity() < self.body.len() + chunk.len() {
            // Untouched pages cost nothing, whereas each doubling would copy the body.
            self.body.reserve(self.total - self.body.len());
        }
        self.body.extend_from_slice(chunk);
        Ok(self.body.len() == self.total)
    }
}

impl Arrivals {
    pub(crate) fn new(conn: Arc<Conn>, handler: Arc<dyn Handler>, board: Arc<Connections>) -> Arrivals {
        Arrivals {
            conn,
            handler,
            board,
            calls: BTreeMap::new(),
            replies: BTreeMap::new(),
            partial_bytes: 0,
            message: BytesMut::new(),
        }
    }

    /// Handles one frame. An error ends the connection.
    pub(crate) fn take(&mut self, frame: Frame<'_>) -> Result<(), End> {
        match frame {
            Frame::Ordered { more, chunk } => self.send_ordered(more, chunk)?,
            Frame::Request { id, total, service, millis, chunk } => {
                let deadline = Instant::now() + Duration::from_millis(u64::from(millis));
                self.call(id, total, chunk, CallKind::Request { service, deadline })?;
            }
            Frame::Stream { id, total, service, credit, chunk } => {
                self.call(id, total, chunk, CallKind::Stream { service, credit })?;
            }
            Frame::OneWay { id, total, service, chunk } => {
                self.call(id, total, chunk, CallKind::OneWay { service })?;
            }
            Frame::CallChunk { id, chunk } => {
                // Chunks of a rejected or cancelled call may still be in flight.
                let Some(partial) = self.calls.get_mut(&id) else { return Ok(()) };
                if partial.add(chunk)?
                    && let Some(Partial { kind, total, body }) = self.calls.remove(&id)
                {
                    self.partial_bytes -= total;
                    self.serve(id, kind, body.freeze())?;
                }
            }
            Frame::Reply { id, total, status, chunk } => {
                if self.conn.queues().awaits(id) {
                    self.reply(id, total, chunk, ReplyKind::Reply(status))?;
                }
            }
            Frame::Item { id, total, chunk } => {
                let cost = i64::from(total) + ITEM_COST;
                let awaited = self.conn.queues().item(id, cost);
                match awaited {
                    Some(true) => self.reply(id, total, chunk, ReplyKind::Item)?,
                    Some(false) => return Err(End::Broke("exceeded the flow control limit of a stream")),
                    None => {}
                }
            }
            Frame::ReplyChunk { id, chunk } => {
                let Some(partial) = self.replies.get_mut(&id) else { return Ok(()) };
                if partial.add(chunk)?
                    && let Some(Partial { kind, total, body }) = self.replies.remove(&id)
                {
                    self.partial_bytes -= total;
                    self.settle(id, kind, body.freeze());
                }
                // The caller may have cancelled the call in the meantime.
                if !self.conn.queues().awaits(id) {
                    self.drop_reply(id);
                }
            }
            Frame::Cancel { id } => {
                if let Some(partial) = self.calls.remove(&id) {
                    self.partial_bytes -= partial.total;
                }
                self.conn.with(|queues| queues.cancel(id));
            }
            Frame::Credit { id, bytes } => {
                let mut queues = self.conn.queues();
                if let Some(serving) = queues.serving(id) {
                    serving.credit = serving.credit.saturating_add(i64::from(bytes));
                    if let Some(waits) = serving.waits.take() {
                        // Ignore a send error, which means that the stream has already ended.
                        let _ = waits.send(());
                    }
                }
            }
            Frame::Ping { sent } => {
                let wall = self.handler.wall();
                self.conn.with(|queues| queues.control(Control::Pong(sent, wall)));
            }
            Frame::Pong { sent, wall } => {
                if wall != 0
                    && let Some(reading) = ClockReading::of(self.conn.since, sent, wall, Instant::now())
                {
                    self.handler.clock(&self.conn.peer, reading);
                }
            }
            Frame::Retire => {
                if !self.message.is_empty() {
                    return Err(End::Broke("retired the connection in the middle of a message"));
                }
                self.conn.with(|queues| queues.heard_retire());
                self.board.stepped_back(&self.conn);
            }
            Frame::Retired => {
                self.conn.queues().heard_retired();
                self.board.release(&self.conn);
            }
            Frame::Refusal { reason, text } => {
                return Err(End::Refused { reason, text: printable(text) });
            }
        }
        Ok(())
    }

    fn send_ordered(&mut self, more: bool, chunk: &[u8]) -> Result<(), End> {
        if self.conn.limits.ordered_message_bytes_max < self.message.len() + chunk.len() {
            return Err(End::Broke("sent a message that is too long"));
        }
        let message = if more || !self.message.is_empty() {
            self.message.extend_from_slice(chunk);
            if more {
                return Ok(());
            }
            std::mem::take(&mut self.message).freeze()
        } else {
            Bytes::copy_from_slice(chunk)
        };
        self.conn.queues().activity += 1;
        if !self.conn.reports_loss.load(Ordering::Relaxed) {
            self.board.reports_loss(&self.conn, self.conn.peer.addr);
        }
        self.handler.received_ordered(&self.conn.peer, message);
        Ok(())
    }

    fn call(&mut self, id: u64, total: u32, chunk: &[u8], kind: CallKind) -> Result<(), End> {
        if self.calls.contains_key(&id) {
            return Err(End::Broke("reused a request ID"));
        }
        let limits = &self.conn.limits;
        let bytes = total as usize;
        let (serving, serving_bytes) = self.conn.queues().served();
        let held = self.partial_bytes.saturating_add(serving_bytes);
        let no = if limits.body_bytes_max < bytes {
            format!("the request is {total} bytes; the limit is {}", limits.body_bytes_max)
        } else if limits.inbound_bytes_max < held.saturating_add(bytes) {
            format!("requests on this connection already use {held} bytes, and this request needs {total}")
        } else if 2 * limits.calls_max <= serving + self.calls.len() {
            // The factor of two allows for cancelled calls that have not finished yet.
            format!("this connection already has {} requests in progress", serving + self.calls.len())
        } else if self.board.closing() {
            "the peer is shutting down".to_owned()
        } else if chunk.len() == bytes {
            return self.serve(id, kind, Bytes::copy_from_slice(chunk));
        } else {
            self.partial_bytes += bytes;
            self.calls.insert(id, Partial::new(kind, total, chunk));
            return Ok(());
        };
        // Drop a rejected one-way message without replying, because its delivery is not guaranteed.
        if !matches!(kind, CallKind::OneWay { .. }) {
            self.conn.with(|queues| queues.reply(id, Status::NotTaken, no.into_bytes().into()));
        }
        Ok(())
    }

    /// Passes a complete call to the handler.
    fn serve(&mut self, id: u64, kind: CallKind, body: Bytes) -> Result<(), End> {
        if let CallKind::OneWay { service } = kind {
            self.conn.queues().activity += 1;
            self.handler.received(&self.conn.peer, service, body);
            return Ok(());
        }
        let (conn, handler) = (self.conn.clone(), self.handler.clone());
        let (bytes, peer) = (body.len(), conn.peer.clone());
        self.board.metrics.served.increment(1);
        // Call the handler before taking the lock, because the handler may call back into the
        // transport. Spawn the task under the lock, so that it cannot respond before the call is
        // registered.
        let done = match kind {
            CallKind::OneWay { .. } => true,
            CallKind::Request { service, deadline } => {
                let response = handler.request(peer, service, body, deadline);
                let mut queues = self.conn.queues();
                let abort = tokio::spawn(serve::request(conn, id, response)).abort_handle();
                queues.serve(id, Serving { abort, bytes, credit: 0, waits: None })
            }
            CallKind::Stream { service, credit } => {
                let chunks = handler.stream(peer, service, body);
                let mut queues = self.conn.queues();
                let abort = tokio::spawn(serve::stream(conn, id, chunks)).abort_handle();
                queues.serve(id, Serving { abort, bytes, credit: i64::from(credit), waits: None })
            }
        };
        if done { Ok(()) } else { Err(End::Broke("reused a request ID")) }
    }

    fn reply(&mut self, id: u64, total: u32, chunk: &[u8], kind: ReplyKind) -> Result<(), End> {
        if self.replies.contains_key(&id) {
            return Err(End::Broke("started a response in the middle of another response"));
        }
        let bytes = total as usize;
        if chunk.len() == bytes {
            self.settle(id, kind, Bytes::copy_from_slice(chunk));
            return Ok(());
        }
        // Partial responses to cancelled calls may never complete, and must not consume the memory
        // needed for this response.
        let given_up: Vec<u64> = {
            let queues = self.conn.queues();
            self.replies.keys().copied().filter(|id| !queues.awaits(*id)).collect()
        };
        given_up.into_iter().for_each(|id| self.drop_reply(id));
        let limits = &self.conn.limits;
        if limits.body_bytes_max < bytes
            || limits.inbound_bytes_max < self.partial_bytes.saturating_add(bytes)
        {
            // Fail the call, so that its remaining chunks are ignored. Also send `Cancel`, so that
            // the remote end stops producing a stream.
            self.conn.with(|queues| {
                queues.control(Control::Cancel(id));
                queues.settle(id, Answer::TooLarge { bytes: total });
            });
            return Ok(());
        }
        self.partial_bytes += bytes;
        self.replies.insert(id, Partial::new(kind, total, chunk));
        Ok(())
    }

    /// Passes a complete response or item to its reader.
    fn settle(&mut self, id: u64, kind: ReplyKind, body: Bytes) {
        let response = match kind {
            ReplyKind::Item => return self.conn.queues().deliver(id, body),
            ReplyKind::Reply(Status::Done) => Answer::Done(body),
            ReplyKind::Reply(Status::Failed) => Answer::Failed(body),
            ReplyKind::Reply(Status::NotTaken) => {
                Answer::NotTaken(String::from_utf8_lossy(&body).chars().take(512).collect())
            }
        };
        // This wakes the writer, because a retired connection may now be ready to close.
        self.conn.with(|queues| queues.settle(id, response));
    }

    fn drop_reply(&mut self, id: u64) {
        if let Some(partial) = self.replies.remove(&id) {
            self.partial_bytes -= partial.total;
        }
    }
}
