//! Parses comma-separated host lists that have no URL scheme.

use std::fmt;
use std::net::Ipv6Addr;

/// An address without a scheme: `host:port[,host:port…]` or `host[:port][,host[:port]…],option=value…`.
///
/// The Redis backend interprets such addresses. A build without that backend must still recognize them, so that the
/// error message can name the missing Cargo feature.
pub struct EndpointList<'a> {
    /// The hosts, each with its port if it has one.
    pub endpoints: Vec<(&'a str, Option<u16>)>,
    /// The non-empty items after the hosts.
    pub options: Vec<&'a str>,
}

impl<'a> EndpointList<'a> {
    /// Splits an address at its commas. Returns `None` if it is not an endpoint list.
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut items = super::unquote(text).split(',').map(str::trim).peekable();
        let mut endpoints = Vec::new();
        while let Some(item) = items.next_if(|item| !item.contains('=')) {
            endpoints.push(parse_endpoint(item)?);
        }
        let options: Vec<&str> = items.filter(|item| !item.is_empty()).collect();
        // Without a port or an option, a bare word might not be a host. It could even be a password.
        let has_bare_word = options.is_empty() && endpoints.iter().any(|(_, port)| port.is_none());
        (!endpoints.is_empty() && !has_bare_word).then_some(Self { endpoints, options })
    }
}

impl fmt::Debug for EndpointList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EndpointList").finish_non_exhaustive()
    }
}

fn parse_endpoint(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (text, None),
    };
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    let is_valid = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok()),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    let port = match port {
        Some(port) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
            Some(port.parse().ok().filter(|port| *port > 0)?)
        }
        Some(_) => return None,
        None => None,
    };
    is_valid.then_some((host, port))
}
