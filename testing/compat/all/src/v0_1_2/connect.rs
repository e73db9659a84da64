//! The crate `pilotman-connect`.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{future, typed};
use pilotman_core::{Error, Result};
use rustls::ClientConfig;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use tokio::net::TcpStream;

// The programs for `pilotman-session`, which exports these too, hold their signatures.
pub use pilotman_connect::{
    CertificateCheck, Certificates, Host, STANDBY_ADVICE, Source, catch_panic, connect_any, connect_timed_out,
    first_success, host_and_port, install_crypto_provider,
};

pub fn tls(server: &impl Display, cause: &rustls::Error, error: &(dyn std::error::Error + 'static)) {
    typed::<Option<&rustls::Error>>(pilotman_connect::tls_cause(error));
    typed::<Error>(pilotman_connect::tls_error(server, cause));
    let _: fn() -> Result<Arc<CryptoProvider>> = pilotman_connect::crypto_provider;
    let _: fn(&Certificates) -> Result<ClientConfig> = Certificates::https_config;
    let _: fn(&Certificates) -> Result<Vec<CertificateDer<'static>>> = Certificates::trusted;
}

pub fn tcp(host: &str, port: u16) {
    future::<io::Result<TcpStream>>(pilotman_connect::connect_tcp(host, port));
    let _: fn(&TcpStream, Duration, Duration) -> io::Result<()> = pilotman_connect::keep_alive;
}

pub fn race<T: Send, F: Future<Output = io::Result<T>> + Send>(
    addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F + Send,
) {
    future::<io::Result<T>>(pilotman_connect::race_addresses::<T, F>(addresses, attempt));
}

pub fn panics<T>(connect: impl Future<Output = Result<T>> + Send) {
    future::<Result<T>>(pilotman_connect::catch_connect_panic::<T>(connect));
}
