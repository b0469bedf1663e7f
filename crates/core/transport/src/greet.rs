//! The connection handshake. Both ends identify themselves and verify each other before exchanging
//! anything else. If they use a shared secret instead of certificates, the handshake includes
//! [challenge-response authentication](crate::challenges).
//!
//! The connector sends its hello first. The listener responds with its own hello or with a
//! rejection. The connector confirms with its first bytes.
//!
//! Peers with a secret first exchange challenges and start TLS, and then put a proof before each
//! hello. The connector sends its proof first, so the listener reveals nothing to an
//! unauthenticated client.

use crate::api::{Mark, PeerInfo, Revocation};
use crate::challenges::{Challenges, draw_challenge};
use crate::conn::{Conn, Origin};
use crate::connections::Connections;
use crate::hello::{BODY_BYTES_MAX, Greeting, GreetingError, HEAD_BYTES, Head, Hello, MAGIC, Route};
use crate::https::HANDSHAKE_BYTE;
use crate::network::Io;
use crate::refusal::{By, Reason};
use crate::revocations::RevocationCheck;
use crate::secret::{Purpose, Secret};
use crate::tls::{Tls, any_host, key_in};
use crate::wire::Frame;
use bytes::{Bytes, BytesMut};
use rustls::pki_types::CertificateDer;
use rustls::{AlertDescription, CertificateError};
use skein_model::{CellVersion, HostId};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

/// The maximum number of entries in a received revocation list.
const REVOCATIONS_MAX: usize = 1 << 16;

/// A connection whose ends have identified each other.
pub(crate) struct Greeted {
    pub(crate) io: Box<dyn Io>,
    /// Bytes to write before any frame.
    pub(crate) first: Bytes,
    /// The path that the connector stated.
    pub(crate) route: Route,
    peer: PeerInfo,
    /// The remote process's incarnation, and the connection's sequence number.
    incarnation: u64,
    number: u64,
    /// The other end's certificates. Empty unless the peers have certificates.
    chain: Vec<CertificateDer<'static>>,
}

/// A failed handshake.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) by: By,
    pub(crate) reason: Reason,
    pub(crate) text: String,
}

impl Refused {
    fn us(reason: Reason, text: impl Into<String>) -> Refused {
        Refused { by: By::Us, reason, text: text.into() }
    }
}

impl From<GreetingError> for Refused {
    fn from(error: GreetingError) -> Refused {
        Refused::us(Reason::Malformed, error.to_string())
    }
}

impl From<io::Error> for Refused {
    fn from(error: io::Error) -> Refused {
        use rustls::Error;
        let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) else {
            return Refused::us(
                Reason::Other,
                format!("the connection was lost during the handshake: {error}"),
            );
        };
        match tls {
            Error::InvalidCertificate(
                CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. },
            ) => Refused::us(
                Reason::Certificate,
                format!(
                    "the remote peer's certificate has expired or is not yet valid, or a clock is wrong: \
                     {tls}"
                ),
            ),
            Error::InvalidCertificate(_) | Error::NoCertificatesPresented => Refused::us(
                Reason::Certificate,
                format!("the remote peer's certificate cannot be trusted: {tls}"),
            ),
            Error::AlertReceived(
                AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::UnknownCA
                | AlertDescription::CertificateRequired
                | AlertDescription::DecryptError
                | AlertDescription::AccessDenied,
            ) => Refused {
                by: By::Them,
                reason: Reason::Certificate,
                text: format!("the remote peer does not trust this peer's certificate: {tls}"),
            },
            Error::InvalidMessage(_) => Refused::us(
                Reason::Tls,
                format!("the remote peer does not use TLS, which this peer requires: {tls}"),
            ),
            _ => Refused::us(Reason::Tls, format!("TLS failed: {tls}")),
        }
    }
}

impl Greeted {
    /// Creates the [`Conn`]. `failures` is the number of consecutive failed attempts before this
    /// one.
    pub(crate) fn conn(&self, board: &Connections, origin: Origin, failures: u32) -> Arc<Conn> {
        Arc::new(Conn::new(
            board.next_id(),
            self.peer.clone(),
            self.incarnation,
            origin,
            failures,
            board.options.limits.clone(),
            board.options.timeouts.clone(),
            self.chain.clone(),
        ))
    }

