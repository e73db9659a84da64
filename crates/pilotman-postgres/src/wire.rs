//! The transport beneath the driver: sockets, TLS, cancel requests, and capturing the session's cancel key at login.
//!
//! The cancel request and its key are among the [message formats] of protocol 3.0. The driver, `tokio-postgres` 0.7.19,
//! keeps the key private.
//!
//! [message formats]: https://www.postgresql.org/docs/15/protocol-message-formats.html

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pilotman_connect::{Host, connect_tcp, keep_alive, tls_cause, tls_error};
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::unstable::{SessionOptionsExt, SilenceTimes};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_postgres::tls::{ChannelBinding, TlsStream};

use crate::authentication::{self, ClearTextGuard};
use crate::options::{Postgres, Scope, TlsMode};

/// The length and code of a TLS request.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// The length and code of a cancel request. The process id and the secret key follow.
const CANCEL_REQUEST: [u8; 8] = [0, 0, 0, 16, 4, 210, 22, 46];

/// The start of the error that the server sends, instead of any reply, if it can't start a process.
const FORK_FAILURE: &[u8] = b"could not fork new process";

/// A TCP, TLS or Unix stream.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A stream to a host.
pub(crate) struct Connected {
    pub(crate) stream: Box<dyn Stream>,
    /// The server's address, or `None` for a Unix socket.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) encrypted: bool,
    /// Why TLS failed, if this stream is the unencrypted fallback.
    pub(crate) tls_error: Option<Error>,
    /// The channel binding, if the options require one.
    end_point: Option<Vec<u8>>,
}

impl Connected {
    fn new(stream: impl Stream + 'static, address: Option<SocketAddr>, encrypted: bool) -> Self {
        Self { stream: Box::new(stream), address, encrypted, tls_error: None, end_point: None }
    }
}

/// Connects to a host with the configured TLS mode. `address` selects one of the host's addresses.
///
/// If TLS is only preferred and fails, connects without it, as libpq does.
pub(crate) async fn connect(postgres: &Postgres, host: &Host, address: Option<SocketAddr>) -> Result<Connected> {
    match open_stream(postgres, postgres.tls, host, address).await {
        Err(ConnectError::Tls(error)) if postgres.tls == TlsMode::Prefer => {
            logs::debug!(%error, "TLS failed; connecting without it");
            let connected = connect_with(postgres, TlsMode::Disable, host, address).await?;
            Ok(Connected { tls_error: Some(error), ..connected })
        }
        connected => connected.map_err(ConnectError::into_error),
    }
}

/// Why a connection attempt failed.
enum ConnectError {
    /// TLS failed, so a connection without it may work.
    Tls(Error),
    Other(Error),
}

impl From<Error> for ConnectError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl ConnectError {
    // Not `From`: even an impl for a private type stops users' programs from inferring `Error` behind a `?`.
    fn into_error(self) -> Error {
        match self {
            Self::Tls(error) | Self::Other(error) => error,
        }
    }
}

/// Connects to a host with this TLS mode.
pub(crate) async fn connect_with(
    postgres: &Postgres,
    tls: TlsMode,
    host: &Host,
    address: Option<SocketAddr>,
) -> Result<Connected> {
    open_stream(postgres, tls, host, address).await.map_err(ConnectError::into_error)
}

