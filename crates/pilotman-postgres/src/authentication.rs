//! Protects the password during the driver's login: binds the login to the server's certificate, and keeps the password
//! from crossing a network in clear text.
//!
//! The workarounds here are for `tokio-postgres` 0.7.19, which answers any request for a password.

use std::error::Error as _;
use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::{fmt, io};

use pilotman_connect::Host;
use pilotman_connect::unstable::SignatureHash;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};
use rustls::ClientConnection;
use sha2::{Digest, Sha256, Sha384, Sha512};
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::tls::TlsConnect;

use crate::options::Postgres;
use crate::tls::TlsOrigin;
use crate::wire::KeyRecorder;

/// Gives the driver a stream whose TLS is settled. The driver asks only its own TLS streams for a channel binding.
pub(crate) struct SettledTls;

impl SettledTls {
    /// Makes the driver take its stream from [`SettledTls`], without a request to the server.
    pub(crate) fn configure(config: &mut Config, postgres: &Postgres) {
        config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
        if postgres.requires_channel_binding {
            config.channel_binding(ChannelBinding::Require);
        }
    }
}

impl TlsConnect<KeyRecorder> for SettledTls {
    type Stream = KeyRecorder;
    type Error = !;
    type Future = Ready<Result<KeyRecorder, !>>;

    fn connect(self, stream: KeyRecorder) -> Self::Future {
        ready(Ok(stream))
    }
}

/// Returns the channel binding `tls-server-end-point` of RFC 5929, which is a hash of the server's certificate.
pub(crate) fn end_point(host: &Host, connection: &ClientConnection) -> Result<Vec<u8>> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first).map_or(&[][..], |first| first);
    match SignatureHash::of(certificate) {
        Some(SignatureHash::Sha1 | SignatureHash::Sha256) => Ok(Sha256::digest(certificate).to_vec()),
        Some(SignatureHash::Sha384) => Ok(Sha384::digest(certificate).to_vec()),
        Some(SignatureHash::Sha512) => Ok(Sha512::digest(certificate).to_vec()),
        None => {
            Err(Error::misconfigured(format!("the signature of the certificate of {host} allows no channel binding"))
                .with_advice("replace channel_binding=require with sslmode=verify-full"))
        }
    }
}

/// Fails a read if the server's first message asks for the password in clear text, so that the driver never answers it.
pub(crate) struct ClearTextGuard {
    /// The start of the first message: its type, its length, and the login method.
    head: Vec<u8>,
}

impl ClearTextGuard {
    const HEAD_LENGTH: usize = 9;

    /// Returns a guard for an unencrypted connection to `address`, if it needs one. Loopback crosses no network, and a
    /// user who sets a mode has decided what may go without TLS.
    pub(crate) fn if_needed(postgres: &Postgres, address: Option<SocketAddr>) -> Option<Self> {
        let is_remote = address.is_some_and(|address| !address.ip().to_canonical().is_loopback());
        (is_remote && postgres.tls_origin == TlsOrigin::Default).then(|| Self { head: Vec::new() })
    }

    /// Checks the next bytes from the server.
    pub(crate) fn check(&mut self, bytes: &[u8]) -> io::Result<()> {
        let missing = Self::HEAD_LENGTH - self.head.len();
        self.head.extend(bytes.iter().take(missing));
        match self.head[..] {
            [b'R', _, _, _, _, 0, 0, 0, 3] => Err(io::Error::other(ClearTextRequest)),
            _ => Ok(()),
        }
    }
}

#[derive(Debug)]
struct ClearTextRequest;

impl fmt::Display for ClearTextRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server asks for the password in clear text")
    }
}

impl std::error::Error for ClearTextRequest {}

/// Returns whether a [`ClearTextGuard`] has stopped the login.
pub(crate) fn is_clear_text_request(error: &tokio_postgres::Error) -> bool {
    let cause = error.source().and_then(|source| source.downcast_ref::<io::Error>()?.get_ref());
    cause.is_some_and(|cause| cause.is::<ClearTextRequest>())
}

/// Returns the error for a login that this client has stopped, to protect the password.
pub(crate) fn refusal(host: &str, error: &tokio_postgres::Error) -> Option<Error> {
    let refusal = if is_clear_text_request(error) {
        Error::misconfigured(format!("{host} asks for the password in clear text without TLS, so others could read it"))
            .with_advice("enable TLS or scram-sha-256 at the server, or set sslmode=disable if you trust the network")
    } else if error.source()?.to_string() == "server did not use channel binding" {
        Error::misconfigured(format!("{host} offers no channel binding, but channel_binding requires it")).with_advice(
            "use TLS and scram-sha-256 at the server, or replace channel_binding=require with sslmode=verify-full",
        )
    } else {
        return None;
    };
    Some(refusal.with_effect(Effect::None))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guard(address: &str) -> Option<ClearTextGuard> {
        ClearTextGuard::if_needed(&Postgres::host("h").unwrap(), address.parse().ok())
    }

    #[test]
    fn only_a_remote_address_is_guarded() {
        for local in ["127.0.0.1:1", "127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "a socket"] {
            assert!(guard(local).is_none(), "{local}");
        }
        assert!(guard("[2001:db8::1]:1").is_some());
    }

    #[test]
    fn request_for_clear_text_is_found_in_chunks_of_any_size() {
        let clear_text: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
        let in_a_later_message = [b"R\0\0\0\x08\0\0\0\0", clear_text].concat();
        for size in 1..20 {
            let is_refused = |bytes: &[u8]| {
                let mut guard = guard("192.0.2.1:1").unwrap();
                bytes.chunks(size).any(|chunk| guard.check(chunk).is_err())
            };
            assert!(is_refused(clear_text) && !is_refused(&in_a_later_message), "{size}");
        }
    }
}
