//! The client side of RPCs: outgoing requests and streams.

use crate::api::{CallError, Chunks, Failure};
use crate::arrivals::ITEM_COST;
use crate::conn::Conn;
use crate::connections::Connections;
use crate::send_queues::{Answer, Arrival, Kind, Waiter};
use bytes::Bytes;
use futures_util::stream;
use skein_model::HostId;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

/// A running call. Dropping the ticket cancels the call.
struct Ticket {
    conn: Arc<Conn>,
    id: u64,
    /// The concurrency permit, released when the call ends.
    _permit: OwnedSemaphorePermit,
}

impl Ticket {
    /// Cancels the call. Returns whether the entire request had been handed to the connection, or
    /// `None` if the response had already arrived.
    fn take_back(&self) -> Option<bool> {
        self.conn.with(|queues| queues.take_back(self.id))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.take_back();
    }
}

/// Builds errors for calls to one host.
#[derive(Clone, Copy)]
struct Asked(HostId);

impl Asked {
    fn not_sent(self, why: impl Into<String>) -> CallError {
        CallError::NotSent { peer: self.0, why: why.into() }
    }

    fn no_answer(self, why: impl Into<String>) -> CallError {
        CallError::NoResponse { peer: self.0, why: why.into() }
    }

    fn result(self, response: Answer) -> Result<Bytes, CallError> {
        match response {
            Answer::Done(bytes) => Ok(bytes),
            Answer::Failed(bytes) => Err(CallError::Failed(Failure::decode(bytes))),
            Answer::NotTaken(why) => {
                Err(self.not_sent(format!("the peer did not accept the request: {why}")))
            }
            Answer::Lost { sent: false, why } => {
                Err(self.not_sent(format!("the connection was lost: {why}")))
            }
            Answer::Lost { sent: true, why } => {
                Err(self.no_answer(format!("the connection was lost: {why}")))
            }
            Answer::TooLarge { bytes } => Err(self.no_answer(format!(
                "not enough memory for a response of {bytes} bytes; other responses may be using the \
                 memory"
            ))),
        }
    }
}

/// Starts a call on the connection to a host. Opens a connection if there is none.
async fn start(
    board: &Arc<Connections>,
    to: HostId,
    body: &Bytes,
    deadline: Instant,
    mut waiter: impl FnMut() -> Waiter,
    kind: impl Fn(u64) -> Kind,
) -> Result<Ticket, CallError> {
    let asked = Asked(to);
    let max = board.options.limits.body_bytes_max;
    if max < body.len() {
        return Err(asked.not_sent(format!("the request is {} bytes; the limit is {max}", body.len())));
    }
    if to == board.options.identity.host {
        return Err(asked.not_sent("the destination is this host"));
    }
    if deadline <= Instant::now() {
        return Err(asked.not_sent("the deadline had already passed"));
    }
    loop {
        let conn = board.reach(to, deadline).await.map_err(|why| asked.not_sent(why))?;
        let permit = match conn.permits.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => match timeout_at(deadline, conn.permits.clone().acquire_owned()).await {
                Ok(Ok(permit)) => permit,
                // The connection closed in the meantime. Retry, because another connection may be
                // available.
                Ok(Err(_)) => continue,
                Err(_) => {
                    let max = board.options.limits.calls_max;
                    return Err(asked.not_sent(format!(
                        "the connection stayed at its limit of {max} concurrent requests until the \
                         deadline"
                    )));
                }
            },
        };
        if let Ok(id) = conn.with(|queues| queues.call(body.clone(), waiter(), &kind)) {
            return Ok(Ticket { conn, id, _permit: permit });
        }
    }
}

/// See `Transport::request`.
pub(crate) async fn request(
    board: Arc<Connections>,
    to: HostId,
    service: u8,
    body: Bytes,
    deadline: Instant,
) -> Result<Bytes, CallError> {
    let asked = Asked(to);
    let mut response = None;
    let waiter = || {
        let (sender, receiver) = oneshot::channel();
        response = Some(receiver);
        Waiter::Request(sender)
    };
    let ticket =
        start(&board, to, &body, deadline, waiter, |id| Kind::Request { id, service, deadline }).await?;
    let Some(response) = response else { return Err(asked.not_sent("the request was not started")) };
    // Release the body while waiting.
    drop(body);
    match timeout_at(deadline, response).await {
        Ok(Ok(response)) => asked.result(response),
        Ok(Err(_)) => Err(asked.no_answer("the connection was lost")),
        Err(_) => match ticket.take_back() {
            Some(false) => Err(asked.not_sent("the connection was too slow to send the request in time")),
            _ => Err(asked.no_answer("no response in time")),
        },
    }
}

/// The state of a stream's reader.
enum Reading {
    Unasked { board: Arc<Connections>, from: HostId, service: u8, body: Bytes },
    Open(Open),
    Ended,
}

struct Open {
    asked: Asked,
    ticket: Ticket,
    arrivals: mpsc::UnboundedReceiver<Arrival>,
    /// The number of bytes that have been read but not yet returned to the sender as flow-control
    /// credit.
    taken: i64,
    window: i64,
}

/// See `Transport::stream`.
pub(crate) fn stream(board: Arc<Connections>, from: HostId, service: u8, body: Bytes) -> Chunks<CallError> {
    let start = Reading::Unasked { board, from, service, body };
    Box::pin(stream::unfold(start, |mut reading| async move {
        loop {
            let mut open = match reading {
                Reading::Ended => return None,
                Reading::Open(open) => open,
                Reading::Unasked { board, from, service, body } => {
                    match ask(board, from, service, body).await {
                        Ok(open) => open,
                        Err(error) => return Some((Err(error), Reading::Ended)),
                    }
                }
            };
            return match open.arrivals.recv().await {
                Some(Arrival::Item(item)) => {
                    open.took(item.len());
                    Some((Ok(item), Reading::Open(open)))
                }
                Some(Arrival::End(response)) => match open.asked.result(response) {
                    Ok(_) => {
                        reading = Reading::Ended;
                        continue;
                    }
                    Err(error) => Some((Err(error), Reading::Ended)),
                },
                None => Some((Err(open.asked.no_answer("the connection was lost")), Reading::Ended)),
            };
        }
    }))
}

async fn ask(board: Arc<Connections>, from: HostId, service: u8, body: Bytes) -> Result<Open, CallError> {
    // The deadline applies only to connecting, not to the stream itself.
    let timeouts = &board.options.timeouts;
    let deadline = Instant::now() + timeouts.connect + timeouts.handshake;
    let credit = board.options.limits.stream_window_bytes;
    let window = i64::from(credit);
    let mut receiver = None;
    let waiter = || {
        let (arrivals, taken) = mpsc::unbounded_channel();
        receiver = Some(taken);
        Waiter::Stream { arrivals, room: window }
    };
    let ticket =
        start(&board, from, &body, deadline, waiter, |id| Kind::Stream { id, service, credit }).await?;
    let asked = Asked(from);
    let Some(arrivals) = receiver else { return Err(asked.not_sent("the request was not started")) };
    Ok(Open { asked, ticket, arrivals, taken: 0, window })
}

impl Open {
    /// Grants the sender credit for the items that have been read, a quarter of the window at a
    /// time.
    fn took(&mut self, bytes: usize) {
        self.taken += bytes as i64 + ITEM_COST;
        if self.window / 4 <= self.taken {
            let credit = u32::try_from(self.taken).unwrap_or(u32::MAX);
            self.ticket.conn.with(|queues| queues.grant(self.ticket.id, credit));
            self.taken -= i64::from(credit);
        }
    }
}
