//! Builds the HTTP client for the SDK, with rustls, no redirects, and timeouts that suit leases.

use std::sync::Arc;
use std::time::Duration;

use azure_core::http::{HttpClient, Url};
use pilotman_core::{Error, Result};

use crate::options::Source;
use crate::tls;

/// How long an unused connection stays open. Firewalls and proxies drop idle connections silently after a few minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client for this endpoint.
pub(crate) fn client(
    endpoint: &Url,
    ca: Option<Source<Vec<u8>>>,
    connect_timeout: Duration,
) -> Result<Arc<dyn HttpClient>> {
    let mut builder = reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(connect_timeout)
        .pool_idle_timeout(IDLE_TIMEOUT)
        .tls_backend_preconfigured(tls::config(endpoint, ca)?);
    if is_loopback(endpoint) {
        builder = builder.no_proxy();
    }
    let client = builder.build().map_err(|error| {
        // The proxy environment variables may be invalid, and their URLs may contain passwords.
        Error::misconfigured("can't create an HTTP client").with_source(error.without_url())
    })?;
    Ok(Arc::new(client))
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
        let error = client(&url, Some(Arc::new(|| Ok(b"hunter2".to_vec()))), IDLE_TIMEOUT).unwrap_err().to_string();
        assert!(error.contains("not PEM") && !error.contains("hunter2"), "{error}");
    }
}
