//! Parses and formats the addresses of ensemble members.

use std::fmt;

use pilotman_core::{Error, Result};

/// The default client port.
const DEFAULT_PORT: u16 = 2181;

/// One member of an ensemble.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) port: u16,
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]:{}", self.name, self.port)
        } else {
            write!(f, "{}:{}", self.name, self.port)
        }
    }
}

impl Host {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let bad = |why: &str| {
            // Don't quote the text: it may be a misplaced password.
            Error::misconfigured(format!("a ZooKeeper host {why}"))
                .with_advice("use a form such as zk1.example, zk1.example:2181 or [::1]:2181")
        };
        match pilotman_connect::host_and_port(text, DEFAULT_PORT).map_err(bad)? {
            // These characters have a meaning in the driver's connection string.
            (name, _) if name.contains([',', '[', ']']) => Err(bad("is not a valid host name")),
            (name, port) => Ok(Self { name: name.to_owned(), port }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_parsed_and_printed() {
        for (text, name, port, written) in [
            ("h", "h", 2181, "h:2181"),
            ("h:1", "h", 1, "h:1"),
            ("[::1]:7", "::1", 7, "[::1]:7"),
            ("::1", "::1", 2181, "[::1]:2181"),
        ] {
            let host = Host::parse(text).unwrap();
            assert_eq!((host.name.as_str(), host.port, host.to_string().as_str()), (name, port, written), "{text}");
        }
        for bad in ["", ":1", "h:", "h:x", "h:0", "h:70000", "[::1]x", "u@h", "a b", "h/db", "a,b"] {
            let error = Host::parse(bad).unwrap_err();
            assert!(error.to_string().contains("use a form such as"), "{bad}: {error}");
        }
    }
}