async fn open_stream(
    postgres: &Postgres,
    tls: TlsMode,
    host: &Host,
    address: Option<SocketAddr>,
) -> Result<Connected, ConnectError> {
    let failed = |error: io::Error| {
        let refused = error.kind() == io::ErrorKind::ConnectionRefused;
        let advice = if refused { "check that the server is running" } else { "check that the host is reachable" };
        Error::unsent(format!("can't connect to {host}")).with_source(error).with_advice(advice)
    };
    let (name, mut stream) = match host {
        Host::Tcp(name, port) => {
            if tls != TlsMode::Disable {
                pilotman_connect::require_crypto_provider("sslmode=disable")?;
            }
            let connected = match address {
                Some(address) => TcpStream::connect(address).await,
                None => connect_tcp(name, *port).await,
            };
            let stream = connected.map_err(failed)?;
            pilotman_connect::optional_setting(stream.set_nodelay(true));
            keep_alive(&stream, SilenceTimes::KEEPALIVE, dead_peer_timeout(postgres)).map_err(failed)?;
            (name, stream)
        }
        #[cfg(unix)]
        Host::Unix(..) => {
            let stream = tokio::net::UnixStream::connect(host.to_string()).await.map_err(|error| {
                let advice = match error.kind() {
                    io::ErrorKind::PermissionDenied => "give this user access to the socket and its directories",
                    io::ErrorKind::InvalidInput => "use a shorter path",
                    _ => return failed(error),
                };
                Error::misconfigured(format!("can't connect to {host}")).with_source(error).with_advice(advice)
            })?;
            return Ok(Connected::new(stream, None, false));
        }
        #[cfg(not(unix))]
        Host::Unix(..) => return Err(Error::misconfigured("this system has no Unix sockets").into()),
    };
    let address = stream.peer_addr().ok();
    if tls == TlsMode::Disable {
        return Ok(Connected::new(stream, address, false));
    }
    stream.write_all(&SSL_REQUEST).await.map_err(failed)?;
    match stream.read_u8().await.map_err(failed)? {
        b'S' => {}
        b'N' if tls == TlsMode::Prefer => {
            return Ok(Connected::new(stream, address, false));
        }
        b'N' => {
            let origin = postgres.tls_origin.name();
            let way_out = if postgres.requires_channel_binding {
                "remove channel_binding and set sslmode=prefer"
            } else {
                "set sslmode=prefer"
            };
            let error = Error::misconfigured(format!("{host} has no TLS, but {origin} requires it"))
                .with_advice(format!("enable it on the server (ssl = on), or {way_out}"));
            return Err(error.with_effect(Effect::None).into());
        }
        // Don't show the text of the server's error: before TLS, its sender is not authenticated.
        b'E' => {
            if continues_with(&mut stream, FORK_FAILURE).await {
                let error = Error::unavailable(format!("{host} can't start a process for the session"))
                    .with_advice("check the server's memory and its limit on processes");
                return Err(error.with_effect(Effect::None).into());
            }
            let error = Error::misconfigured(format!("{host} answers the request for TLS with an error"))
                .with_advice("check the server's log, or connect without TLS (sslmode=disable)");
            return Err(ConnectError::Tls(error));
        }
        _ => return Err(unexpected_reply(host).into()),
    }
    let config = postgres.certificates.config(postgres.certificate_check(), rustls::ALL_VERSIONS)?;
    let named = ServerName::try_from(postgres.server_name.clone().unwrap_or_else(|| name.clone())).ok();
    // Only `verify-full` checks the name, so the other modes can do with the address.
    let server = named.or(address.filter(|_| tls != TlsMode::VerifyFull).map(|address| address.ip().into()));
    let server = server.ok_or_else(|| {
        Error::misconfigured(format!("the name of {host} is not valid for a certificate"))
            .with_advice("set server-name to the name in the server's certificate")
    })?;
    let connected = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(server, stream).await;
    let refused = |error: io::Error| match tls_cause(&error) {
        Some(cause) => ConnectError::Tls(tls_error(host, cause)),
        None => ConnectError::Other(failed(error)),
    };
    let stream = connected.map_err(refused)?;
    let end_point = postgres.requires_channel_binding.then(|| authentication::end_point(host, stream.get_ref().1));
    Ok(Connected { end_point: end_point.transpose()?, ..Connected::new(stream, address, true) })
}

/// Returns the TCP timeout for a vanished host.
fn dead_peer_timeout(postgres: &Postgres) -> Duration {
    let may_be_pooled = postgres.scope != Scope::Session || postgres.trusts_pooler;
    postgres.sessions.silence_times().client_timeout(may_be_pooled)
}

/// Returns whether the next bytes are `text`. Stops at the first difference, because after a shorter reply, a further
/// read could wait forever.
async fn continues_with(stream: &mut TcpStream, text: &[u8]) -> bool {
    for expected in text {
        if stream.read_u8().await.ok() != Some(*expected) {
            return false;
        }
    }
    true
}

