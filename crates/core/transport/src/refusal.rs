//! Reasons, metrics and log messages for rejected connections. Rejected peers retry, so each kind
//! of rejection is logged at most once a minute.

use skein_model::locked;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $code:literal, $label:literal;)*) => {
        /// The reason for rejecting a connection. The numeric codes are part of the wire format,
        /// and the labels appear in the `skein_peer_refused_total` metric.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &'static [Reason] = &[$(Reason::$name),*];

            /// The numeric code used in the wire format.
            pub fn code(self) -> u8 {
                match self { $(Reason::$name => $code,)* }
            }

            /// The metric label.
            pub fn label(self) -> &'static str {
                match self { $(Reason::$name => $label,)* }
            }

            /// Decodes a reason code. Unknown codes from later releases map to [`Reason::Other`].
            pub fn from_code(code: u8) -> Reason {
                match code { $($code => Reason::$name,)* _ => Reason::Other }
            }
        }
    };
}

reasons! {
    /// A reason that this release does not know.
    Other = 0, "other";
    /// The peer belongs to another cell.
    Cell = 1, "cell";
    /// The peer is not the expected host.
    Host = 2, "host";
    /// The peers have no wire version in common.
    Version = 3, "version";
    /// The owner does not admit the peer: see [`Handler::admit`](crate::Handler::admit).
    Admission = 4, "admission";
    /// Another live process has the same host ID.
    Duplicate = 5, "duplicate";
    /// The peer connected to itself.
    Oneself = 6, "self";
    /// The other end is not a Skein peer, or sent an invalid message.
    Malformed = 7, "malformed";
    /// The peer did not identify itself before the handshake timeout.
    Slow = 8, "slow";
    /// Only one of the two ends uses TLS.
    Tls = 9, "tls";
    /// The certificate is missing, expired, or not signed by the cell's CA.
    Certificate = 10, "certificate";
    /// The certificate names another host.
    CertificateHost = 11, "certificate_host";
    /// There are too many connections.
    Full = 12, "full";
    /// The peer is shutting down.
    Closing = 13, "closing";
    /// The ends have different secrets, or only one has a secret.
    Secret = 14, "secret";
    /// Too few peers have provided their revocation lists to decide whether to trust the peer.
    Revocations = 15, "revocations";
}

/// Which end rejected the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum By {
    Us,
    Them,
}

const LOG_AT_MOST_EVERY: Duration = Duration::from_secs(60);

/// Records that other peers have reported being connected to another process with this host's ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DuplicateHost {
    /// The time of the first report.
    pub since: Instant,
    /// The time of the latest report.
    pub last: Instant,
    /// The text of the latest report.
    pub why: String,
}

/// Counts rejections and logs them, subject to a rate limit.
#[derive(Default)]
pub(crate) struct Refusals {
    /// For each end and reason: when it was last logged, and how many rejections were not logged
    /// since then.
    logged: Mutex<BTreeMap<(By, Reason), (Instant, u64)>>,
    /// The reasons that other peers gave for rejecting this peer, since the last successful
    /// connection.
    outside: Mutex<Outside>,
}

#[derive(Default)]
struct Outside {
    /// The message from the most recent peer to deny this peer admission.
    unwanted: Option<String>,
    duplicate_host: Option<DuplicateHost>,
}

