//! URL parsing shared by all backends.
//!
//! A backend declares its options with [`url_options!`](crate::url_options), and describes its URLs in a [`UrlFormat`].
//! Errors and `Debug` output never quote an address, because it may contain a password.

mod duration;
mod endpoints;
mod format;
mod host_list;
mod location;
mod pem;
mod query;
mod reload;
pub mod secret;
pub(crate) mod slips;
mod text;
pub mod tls;

use std::fmt;

use percent_encoding::percent_decode_str;
use url::Url;

pub use self::duration::{parse_duration, show_duration};
pub use self::endpoints::EndpointList;
pub use self::format::{UrlFormat, UrlOption};
pub use self::location::Location;
pub use self::pem::normalize_pem;
pub use self::query::{LOCK_OPTIONS, Query};
pub use self::reload::Reloadable;
pub use self::text::{Decoded, unquote};
use crate::{Error, Result};

/// A parsed backend address. Its accessors percent-decode what they return, and fail with `Misconfigured` if the result
/// is not UTF-8.
#[derive(Clone)]
pub struct Address {
    /// The URL, with the first host only.
    pub url: Url,
    /// The options that the backend has not consumed yet.
    pub query: Query,
    /// The hosts after the first, each as `host` or `host:port`.
    other_hosts: Vec<String>,
}

impl Address {
    /// Parses a URL with at most one host. Errors quote no part of it except the scheme.
    pub fn parse(text: &str) -> Result<Self> {
        let (scheme, rest) = require_scheme(text)?;
        // The parser's error names the problem without quoting the text.
        let url = Url::parse(&format!("{scheme}://{rest}")).map_err(|error| {
            let error = Error::misconfigured(format!("this {scheme}:// URL can't be read")).with_source(error);
            if rest.contains('@') {
                error.with_advice("if the user or password contains / ? # @, write them as %2F %3F %23 %40")
            } else {
                error
            }
        })?;
        if url.fragment().is_some() {
            return Err(Error::misconfigured(format!(
                "this {scheme}:// URL has a #, so everything after it would be ignored"
            ))
            .with_advice("write it as %23 if it is part of a name or password"));
        }
        Ok(Self { query: Query::parse(&url), url, other_hosts: Vec::new() })
    }

    /// Parses a URL that may have several comma-separated hosts. Errors quote no part of it except the scheme.
    pub fn parse_with_hosts(text: &str) -> Result<Self> {
        let (scheme, rest) = require_scheme(text)?;
        let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        if user.matches('@').count() > 1 {
            return Err(Error::misconfigured(format!("this {scheme}:// URL has more than one @ before its path"))
                .with_advice("give the user and password once, before the hosts, and write any @ in them as %40"));
        }
        // The `url` crate accepts only one host, so give it the first and store the others separately.
        let mut hosts = hosts.split(',');
        let first = hosts.next().unwrap_or_default();
        let address = Self::parse(&format!("{scheme}://{user}{first}{after}"))?;
        Ok(Self { other_hosts: hosts.map(str::to_owned).collect(), ..address })
    }

    /// Returns all hosts as `host` or `host:port`, or one empty string if there is no host.
    pub fn hosts(&self) -> Result<Vec<String>> {
        self.encoded_hosts().map(|host| self.decode(&host)).collect()
    }

    fn encoded_hosts(&self) -> impl Iterator<Item = String> {
        let host = self.url.host_str().unwrap_or_default();
        let first = self.url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        std::iter::once(first).chain(self.other_hosts.iter().cloned())
    }

    /// Returns the user name from the URL's `user:password@` part, unless it is empty.
    pub fn username(&self) -> Result<Option<String>> {
        Some(self.url.username()).filter(|name| !name.is_empty()).map(|name| self.decode(name)).transpose()
    }

    /// Returns the password from the URL's `user:password@` part, unless it is empty.
    pub fn password(&self) -> Result<Option<String>> {
        self.url.password().filter(|password| !password.is_empty()).map(|password| self.decode(password)).transpose()
    }

    /// Returns the segments of the path.
    pub fn segments(&self) -> Result<Vec<String>> {
        let path = self.url.path();
        let path = path.strip_prefix('/').unwrap_or(path);
        let path = path.strip_suffix('/').unwrap_or(path);
        if path.is_empty() {
            return Ok(Vec::new());
        }
        path.split('/').map(|segment| self.decode(segment)).collect()
    }

    /// Returns the whole path.
    pub fn path(&self) -> Result<String> {
        self.decode(self.url.path())
    }

    fn decode(&self, part: &str) -> Result<String> {
        percent_decode_str(part).decode_utf8().map(String::from).map_err(|_| {
            Error::misconfigured(format!("this {}:// URL is not UTF-8 after percent-decoding", self.url.scheme()))
        })
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Address").field("scheme", &self.url.scheme()).finish_non_exhaustive()
    }
}

/// Returns the scheme as it is written, and the text after `://`. Returns `None` if the address has no scheme.
pub fn split_scheme(text: &str) -> Option<(&str, &str)> {
    // A connection string (`host,password=…`) has no scheme, but its password may contain `://`.
    unquote(text).split_once("://").filter(|(scheme, _)| !scheme.contains([',', '=']))
}

fn require_scheme(text: &str) -> Result<(String, &str)> {
    let (scheme, rest) = split_scheme(text).ok_or_else(|| {
        Error::misconfigured("this backend address is not a URL").with_advice("start it with a scheme")
    })?;
    Ok((scheme.to_ascii_lowercase(), rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_percent_encoding_is_kept() {
        let address = Address::parse("x://h").unwrap();
        for (text, expected) in [
            ("", Some("")),
            ("a%2Fb%40", Some("a/b@")),
            ("100%", Some("100%")),
            ("%4", Some("%4")),
            ("%zz%41", Some("%zzA")),
            ("%+1", Some("%+1")),
            ("%C3%BC", Some("ü")),
            ("ü%", Some("ü%")),
            ("%FF", None),
        ] {
            assert_eq!(address.decode(text).ok().as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn debug_output_has_no_secret() {
        let mut address = Address::parse("x://u:hunter2@h?password=hunter2&hunter2").unwrap();
        let password = secret::find(&mut address.query, secret::PASSWORD, None).unwrap().unwrap();
        let list = EndpointList::parse("h,password=hunter2").unwrap();
        let text = format!("{address:?} {:?} {password:?} {list:?}", address.query);
        assert!(!text.contains("hunter2"), "{text}");
    }
}