/// Returns the error for a server that speaks another protocol.
fn unexpected_reply(host: &Host) -> Error {
    Error::misconfigured(format!("{host} is not a PostgreSQL server")).with_advice("check the port")
}

/// Cancels the current statement of a session over a new connection. Waits until the server has signalled the session,
/// because a late signal would hit another statement.
pub(crate) async fn cancel(Connected { mut stream, .. }: Connected, key: SessionKey) -> Result<()> {
    let exchange = async {
        stream.write_all(&[CANCEL_REQUEST, key.0].concat()).await?;
        stream.flush().await?;
        // Wait until the server closes. Some poolers drop the request if the client closes first.
        stream.read_to_end(&mut Vec::new()).await
    };
    match exchange.await {
        Ok(_) => Ok(()),
        // The server closes the connection abruptly after a cancel request.
        Err(error) if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => Ok(()),
        Err(error) => Err(Error::unavailable("the cancel request was interrupted").with_source(error)),
    }
}

/// The key for cancel requests: the session's process id, and a secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionKey([u8; 8]);

impl SessionKey {
    /// Returns the session's process id. A pooler sends a fake one.
    pub(crate) fn process(self) -> i32 {
        let [a, b, c, d, ..] = self.0;
        i32::from_be_bytes([a, b, c, d])
    }
}

/// The slot in which [`KeyRecorder`] stores the session key during the login.
#[derive(Clone, Default)]
pub(crate) struct SessionKeySlot(Arc<Mutex<Option<SessionKey>>>);