impl Refusals {
    /// Records a rejection. `addr` is the other end, and `text` the complete explanation.
    pub(crate) fn note(&self, by: By, reason: Reason, addr: SocketAddr, text: &str) {
        match by {
            By::Us => metrics::counter!("skein_peer_refused_total", "reason" => reason.label()).increment(1),
            By::Them => {
                metrics::counter!("skein_peer_refused_by_total", "reason" => reason.label()).increment(1)
            }
        }
        match (by, reason) {
            (By::Them, Reason::Admission) => self.outside().unwanted = Some(text.to_owned()),
            (By::Them, Reason::Duplicate) => {
                let last = Instant::now();
                let duplicate_host = &mut self.outside().duplicate_host;
                let since = duplicate_host.as_ref().map_or(last, |duplicate_host| duplicate_host.since);
                *duplicate_host = Some(DuplicateHost { since, last, why: text.to_owned() });
            }
            _ => {}
        }
        // Connecting to self is expected, because a seed hostname (`--hail`) often resolves to this
        // peer's own address, among others.
        if reason == Reason::Oneself {
            return;
        }
        let Some(unlogged) = self.due(by, reason, Instant::now()) else { return };
        let kind = reason.label();
        match by {
            By::Us => tracing::warn!(%addr, kind, unlogged, "connection refused: {text}"),
            By::Them => tracing::warn!(%addr, kind, unlogged, "the other end refused the connection: {text}"),
        }
    }

    /// Records that another peer has admitted this peer.
    pub(crate) fn admitted(&self) {
        *self.outside() = Outside::default();
    }

    pub(crate) fn duplicate_host(&self) -> Option<DuplicateHost> {
        self.outside().duplicate_host.clone()
    }

    pub(crate) fn unwanted(&self) -> Option<String> {
        self.outside().unwanted.clone()
    }

    fn outside(&self) -> MutexGuard<'_, Outside> {
        locked(&self.outside)
    }

    /// Returns `None` if it is too early to log this kind again; otherwise the number of unlogged
    /// rejections since the last message.
    fn due(&self, by: By, reason: Reason, now: Instant) -> Option<u64> {
        let mut logged = locked(&self.logged);
        match logged.get_mut(&(by, reason)) {
            Some((last, unlogged)) if now.duration_since(*last) < LOG_AT_MOST_EVERY => {
                *unlogged += 1;
                None
            }
            Some((last, unlogged)) => {
                *last = now;
                Some(std::mem::take(unlogged))
            }
            None => {
                logged.insert((by, reason), (now, 0));
                Some(0)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_told_apart_by_number_and_label() {
        let mut labels: Vec<_> = Reason::ALL.iter().map(|reason| reason.label()).collect();
        labels.sort_unstable();
        labels.dedup();
        assert_eq!(labels.len(), Reason::ALL.len());
        for reason in Reason::ALL {
            assert_eq!(Reason::from_code(reason.code()), *reason);
        }
        assert_eq!(Reason::from_code(255), Reason::Other);
    }

    #[tokio::test(start_paused = true)]
    async fn a_duplicate_host_is_reported_since_the_first_refusal_and_until_a_peer_accepts_us() {
        let refusals = Refusals::default();
        let addr = SocketAddr::from(([127, 0, 0, 1], 1));
        refusals.note(By::Us, Reason::Duplicate, addr, "of theirs");
        assert_eq!(refusals.duplicate_host(), None);
        let since = Instant::now();
        refusals.note(By::Them, Reason::Duplicate, addr, "first");
        tokio::time::advance(Duration::from_secs(5)).await;
        refusals.note(By::Them, Reason::Duplicate, addr, "second");
        assert_eq!(
            refusals.duplicate_host(),
            Some(DuplicateHost { since, last: Instant::now(), why: "second".into() })
        );
        refusals.admitted();
        assert_eq!(refusals.duplicate_host(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_refusal_is_logged_once_a_minute_and_the_others_are_counted() {
        let refusals = Refusals::default();
        let due = |by, reason| refusals.due(by, reason, Instant::now());
        assert_eq!(due(By::Us, Reason::Cell), Some(0));
        assert_eq!(due(By::Us, Reason::Cell), None);
        assert_eq!(due(By::Us, Reason::Host), Some(0));
        assert_eq!(due(By::Them, Reason::Cell), Some(0));
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(due(By::Us, Reason::Cell), None);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!(due(By::Us, Reason::Cell), Some(2));
    }
}