    /// Rejects a connection that the other end already considers open. Delivery of the rejection is
    /// not guaranteed.
    pub(crate) async fn refuse_late(&mut self, reason: Reason, text: &str, patience: Duration) {
        let mut bytes = BytesMut::new();
        Frame::Refusal { reason, text }.encode(&mut bytes, self.chain.is_empty());
        write_and_close(&mut self.io, &bytes, patience).await;
    }

    /// The origin of the connection, from the listener's point of view.
    pub(crate) fn accepted(&self) -> Origin {
        Origin { opener: self.peer.identity.host, number: self.number, dialled: None }
    }
}

/// Runs the connector's side of the handshake, except for sending the final confirmation, which is
/// returned in `first`.
pub(crate) async fn connect(
    board: &Connections,
    io: Box<dyn Io>,
    number: u64,
    expected: Option<HostId>,
    route: Route,
) -> Result<Greeted, Refused> {
    let (mut io, chain) = connect_tls(board, io).await?;
    let mut challenges = None;
    if let Some(secret) = secret(board) {
        let tls = board.anonymous_tls.as_ref();
        let connector = draw_challenge(tls)?;
        say(&mut io, &Greeting::Challenge(connector)).await?;
        let nonces = match hear(&mut io, None).await? {
            Greeting::Challenge(listener) => [connector, listener],
            other => return Err(unexpected(other)),
        };
        let (secured, exchanged) = Challenges::secure(io, Purpose::Connector, nonces, secret, tls).await?;
        (io, challenges) = (secured, Some(exchanged));
    }
    let ours = Hello { route, ..hello(board, number, expected, None) };
    say_hello(&mut io, challenges.as_ref(), Purpose::Connector, ours).await?;
    let theirs = hear_hello(board, &mut io, challenges.as_ref(), Purpose::Listener).await?;
    let checked = admit(board, &theirs, expected, chain.first()).await;
    let checked = checked.and_then(|peer| check_mark(board, &peer, theirs.known).map(|()| peer));
    let peer = match checked {
        Ok(peer) => PeerInfo { via: route.via(), ..peer },
        Err(refused) => {
            refuse(&mut io, refused.reason, &refused.text, board.options.timeouts.handshake).await;
            return Err(refused);
        }
    };
    let first = Greeting::Ready { known: known_mark(board, &peer) }.encode().into();
    Ok(Greeted { io, first, route, peer, incarnation: theirs.incarnation, number, chain })
}

/// Starts TLS if it is configured, and returns the listener's certificates.
async fn connect_tls(
    board: &Connections,
    io: Box<dyn Io>,
) -> io::Result<(Box<dyn Io>, Vec<CertificateDer<'static>>)> {
    let Some(tls) = &board.options.tls else { return Ok((io, Vec::new())) };
    let stream = tls.connector().connect(any_host(), io).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok((Box::new(stream), chain))
}

/// Fetches the listener's revocation list, without admitting the listener as a peer. Fails if the
/// handler would reject the listener, so a host that is known to be revoked cannot report other
/// hosts as revoked.
pub(crate) async fn list_revocations(
    board: &Connections,
    io: Box<dyn Io>,
) -> Result<(PeerInfo, Vec<Revocation>), Refused> {
    let (mut io, chain) = connect_tls(board, io).await?;
    say(&mut io, &Greeting::ListRevocations).await?;
    let mut list = Vec::new();
    loop {
        match hear(&mut io, None).await? {
            Greeting::Revoked(entry) if list.len() < REVOCATIONS_MAX => list.push(entry),
            Greeting::Hello(theirs) => {
                return Ok((check(board, &theirs, None, chain.first())?, list));
            }
            other => return Err(unexpected(other)),
        }
    }
}

