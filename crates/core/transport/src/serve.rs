//! The server side of an RPC (a request or a stream): a task that runs the handler and sends its
//! response.

use crate::api::{Chunks, Failure};
use crate::arrivals::ITEM_COST;
use crate::conn::Conn;
use crate::hello::cut;
use crate::send_queues::SMALL_BYTES_MAX;
use crate::wire::Status;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The [`Failure`] code used when a handler panics or returns an oversized response.
pub const HANDLER_BROKE: u16 = u16::MAX;

/// The maximum total size of a stream's queued small chunks, in bytes.
const UNWRITTEN_BYTES_MAX: usize = 64 << 10;

/// The text and details of a failure are truncated to this total size in bytes.
const FAILURE_BYTES_MAX: usize = 1 << 20;

impl Failure {
    pub(crate) fn encode(&self) -> Bytes {
        let text = cut(&self.text, FAILURE_BYTES_MAX);
        let detail = &self.detail[..self.detail.len().min(FAILURE_BYTES_MAX - text.len())];
        let mut bytes = BytesMut::with_capacity(6 + text.len() + detail.len());
        bytes.put_u16_le(self.code);
        bytes.put_u32_le(text.len() as u32);
        bytes.put_slice(text.as_bytes());
        bytes.put_slice(detail);
        bytes.freeze()
    }

    /// Accepts any input, because the remote call has failed even if the error payload is
    /// malformed.
    pub(crate) fn decode(mut bytes: Bytes) -> Failure {
        if bytes.len() < 6 {
            return Failure {
                code: HANDLER_BROKE,
                text: "the other end failed without an explanation".into(),
                detail: bytes,
            };
        }
        let (code, len) = (bytes.get_u16_le(), bytes.get_u32_le() as usize);
        let text = bytes.split_to(len.min(bytes.len()));
        Failure { code, text: String::from_utf8_lossy(&text).into_owned(), detail: bytes }
    }
}

/// A guard that fails the call if the handler panics.
struct Broken<'a> {
    conn: &'a Conn,
    id: u64,
}

impl Drop for Broken<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let text = "the request failed because of a bug; see the remote peer's log".into();
            let failure = Failure { code: HANDLER_BROKE, text, detail: Bytes::new() };
            finish(self.conn, self.id, Err(failure));
        }
    }
}

fn finish(conn: &Conn, id: u64, result: Result<Bytes, Failure>) {
    let max = conn.limits.body_bytes_max;
    let (status, body) = match result {
        Ok(body) if max < body.len() => {
            let text = format!("the response is {} bytes; the limit is {max}", body.len());
            (Status::Failed, Failure { code: HANDLER_BROKE, text, detail: Bytes::new() }.encode())
        }
        Ok(body) => (Status::Done, body),
        Err(failure) => (Status::Failed, failure.encode()),
    };
    conn.with(|queues| {
        if queues.finish(id) {
            queues.reply(id, status, body);
        }
    });
}

/// Waits for the handler's response and sends it.
pub(crate) async fn request(conn: Arc<Conn>, id: u64, answer: BoxFuture<'static, Result<Bytes, Failure>>) {
    let broken = Broken { conn: &conn, id };
    let result = answer.await;
    drop(broken);
    finish(&conn, id, result);
}

/// Takes the handler's chunks one at a time, as fast as the caller's credit and the connection
/// permit.
pub(crate) async fn stream(conn: Arc<Conn>, id: u64, mut chunks: Chunks<Failure>) {
    let _broken = Broken { conn: &conn, id };
    // Bytes passed to the connection since the last confirmed write. Credit alone is not a
    // sufficient limit, because a caller could grant any amount of credit and then read nothing.
    let mut unwritten = 0;
    // The write confirmation for the most recent small chunk, if the stream has not yet waited for
    // it.
    let mut last_small: Option<oneshot::Receiver<()>> = None;
    loop {
        loop {
            let (sender, receiver) = oneshot::channel();
            {
                let mut queues = conn.queues();
                let Some(serving) = queues.serving(id) else { return };
                if 0 < serving.credit {
                    break;
                }
                serving.waits = Some(sender);
            }
            if receiver.await.is_err() {
                return;
            }
        }
        let item = match chunks.next().await {
            Some(Ok(item)) if item.len() <= conn.limits.body_bytes_max => item,
            Some(Ok(item)) => {
                let (len, max) = (item.len(), conn.limits.body_bytes_max);
                let text = format!("a stream chunk is {len} bytes; the limit is {max}");
                return finish(&conn, id, Err(Failure { code: HANDLER_BROKE, text, detail: Bytes::new() }));
            }
            Some(Err(failure)) => {
                if let Some(last) = last_small.take() {
                    // Send the failure whether or not the previous chunk was written.
                    let _ = last.await;
                }
                return finish(&conn, id, Err(failure));
            }
            None => return finish(&conn, id, Ok(Bytes::new())),
        };
        // Small items stay in order relative to each other, but large items use a separate queue. A
        // large item must therefore wait for earlier small items to be written, and the next item
        // must wait for the large item.
        if SMALL_BYTES_MAX < item.len()
            && let Some(last) = last_small.take()
            && last.await.is_err()
        {
            return;
        }
        let (done, written) = oneshot::channel();
        unwritten += item.len() + ITEM_COST as usize;
        let wait = SMALL_BYTES_MAX < item.len() || UNWRITTEN_BYTES_MAX < unwritten;
        let alive = conn.with(|queues| {
            let Some(serving) = queues.serving(id) else { return false };
            serving.credit -= item.len() as i64 + ITEM_COST;
            queues.send_item(id, item, done);
            true
        });
        if !alive {
            return;
        }
        if !wait {
            last_small = Some(written);
        } else if written.await.is_ok() {
            (unwritten, last_small) = (0, None);
        } else {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_read_as_written_and_any_bytes_are_a_failure() {
        let failure = Failure { code: 7, text: "näh".into(), detail: Bytes::from_static(b"more") };
        let bytes = failure.encode();
        assert_eq!(Failure::decode(bytes.clone()), failure);
        for end in 0..bytes.len() {
            // Neither call may panic.
            let _ = Failure::decode(bytes.slice(..end)).to_string();
        }
    }

    #[test]
    fn an_endless_text_is_cut() {
        let failure = Failure { code: 1, text: "ü".repeat(1 << 20), detail: Bytes::from(vec![0; 1 << 20]) };
        let read = Failure::decode(failure.encode());
        assert_eq!(read.text.len() + read.detail.len(), FAILURE_BYTES_MAX);
    }
}
