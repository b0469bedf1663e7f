//! Accepts connections, and reports unreachable addresses to the owner.

use crate::connections::Connections;
use crate::greet::{self, Refused};
use crate::hello::Route;
use crate::network::{Io, Listener};
use crate::refusal::{By, Reason};
use futures_util::FutureExt;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

/// Pause after a failure to accept a connection. The likely cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The connections whose handshake is not complete, oldest first. Dropping a sender closes its
/// connection.
#[derive(Default)]
struct Handshakes(Vec<(SocketAddr, oneshot::Sender<()>)>);

impl Handshakes {
    /// If more than `max` handshakes are pending, closes the oldest connection from the IP address
    /// with the most pending handshakes, so that one machine cannot lock out the others. Returns
    /// the evicted connection's address.
    fn evict(&mut self, max: usize) -> Option<SocketAddr> {
        self.0.retain(|(_, sender)| !sender.is_closed());
        if self.0.len() <= max {
            return None;
        }
        let mut counts = BTreeMap::new();
        self.0.iter().for_each(|(addr, _)| *counts.entry(addr.ip()).or_insert(0) += 1);
        let oldest = (0..self.0.len()).rev().max_by_key(|at| counts[&self.0[*at].0.ip()])?;
        Some(self.0.remove(oldest).0)
    }
}

/// Accepts connections until the transport stops. Dropping `_ended` signals that the address is
/// free. Arguments are dropped in reverse order, so the listener is closed before that signal.
pub(crate) async fn listen(
    board: Arc<Connections>,
    _ended: watch::Sender<()>,
    mut listener: Box<dyn Listener>,
) {
    let mut stopped = board.stopped.subscribe();
    let mut handshakes = Handshakes::default();
    loop {
        let accepted = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            accepted = listener.accept() => accepted,
        };
        let (io, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                let text = format!("cannot accept a connection: {error}");
                board.refusals.note(By::Us, Reason::Other, board.advertised(), &text);
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let ((sender, evicted), max) = (oneshot::channel(), board.options.limits.half_open_max);
        handshakes.0.push((from, sender));
        if let Some(from) = handshakes.evict(max) {
            let text = format!("too many connections ({max}) have not completed their handshake");
            board.refusals.note(By::Us, Reason::Full, from, &text);
        }
        let board = board.clone();
        tokio::spawn(async move { greet(board, io, from, evicted).await }.boxed());
    }
}

async fn greet(board: Arc<Connections>, io: Box<dyn Io>, from: SocketAddr, evicted: oneshot::Receiver<()>) {
    let mut stopped = board.stopped.subscribe();
    let patience = board.options.timeouts.handshake;
    let greeted = tokio::select! {
        biased;
        _ = stopped.wait_for(|stopped| *stopped) => return,
        _ = evicted => return,
        greeted = timeout(patience, greet::listen(&board, io)) => greeted,
    };
    let mut greeted = match greeted {
        Ok(Ok(Some(greeted))) => greeted,
        Ok(Ok(None)) => return,
        Ok(Err(Refused { by, reason, text })) => return board.refusals.note(by, reason, from, &text),
        Err(_) => {
            let text = format!("the remote peer did not complete the handshake within {patience:?}");
            return board.refusals.note(By::Us, Reason::Slow, from, &text);
        }
    };
    if let Route::TunnelTo(target) = greeted.route {
        return board.serve_tunnel(greeted, target).await;
    }
    let conn = greeted.conn(&board, greeted.accepted(), 0);
    if let Err((reason, text)) = board.register(&conn) {
        // The remote end considers the handshake complete, so send the rejection as a frame.
        greeted.refuse_late(reason, &text, patience).await;
        return board.refusals.note(By::Us, reason, from, &text);
    }
    board.run(&conn, greeted).await;
}

/// Reports unreachable addresses to the owner until the transport stops.
pub(crate) async fn announce(board: Arc<Connections>) {
    let mut stopped = board.stopped.subscribe();
    loop {
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            () = board.unreached_wake.notified() => {}
        }
        let Some(handler) = board.handler() else { return };
        for (addr, why) in board.take_unreached() {
            handler.unreachable(addr, why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_evicts_only_its_own_handshakes() {
        let (mut handshakes, mut open) = (Handshakes::default(), Vec::new());
        let evicted = [(1, 1), (2, 2), (2, 3), (2, 4), (3, 5)].map(|(host, port)| {
            let (sender, receiver) = oneshot::channel();
            handshakes.0.push((([10, 0, 0, host], port).into(), sender));
            open.push(receiver);
            handshakes.evict(3).map(|addr| addr.port())
        });
        assert_eq!(evicted, [None, None, None, Some(2), Some(3)]);
    }
}
