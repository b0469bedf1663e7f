//! Protocol detection, which serves TLS and plain HTTP on the same port. The first byte of a
//! connection identifies the protocol.

use crate::connection::ByteStream;
use crate::connection::limits::{Connection, Order};
use crate::connection::quota::Buffer;
use skein_transport::{HANDSHAKE_BYTE, Https};
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;
use tokio::net::TcpStream;

/// The memory charged for a TLS connection's keys and buffers.
const SESSION_BYTES: usize = 32 << 10;

/// Waits for the first byte and, if it starts a TLS handshake, completes the handshake. The
/// handshake has the same timeout as a request head.
pub(crate) async fn open(
    https: &Https,
    stream: TcpStream,
    conn: &Arc<Connection>,
) -> io::Result<Box<dyn ByteStream>> {
    let opening = async {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 || first[0] != HANDSHAKE_BYTE {
            return Ok(Box::new(stream) as Box<dyn ByteStream>);
        }
        conn.bytes_arrived();
        conn.hold(Buffer::Tls, SESSION_BYTES)?;
        let (stream, client) = https.accept(stream).await?;
        conn.encrypted(client);
        conn.note_handshake();
        Ok(Box::new(stream) as Box<dyn ByteStream>)
    };
    let stopped = poll_fn(|cx| match conn.poll_order(cx) {
        Order::Run => Poll::Pending,
        Order::Drain | Order::Cut => Poll::Ready(()),
    });
    tokio::select! {
        opened = opening => opened,
        () = stopped => Err(io::Error::other("the client did not send a request in time")),
    }
}