/// The listener's side of the whole handshake. Returns `None` if the connector only requested the
/// revocation list.
pub(crate) async fn listen(board: &Connections, io: Box<dyn Io>) -> Result<Option<Greeted>, Refused> {
    let patience = board.options.timeouts.handshake;
    let mut io = io;
    let mut byte = [0];
    io.read_exact(&mut byte).await?;
    let mut heard = Some(byte[0]);
    let mut chain = Vec::new();
    match (&board.options.tls, byte[0]) {
        (Some(tls), HANDSHAKE_BYTE) => {
            let stream = tls.acceptor().accept(Prefixed { first: heard.take(), io }).await?;
            chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            io = Box::new(stream);
        }
        (Some(_), byte) if byte == MAGIC[0] => {
            let text = "the remote peer does not use TLS, which this peer requires: create its certificates \
                 with `skein cert`";
            hear(&mut io, heard).await?;
            refuse(&mut io, Reason::Tls, text, patience).await;
            return Err(Refused::us(Reason::Tls, text));
        }
        (None, HANDSHAKE_BYTE) => {
            let text = "the remote peer uses TLS, but this peer does not: configure certificates on all \
                 peers, or on none";
            refuse(&mut io, Reason::Tls, text, patience).await;
            return Err(Refused::us(Reason::Tls, text));
        }
        _ => {}
    }
    let (challenges, theirs) = match (hear(&mut io, heard).await?, secret(board)) {
        (Greeting::Hello(theirs), None) => (None, theirs),
        (Greeting::ListRevocations, _) if !chain.is_empty() => {
            let Some(handler) = board.handler() else { return Ok(None) };
            let entries = handler.revocations().into_iter().map(Greeting::Revoked);
            let greetings = entries.chain([Greeting::Hello(hello(board, 0, None, None))]);
            let bytes: Vec<u8> = greetings.flat_map(|greeting| greeting.encode()).collect();
            write_and_close(&mut io, &bytes, patience).await;
            return Ok(None);
        }
        (Greeting::Challenge(connector), Some(secret)) => {
            let tls = board.anonymous_tls.as_ref();
            let listener = draw_challenge(tls)?;
            say(&mut io, &Greeting::Challenge(listener)).await?;
            let (secured, challenges) =
                Challenges::secure(io, Purpose::Listener, [connector, listener], secret, tls).await?;
            io = secured;
            let theirs = hear_hello(board, &mut io, Some(&challenges), Purpose::Connector).await?;
            (Some(challenges), theirs)
        }
        (Greeting::Hello(_), Some(_)) => {
            let why = "the connecting peer has no secret, but the accepting peer requires one";
            return Err(refuse_for_secret(board, &mut io, why).await);
        }
        (Greeting::Challenge(_), None) => {
            let why = "the connecting peer has a secret, but the accepting peer has none";
            return Err(refuse_for_secret(board, &mut io, why).await);
        }
        (other, _) => return Err(unexpected(other)),
    };
    let us = board.options.identity.host;
    let checked = match theirs.expected {
        Some(expected) if expected != us && theirs.identity.cell == board.options.identity.cell => {
            let them = theirs.identity.host;
            let text = format!(
                "host {them} expected host {expected} at the address of host {us}: correct the ID or the \
                 address in its --hail"
            );
            Err(Refused::us(Reason::Host, text))
        }
        _ => admit(board, &theirs, None, chain.first()).await,
    };
    let checked = checked.and_then(|peer| match board.room_for(peer.identity.host, theirs.incarnation) {
        Ok(()) => Ok(peer),
        Err((reason, text)) => Err(Refused::us(reason, text)),
    });
    let peer = match checked {
        Ok(peer) => peer,
        Err(refused) => {
            refuse(&mut io, refused.reason, &refused.text, patience).await;
            return Err(refused);
        }
    };
    let known = known_mark(board, &peer);
    say_hello(&mut io, challenges.as_ref(), Purpose::Listener, hello(board, 0, None, known)).await?;
    match hear(&mut io, None).await? {
        Greeting::Ready { known } => {
            if let Err(refused) = check_mark(board, &peer, known) {
                // The remote end considers the handshake complete, so send the rejection as a
                // frame.
                let mut bytes = BytesMut::new();
                let (reason, text) = (refused.reason, &refused.text);
                Frame::Refusal { reason, text }.encode(&mut bytes, board.options.tls.is_none());
                write_and_close(&mut io, &bytes, patience).await;
                return Err(refused);
            }
        }
        other => return Err(unexpected(other)),
    }
    Ok(Some(Greeted {
        io,
        first: Bytes::new(),
        route: theirs.route,
        peer,
        incarnation: theirs.incarnation,
        number: theirs.number,
        chain,
    }))
}

/// Converts an unexpected greeting into a handshake failure.
fn unexpected(greeting: Greeting) -> Refused {
    match greeting {
        Greeting::Refusal { reason, text } => Refused { by: By::Them, reason, text },
        _ => GreetingError::Malformed("it was sent out of order").into(),
    }
}

/// The secret that both ends must prove they know. Certificates take precedence.
fn secret(board: &Connections) -> Option<&Secret> {
    board.options.secret.as_ref().filter(|_| board.options.tls.is_none())
}

