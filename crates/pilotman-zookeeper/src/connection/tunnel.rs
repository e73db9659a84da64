//! Makes the TLS connections that the driver can't make itself.
//!
//! The driver can't be given a socket or a certificate verifier. It can't verify a name other than the host's, skip an
//! unresponsive address, or trust a pinned certificate. When one of these is needed, the driver connects to a loopback
//! port for each ensemble member, and the tunnel forwards the traffic.
//!
//! Other local users can reach these ports, and must not get a connection that uses this client's certificate. So the
//! driver and the tunnel authenticate each other with a key that exists only in memory.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{BackendError, within};
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use zookeeper_client::TlsOptions;

use crate::connection::tcp;
use crate::connection::tls::{self, CertificateRules};
use crate::options::host::Host;
use crate::options::{Tls, ZooKeeper};

/// The pause after a failed `accept`, which usually means that the process has no free descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A loopback TLS proxy with one port per member. Dropping it closes the ports. Open connections continue, so the
/// driver can close its session.
pub(crate) struct Tunnel {
    /// The loopback address for each member.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) driver_options: TlsOptions,
    listeners: JoinSet<()>,
}

impl Tunnel {
    /// Opens the ports. Each `Some` in `preferred` is the address to try first for the host at the same index.
    pub(crate) async fn open(
        zookeeper: &ZooKeeper,
        tls: &Tls,
        preferred: &[Option<SocketAddr>],
        clock: &Arc<dyn Clock>,
    ) -> Result<Self> {
        let (acceptor, driver_options) = credentials()?;
        let mut tunnel = Self { addresses: Vec::new(), driver_options, listeners: JoinSet::new() };
        for (host, &preferred) in zookeeper.hosts.iter().zip(preferred) {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(tunnel_error)?;
            tunnel.addresses.push(listener.local_addr().map_err(tunnel_error)?);
            let route = Route {
                acceptor: acceptor.clone(),
                host: host.clone(),
                preferred,
                tls: tls.clone(),
                clock: clock.clone(),
                timeout: zookeeper.session_timeout,
            };
            tunnel.listeners.spawn(Arc::new(route).listen(listener));
        }
        Ok(tunnel)
    }
}

/// Creates one certificate, which both ends present and trust.
fn credentials() -> Result<(TlsAcceptor, TlsOptions)> {
    let provider = tls::driver_provider()?;
    let rcgen::CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([Ipv4Addr::LOCALHOST.to_string()]).map_err(tunnel_error)?;
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).map_err(tunnel_error)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(tunnel_error)?
        .with_client_cert_verifier(verifier.build().map_err(tunnel_error)?)
        .with_single_cert(vec![cert.der().clone()], PrivateKeyDer::Pkcs8(signing_key.serialize_der().into()))
        .map_err(tunnel_error)?;
    let driver = TlsOptions::new().with_pem_ca(&cert.pem()).map_err(tunnel_error)?;
    let driver = driver.with_pem_identity(&cert.pem(), &signing_key.serialize_pem()).map_err(tunnel_error)?;
    Ok((Arc::new(server).into(), driver))
}

/// The settings for forwarding connections to one member.
struct Route {
    acceptor: TlsAcceptor,
    host: Host,
    preferred: Option<SocketAddr>,
    tls: Tls,
    clock: Arc<dyn Clock>,
    /// The total time limit for completing the driver's TLS handshake and connecting to the member. The driver gives up
    /// earlier.
    timeout: Duration,
}

impl Route {
    async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let route = self.clone();
                    tokio::spawn(async move {
                        if let Err(error) = route.forward(stream).await {
                            logs::debug!(%error, member = %route.host, "a connection through the tunnel ended");
                        }
                    });
                }
                Err(error) => {
                    logs::warn!(%error, "the TLS tunnel can't accept a connection");
                    Sleep::new(self.clock.clone(), ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn forward(&self, driver: TcpStream) -> Result<()> {
        let connect = async {
            pilotman_connect::optional_setting(driver.set_nodelay(true));
            let driver = self.acceptor.accept(driver).await.map_err(tunnel_error)?;
            let member = tcp::connect_preferring(&self.host, self.preferred).await.map_err(tunnel_error)?;
            pilotman_connect::optional_setting(member.set_nodelay(true));
            Ok::<_, Error>((driver, tls::handshake(&self.tls, CertificateRules::Tunnel, &self.host, member).await?))
        };
        let (driver, member) = within(&self.clock, self.timeout, connect)
            .await
            .ok_or_else(|| Error::unavailable("connecting timed out"))??;
        let (mut from_driver, mut to_driver) = tokio::io::split(driver);
        let (mut from_member, mut to_member) = tokio::io::split(member);
        // Stop when either direction ends, so that an unresponsive member can't keep the connection open.
        let copied = tokio::select! {
            copied = tokio::io::copy(&mut from_driver, &mut to_member) => copied,
            copied = tokio::io::copy(&mut from_member, &mut to_driver) => copied,
        };
        copied.map(drop).map_err(tunnel_error)
    }
}

fn tunnel_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::unsent("the TLS tunnel failed").with_source(error)
}

#[cfg(test)]
mod tests {
    use pilotman_core::clock::SystemClock;
    use zookeeper_client::Client;

    use super::*;
    use crate::connection::tasks::on_this_runtime;

    #[tokio::test]
    async fn only_a_client_with_the_key_reaches_the_member() {
        let member = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let zookeeper = ZooKeeper::host(member.local_addr().unwrap().to_string()).unwrap();
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let tunnel = Tunnel::open(&zookeeper, &Tls::default(), &[None], &clock).await.unwrap();
        let address = tunnel.addresses[0].to_string();
        let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let own = tunnel.driver_options.clone();
        let other = own.clone().with_pem_identity(&other.cert.pem(), &other.signing_key.serialize_pem()).unwrap();
        for (options, expected) in [(other, false), (own, true)] {
            let connector = Client::connector().with_tls(options).with_fail_eagerly();
            let is_forwarded = tokio::select! {
                biased;
                _ = member.accept() => true,
                _ = on_this_runtime(connector.secure_connect(&address)) => false,
            };
            assert_eq!(is_forwarded, expected);
        }
    }
}
