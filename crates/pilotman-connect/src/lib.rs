//! Connects the backends of [`pilotman`](https://docs.rs/pilotman) to their servers.
//!
//! Use this crate to write a backend; applications should depend on `pilotman` instead. [`connect_tcp`] and
//! [`connect_any`] try several addresses without waiting for one that doesn't answer, and [`keep_alive`] detects a
//! server that has vanished. A [`Source`] is a password or a certificate that is read again for each connection. The
//! feature `tls` adds the loading and checking of certificates. It enables no crypto provider of rustls, because
//! that choice belongs to the program.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use pilotman_connect::{connect_tcp, host_and_port, keep_alive};
//!
//! async fn open(address: &str) -> Result<tokio::net::TcpStream, Box<dyn std::error::Error>> {
//!     let (host, port) = host_and_port(address, 5432).map_err(|fault| format!("the host {fault}"))?;
//!     let stream = connect_tcp(host, port).await?;
//!     keep_alive(&stream, Duration::from_secs(10), Duration::from_secs(30))?;
//!     Ok(stream)
//! }
//! ```

#![forbid(unsafe_code)]

// Modules:
// - `rivals`: finds several writable servers in a list of hosts
// - `host`: parses hosts, and connects to the first that answers
// - `resolver`: looks up names, and keeps that time out of the default connect timeout
// - `pool_lookups`: keeps it out of the operation timeout too, for callers that wait for a pool
// - `stagger`: tries hosts and addresses without waiting for unresponsive ones
// - `tcp`: opens a TCP connection, and keeps it alive
// - `panics`: turns a panic of a driver or the resolver into an error
// - `source`: passwords, certificates and keys that may change
// - `tls`: loads certificates, and builds the TLS settings (feature `tls`, like the files below)
// - `provider`: chooses the crypto provider of rustls
// - `verifier`, `certificate`: checks server certificates
// - `diagnosis`: explains a failed handshake
#[cfg(feature = "tls")]
mod certificate;
#[cfg(feature = "tls")]
mod diagnosis;
mod host;
mod panics;
mod pool_lookups;
#[cfg(feature = "tls")]
mod provider;
mod resolver;
mod rivals;
mod source;
mod stagger;
mod tcp;
#[cfg(feature = "tls")]
mod tls;
#[cfg(feature = "tls")]
mod verifier;

#[cfg(feature = "tls")]
pub use diagnosis::{tls_cause, tls_error};
pub use host::{Host, connect_any, connect_timed_out, host_and_port};
pub use panics::{catch_connect_panic, catch_panic};
#[cfg(feature = "tls")]
pub use provider::{crypto_provider, install_crypto_provider, require_crypto_provider};
pub use resolver::{ConnectTimeout, Resolver};
pub use source::Source;
pub use stagger::{STANDBY_ADVICE, first_success};
pub use tcp::{connect_addresses, connect_tcp, keep_alive, optional_setting, race_addresses};
#[cfg(feature = "tls")]
pub use tls::{CertificateCheck, Certificates};

/// What only pilotman's own backends need. Nothing here is part of the stable API.
#[doc(hidden)]
pub mod unstable {
    #[cfg(feature = "tls")]
    pub use crate::certificate::SignatureHash;
    pub use crate::pool_lookups::PoolLookups;
    pub use crate::rivals::{Login, RIVALS_ADVICE, Rivals, describe_rivals};
}