async fn say_hello(
    io: &mut Box<dyn Io>,
    challenges: Option<&Challenges<'_>>,
    us: Purpose,
    hello: Hello,
) -> io::Result<()> {
    if let Some(challenges) = challenges {
        say(io, &Greeting::Proof(challenges.prove(us, &hello))).await?;
    }
    // Fill at least one packet, as IS-IS does with its hellos. A link that drops full-sized packets
    // (an MTU black hole) then fails the handshake and is bypassed, instead of stalling later.
    io.write_all(&Greeting::Hello(hello).encode_padded(BODY_BYTES_MAX)).await?;
    io.flush().await
}

/// Reads the remote end's hello. If challenges were exchanged, the hello must have a valid proof.
async fn hear_hello(
    board: &Connections,
    io: &mut Box<dyn Io>,
    challenges: Option<&Challenges<'_>>,
    them: Purpose,
) -> Result<Hello, Refused> {
    let proof = match challenges {
        None => None,
        Some(challenges) => match hear(io, None).await? {
            Greeting::Proof(proof) => Some((challenges, proof)),
            other => return Err(unexpected(other)),
        },
    };
    let mut hello = match hear(io, None).await? {
        Greeting::Hello(hello) => hello,
        other => return Err(unexpected(other)),
    };
    if proof.is_some_and(|(it, proof)| !it.confirms(them, &hello, &proof)) {
        return Err(refuse_for_secret(board, io, "the peers have different secrets").await);
    }
    if challenges.is_some_and(|it| !it.is_encrypted()) {
        // Only release 0.9 talks in clear text, whatever its unprotected hello says. The owner
        // rejects that release once the cell has been upgraded.
        hello.version_max = CellVersion::FIRST.0;
    }
    Ok(hello)
}

async fn refuse_for_secret(board: &Connections, io: &mut Box<dyn Io>, why: &str) -> Refused {
    let text = format!("{why}: give all peers in the cell the same --secret-file");
    refuse(io, Reason::Secret, &text, board.options.timeouts.handshake).await;
    Refused::us(Reason::Secret, text)
}

/// Rejects the connection and closes it. Delivery of the rejection is not guaranteed.
pub(crate) async fn refuse(io: &mut Box<dyn Io>, reason: Reason, text: &str, patience: Duration) {
    let bytes = Greeting::Refusal { reason, text: text.to_owned() }.encode();
    write_and_close(io, &bytes, patience).await;
}

async fn write_and_close(io: &mut Box<dyn Io>, bytes: &[u8], patience: Duration) {
    let said = async {
        io.write_all(bytes).await?;
        io.flush().await?;
        io.shutdown().await
    };
    // The connection is rejected even if the write fails.
    let _ = timeout(patience, said).await;
}

async fn say(io: &mut Box<dyn Io>, greeting: &Greeting) -> io::Result<()> {
    io.write_all(&greeting.encode()).await?;
    io.flush().await
}

/// Reads one greeting. `first` is its first byte, if that was already read.
async fn hear(io: &mut Box<dyn Io>, first: Option<u8>) -> Result<Greeting, Refused> {
    let mut head = [0; HEAD_BYTES];
    let mut filled = 0;
    if let Some(first) = first {
        head[0] = first;
        filled = 1;
    }
    // Compare the magic number byte by byte, to reject other protocols immediately instead of
    // waiting for a complete header.
    while filled < HEAD_BYTES {
        let known = filled.min(MAGIC.len());
        if head[..known] != MAGIC[..known] {
            return Err(GreetingError::Magic.into());
        }
        let read = io.read(&mut head[filled..]).await?;
        if read == 0 {
            return Err(Refused::us(
                Reason::Other,
                "the remote peer closed the connection during the handshake",
            ));
        }
        filled += read;
    }
    let head = Head::decode(&head)?;
    let mut body = vec![0; head.body_bytes];
    io.read_exact(&mut body).await?;
    Ok(Greeting::decode(head, &body)?)
}

fn known_mark(board: &Connections, peer: &PeerInfo) -> Option<Mark> {
    board.handler().and_then(|handler| handler.known_mark(peer.identity.host))
}

/// Checks that this peer's disk contains the mark that the remote end has recorded for it. A
/// missing mark indicates a stale copy of the disk.
fn check_mark(board: &Connections, peer: &PeerInfo, known: Option<Mark>) -> Result<(), Refused> {
    let (Some(known), Some(handler)) = (known, board.handler()) else { return Ok(()) };
    handler.check_mark(peer, known).map_err(|text| Refused::us(Reason::Admission, text))
}