impl SessionKeySlot {
    pub(crate) fn key(&self) -> Option<SessionKey> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The driver's stream. It records the session key, and applies the checks of [`authentication`] to the login.
pub(crate) struct KeyRecorder {
    stream: Box<dyn Stream>,
    key_slot: SessionKeySlot,
    scanner: Option<KeyScanner>,
    clear_text_guard: Option<ClearTextGuard>,
    end_point: Option<Vec<u8>>,
}

impl KeyRecorder {
    pub(crate) fn new(postgres: &Postgres, connected: Connected) -> (Self, SessionKeySlot) {
        let Connected { stream, address, encrypted, end_point, .. } = connected;
        let clear_text_guard = if encrypted { None } else { ClearTextGuard::if_needed(postgres, address) };
        let key_slot = SessionKeySlot::default();
        let scanner = Some(KeyScanner::default());
        (Self { stream, key_slot: key_slot.clone(), scanner, clear_text_guard, end_point }, key_slot)
    }
}

impl TlsStream for KeyRecorder {
    fn channel_binding(&self) -> ChannelBinding {
        self.end_point.clone().map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// Scans the server's messages for the session key. Each message has a type, a length and a body.
#[derive(Default)]
struct KeyScanner {
    /// The start of the current message, as far as it has been read: its header, then the key if it has one.
    head: Vec<u8>,
    /// How many bytes of the current message remain to be skipped.
    skip: usize,
    /// Whether the current message is an error.
    is_error: bool,
}

const HEADER_LENGTH: usize = 5;
const KEY_DATA: u8 = b'K';
const READY: u8 = b'Z';
const ERROR: u8 = b'E';

enum ScanResult {
    Key(SessionKey),
    /// The login ended without a key.
    NoKey,
}

impl KeyScanner {
    fn scan(&mut self, mut bytes: &mut [u8]) -> Option<ScanResult> {
        while !bytes.is_empty() {
            let skipped = self.skip.min(bytes.len());
            self.skip -= skipped;
            let (message, rest) = bytes.split_at_mut(skipped);
            if self.is_error && std::str::from_utf8(message).is_err() {
                // Before the login, the server writes errors in its own encoding, but the driver reads only UTF-8.
                for byte in message.iter_mut().filter(|byte| !byte.is_ascii()) {
                    *byte = b'?';
                }
            }
            bytes = rest;
            let wanted = if self.head.first() == Some(&KEY_DATA) { HEADER_LENGTH + 8 } else { HEADER_LENGTH };
            let taken = wanted.saturating_sub(self.head.len()).min(bytes.len());
            let (head, rest) = bytes.split_at_mut(taken);
            self.head.extend_from_slice(head);
            bytes = rest;
            match *self.head.as_slice() {
                [KEY_DATA, _, _, _, _, a, b, c, d, e, f, g, h] => {
                    return Some(ScanResult::Key(SessionKey([a, b, c, d, e, f, g, h])));
                }
                [KEY_DATA, ..] => {}
                [READY, ..] => return Some(ScanResult::NoKey),
                [kind, a, b, c, d] => {
                    self.is_error = kind == ERROR;
                    let length = u32::from_be_bytes([a, b, c, d]) as usize;
                    let Some(rest) = length.checked_sub(4) else { return Some(ScanResult::NoKey) };
                    self.skip = rest;
                    self.head.clear();
                }
                _ => {}
            }
        }
        None
    }
}

impl AsyncRead for KeyRecorder {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if let Some(guard) = &mut self.clear_text_guard {
            guard.check(&buffer.filled()[before..])?;
        }
        if let Some(scanner) = &mut self.scanner
            && let Some(scanned) = scanner.scan(&mut buffer.filled_mut()[before..])
        {
            if let ScanResult::Key(key) = scanned {
                *self.key_slot.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(key);
            }
            self.scanner = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for KeyRecorder {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(kind: u8, body: &[u8]) -> Vec<u8> {
        let length = (body.len() as u32 + 4).to_be_bytes();
        [&[kind], &length[..], body].concat()
    }

    fn scanned(bytes: &[u8], chunk_size: usize) -> Option<Option<i32>> {
        let mut scanner = KeyScanner::default();
        bytes.to_vec().chunks_mut(chunk_size).find_map(|chunk| scanner.scan(chunk)).map(|scanned| match scanned {
            ScanResult::Key(key) => Some(key.process()),
            ScanResult::NoKey => None,
        })
    }

    #[test]
    fn long_heartbeat_extends_the_tcp_timeout_only_without_a_pooler() {
        for (option, seconds) in [("scope=session", 130), ("pooler=session", 25), ("scope=transaction", 25)] {
            let postgres = Postgres::from_url(&format!("postgres://db?heartbeat=60s&{option}")).unwrap();
            assert_eq!(dead_peer_timeout(&postgres), Duration::from_secs(seconds), "{option}");
        }
    }

    #[test]
    fn key_is_found_in_chunks_of_any_size() {
        let key = [7i32.to_be_bytes(), 99i32.to_be_bytes()].concat();
        let all = [message(b'R', &[0; 4]), message(b'S', b"a\0b\0"), message(KEY_DATA, &key), message(READY, b"I")];
        for chunk_size in 1..40 {
            assert_eq!(scanned(&all.concat(), chunk_size), Some(Some(7)), "{chunk_size}");
        }
        let without = [message(b'R', &[0; 4]), message(READY, b"I"), message(KEY_DATA, &key)].concat();
        assert_eq!(scanned(&without, 3), Some(None), "a key after the login is ignored");
    }

    #[test]
    fn errors_in_other_encodings_are_made_readable() {
        let scan = |text: &[u8]| {
            let mut bytes = [message(b'R', &[0xFF; 4]), message(ERROR, text), message(b'S', &[0xFF])].concat();
            assert!(KeyScanner::default().scan(&mut bytes).is_none());
            bytes
        };
        let is_in = |bytes: Vec<u8>, text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
        assert!(is_in(scan(b"f\xFCr \"x\"\0"), b"f?r \"x\""));
        assert!(is_in(scan("für".as_bytes()), "für".as_bytes()));
        assert!(is_in(scan(b"f\xFCr"), &[0xFF; 4]), "nothing else is touched");
    }

    proptest! {
        #[test]
        fn any_bytes_are_scanned_without_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
            chunk_size in 1usize..9
        ) {
            scanned(&bytes, chunk_size);
        }
    }
}
