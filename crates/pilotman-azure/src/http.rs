//! Builds the HTTP client for the SDK, with rustls, no redirects, and timeouts that suit leases.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use azure_core::http::{AsyncRawResponse, HttpClient, Request, Url};
use pilotman_connect::{Certificates, Source, crypto_provider, race_addresses};
use pilotman_core::unstable::lock;
use pilotman_core::{Error, Result};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpStream, lookup_host};

/// How long an unused connection stays open. Firewalls and proxies drop idle connections silently after a few minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pooled connections are replaced once the service has been silent for this long. This is shorter than the
/// operation timeout, so the first retry gets a new connection.
const MAX_SILENCE: Duration = Duration::from_secs(1);

/// Returns a client for this endpoint.
pub(crate) fn client(
    endpoint: &Url,
    ca: Option<Source<Vec<u8>>>,
    connect_timeout: Duration,
) -> Result<Arc<dyn HttpClient>> {
    let tls = tls_config(endpoint, ca)?;
    let endpoint = endpoint.clone();
    let pool = Pool { client: reqwest_client(&endpoint, &tls, connect_timeout)?, silent_since: None };
    Ok(Arc::new(Client { endpoint, tls, connect_timeout, pool: Mutex::new(pool) }))
}

/// Returns the TLS settings for this endpoint. Without `ca`, the system's authorities are trusted.
fn tls_config(endpoint: &Url, ca: Option<Source<Vec<u8>>>) -> Result<ClientConfig> {
    if endpoint.scheme() == "https" {
        let mut certificates = Certificates::default();
        certificates.authorities = ca;
        return certificates.https_config();
    }
    // Loading the system's authorities is slow, so trust none for plain HTTP.
    let builder = ClientConfig::builder_with_provider(crypto_provider()?).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| Error::misconfigured("no TLS version is available").with_source(error))?;
    Ok(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
}

/// An HTTP client that replaces all its connections when the service falls silent. A firewall or a change of network
/// can silently drop all connections at once, and trying each in turn would take longer than a lease.
#[derive(Debug)]
struct Client {
    endpoint: Url,
    tls: ClientConfig,
    connect_timeout: Duration,
    pool: Mutex<Pool>,
}

#[derive(Debug)]
struct Pool {
    client: reqwest::Client,
    /// When the service fell silent: the time of the first request since the last response. `None` if no request has
    /// been sent since that response.
    silent_since: Option<Instant>,
}

impl Client {
    fn pool(&self) -> MutexGuard<'_, Pool> {
        lock(&self.pool)
    }

    /// Returns the client for a new request. Requests that are running keep their connections.
    fn start_request(&self) -> reqwest::Client {
        let mut pool = self.pool();
        if pool.silent_since.is_some_and(|since| since.elapsed() > MAX_SILENCE)
            && let Ok(client) = reqwest_client(&self.endpoint, &self.tls, self.connect_timeout)
        {
            *pool = Pool { client, silent_since: None };
        }
        pool.silent_since.get_or_insert_with(Instant::now);
        pool.client.clone()
    }
}

#[async_trait::async_trait]
impl HttpClient for Client {
    async fn execute_request(&self, request: &Request) -> azure_core::Result<AsyncRawResponse> {
        let response = self.start_request().execute_request(request).await?;
        self.pool().silent_since = None;
        Ok(response)
    }
}

fn reqwest_client(endpoint: &Url, tls: &ClientConfig, connect_timeout: Duration) -> Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(connect_timeout)
        .dns_resolver(Arc::new(ReachableFirst(endpoint.clone())))
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tls_backend_preconfigured(tls.clone());
    if is_loopback(endpoint) {
        builder = builder.no_proxy();
    }
    builder.build().map_err(|error| {
        // The proxy environment variables may be invalid, and their URLs may contain passwords.
        Error::misconfigured("can't create an HTTP client").with_source(error.without_url())
    })
}

/// Resolves the endpoint's host, and moves a reachable address to the front of the list. Without this, the HTTP client
/// waits for an unresponsive address for longer than the time allowed for a renewal.
struct ReachableFirst(Url);

impl Resolve for ReachableFirst {
    fn resolve(&self, name: Name) -> Resolving {
        // A name other than the endpoint's host belongs to a proxy. Its port is unknown here, so it isn't probed.
        let port = self.0.port_or_known_default().filter(|_| self.0.host_str() == Some(name.as_str()));
        Box::pin(async move {
            let mut addresses: Vec<_> = lookup_host((name.as_str(), port.unwrap_or(0))).await?.collect();
            // reqwest already races IPv4 against IPv6, so probe only if one family has several addresses.
            let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
            if port.is_some() && ipv4_count.max(addresses.len() - ipv4_count) > 1 {
                let probe = |address: SocketAddr| async move { TcpStream::connect(address).await.map(|_| address) };
                let reachable = race_addresses(addresses.clone(), probe).await?;
                addresses.sort_by_key(|address| *address != reachable);
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

fn is_loopback(endpoint: &Url) -> bool {
    let host = endpoint.host_str().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_endpoints_use_no_proxy() {
        for (url, expected) in [
            ("http://127.0.0.1:1/a", true),
            ("https://[::1]/a", true),
            ("http://localhost/a", true),
            ("https://h", false),
        ] {
            assert_eq!(is_loopback(&Url::parse(url).unwrap()), expected, "{url}");
        }
    }

    #[test]
    fn invalid_certificate_is_an_error_at_creation() {
        let url = Url::parse("https://h").unwrap();
        let error = client(&url, Some(Source::given(b"hunter2".to_vec())), IDLE_TIMEOUT).unwrap_err().to_string();
        assert!(error.contains("neither DER nor PEM") && !error.contains("hunter2"), "{error}");
    }
}