fn hello(board: &Connections, number: u64, expected: Option<HostId>, known: Option<Mark>) -> Hello {
    Hello {
        version_min: *board.options.versions.start(),
        version_max: *board.options.versions.end(),
        identity: board.options.identity,
        incarnation: board.options.seed,
        expected,
        number,
        catalog: board.handler().map_or(0, |handler| handler.catalog()),
        advertised: board.advertised(),
        build: board.options.build.to_string(),
        mark: board.handler().and_then(|handler| handler.mark()),
        known,
        route: Route::Direct,
    }
}

/// Decides whether to admit a peer, according to the handler and the other peers' revocation lists.
async fn admit(
    board: &Connections,
    theirs: &Hello,
    expected: Option<HostId>,
    certificate: Option<&CertificateDer<'static>>,
) -> Result<PeerInfo, Refused> {
    let peer = check(board, theirs, expected, certificate)?;
    let informed = board.require_revocations(&peer, theirs.incarnation).await;
    let Some(source) = RevocationCheck::new(board, &peer).revoked_by().await else {
        return informed.map(|()| peer).map_err(|text| Refused::us(Reason::Revocations, text));
    };
    let text = format!(
        "host {source} reports that host {} or its certificate was revoked; check `skein audit`, and if \
         the report is false, block the reporting host and restart the peer that received the report",
        peer.identity.host
    );
    Err(Refused::us(Reason::Admission, text))
}

/// Validates a peer's hello, and checks that the handler accepts the peer.
fn check(
    board: &Connections,
    theirs: &Hello,
    expected: Option<HostId>,
    certificate: Option<&CertificateDer<'static>>,
) -> Result<PeerInfo, Refused> {
    let ours = board.options.identity;
    let Hello { identity, .. } = *theirs;
    if identity.cell != ours.cell {
        let text = format!(
            "different cells: host {} belongs to cell {}, but host {} belongs to cell {}: correct the \
             address in --hail, or start the misconfigured host with a new directory and the correct \
             --cell",
            identity.host, identity.cell, ours.host, ours.cell
        );
        return Err(Refused::us(Reason::Cell, text));
    }
    let (min, max) = (*board.options.versions.start(), *board.options.versions.end());
    let version = max.min(theirs.version_max);
    if version < min.max(theirs.version_min) {
        return Err(Refused::us(
            Reason::Version,
            format!(
                "no common protocol version: the remote build {:?} supports {} to {}, but this build \
                 supports {min} to {max}",
                theirs.build, theirs.version_min, theirs.version_max
            ),
        ));
    }
    if identity.host == ours.host {
        return Err(if theirs.incarnation == board.options.seed {
            Refused::us(Reason::Oneself, "this peer connected to itself")
        } else {
            let host = ours.host;
            Refused::us(
                Reason::Duplicate,
                format!(
                    "another process uses this peer's host ID, {host}: run `skein init` to give one of the \
                     two processes a directory with a new ID"
                ),
            )
        });
    }
    if let Some(expected) = expected
        && expected != identity.host
    {
        let text = format!(
            "expected host {expected}, but found host {}: correct the ID or the address in --hail",
            identity.host
        );
        return Err(Refused::us(Reason::Host, text));
    }
    if board.options.tls.is_some()
        && !certificate.is_some_and(|certificate| Tls::names(certificate, identity.host))
    {
        let text = format!(
            "the remote peer claims to be host {}, but its certificate does not have the DNS name {}",
            identity.host,
            crate::host_name(identity.host)
        );
        return Err(Refused::us(Reason::CertificateHost, text));
    }
    let Hello { advertised: addr, catalog, mark, .. } = *theirs;
    let (build, key) = (theirs.build.as_str().into(), certificate.and_then(key_in));
    let peer = PeerInfo { identity, addr, version, catalog, build, mark, key, via: theirs.route.via() };
    let Some(handler) = board.handler() else {
        return Err(Refused::us(Reason::Closing, "this peer is shutting down"));
    };
    match handler.admit(&peer) {
        Ok(()) => Ok(peer),
        Err(text) => Err(Refused::us(Reason::Admission, text)),
    }
}

/// A stream wrapper that replays one previously consumed byte before the rest of the stream.
struct Prefixed {
    first: Option<u8>,
    io: Box<dyn Io>,
}

impl AsyncRead for Prefixed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if 0 < buf.remaining()
            && let Some(byte) = self.first.take()
        {
            buf.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Prefixed {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
