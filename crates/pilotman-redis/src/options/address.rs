//! Parses the addresses of servers.

use pilotman_core::{Error, Result};
use redis::ConnectionAddr;

pub(super) fn parse_all(
    addresses: impl IntoIterator<Item = impl AsRef<str>>,
    default_port: u16,
    noun: &str,
) -> Result<Vec<ConnectionAddr>> {
    let mut parsed: Vec<ConnectionAddr> = Vec::new();
    for address in addresses {
        let one = parse_address(address.as_ref(), default_port)?;
        if parsed.contains(&one) {
            return Err(Error::misconfigured(format!("the {noun} {one} is given twice")));
        }
        parsed.push(one);
    }
    if parsed.is_empty() {
        Err(Error::misconfigured(format!("no {noun} is given")).with_advice("name one, as in 127.0.0.1:6379"))
    } else {
        Ok(parsed)
    }
}

fn parse_address(text: &str, default_port: u16) -> Result<ConnectionAddr> {
    // Don't quote an invalid address: it may be a misplaced password.
    let refuse = |why: &str| {
        Err(Error::misconfigured(format!("this Redis address {why}"))
            .with_advice("write host:port, a host, or the full path of a Unix socket"))
    };
    if text.starts_with('/') {
        return if cfg!(unix) {
            Ok(ConnectionAddr::Unix(text.into()))
        } else {
            refuse("is the path of a Unix socket, which this system doesn't have")
        };
    }
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((_, port)) if !port.is_empty() && !port.starts_with(':') => {
                return refuse("has no colon before its port");
            }
            Some((host, port)) if host.parse::<std::net::Ipv6Addr>().is_ok() => (host, port.strip_prefix(':')),
            _ => return refuse("has a bracket but no IPv6 address in it"),
        },
        None => match text.split_once(':') {
            Some((_, port)) if port.contains(':') => {
                return refuse("has too many colons; put an IPv6 address in brackets");
            }
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        },
    };
    let is_host_char = |c: char| c.is_alphanumeric() || matches!(c, '-' | '.' | '_' | ':' | '%');
    if host.is_empty() || !host.chars().all(is_host_char) {
        return refuse("has no host, or a host with invalid characters");
    }
    match port.map_or(Ok(default_port), str::parse) {
        Ok(port) if port > 0 => Ok(ConnectionAddr::Tcp(host.to_owned(), port)),
        _ => refuse("has a port that is not a number from 1 to 65535"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> Result<String> {
        parse_address(text, 6379).map(|address| address.to_string())
    }

    #[test]
    fn addresses_are_read_as_people_write_them() {
        for (text, read) in [
            ("127.0.0.1:6380", "127.0.0.1:6380"),
            ("localhost", "localhost:6379"),
            ("redis-1.example.com:1", "redis-1.example.com:1"),
            ("[::1]:7000", "::1:7000"),
            ("[::1]", "::1:6379"),
            ("/run/redis.sock", "/run/redis.sock"),
        ] {
            assert_eq!(address(text).unwrap(), read);
        }
        for bad in
            ["", ":6379", "host:", "host:0", "host:70000", "a b", "::1", "[::1", "[::1]1", "[x]:1", "user:pass@host:1"]
        {
            let error = address(bad).unwrap_err().to_string();
            assert!(!error.contains("pass@"), "{error}");
        }
    }
}
