//! Derives an [`Identity`] from a URL. The texts are hashed and passed between versions, so they must not change.

use super::{Address, UrlOption};
use crate::backend::Identity;

/// The parts of an address that say where its locks are. A backend clears or normalizes the parts that make no
/// difference to its locks.
#[derive(Debug)]
#[non_exhaustive]
pub struct Location {
    /// The main scheme of the backend, whichever one the address has.
    pub scheme: String,
    /// On a database, the user selects the default schema, and a pooler may route by it.
    pub user: String,
    /// The hosts, with their ports.
    pub hosts: Vec<String>,
    /// The path, which usually names a database.
    pub path: String,
    /// Each `option=value` that can select other locks.
    pub selectors: Vec<String>,
    /// The text before the hosts, with `***` for a password.
    login: String,
}

impl Address {
    /// Returns the location, under the backend's main `scheme`. Takes the options `selecting` from the query.
    pub fn location(&mut self, scheme: &str, selecting: &[UrlOption]) -> Location {
        let user = self.url.username().to_owned();
        let login = match self.url.password() {
            Some(_) => format!("{user}:***@"),
            None if user.is_empty() => String::new(),
            None => format!("{user}@"),
        };
        let mut selectors = Vec::new();
        for option in selecting {
            let given = self.query.take_all(*option).into_iter().filter(|(name, _)| *name == option.names[0]);
            selectors.extend(given.map(|(name, value)| format!("{name}={value}")));
        }
        let hosts = self.encoded_hosts().collect();
        let path = self.url.path().to_owned();
        Location { scheme: scheme.to_owned(), user, hosts, path, selectors, login }
    }
}

impl Location {
    /// Returns the identity. `options` are its [`Identity::options`]; those without a value are left out.
    ///
    /// The first spelling ignores the password and the order of the hosts. The second ignores the selectors, because
    /// `prefix=a:` with the name `x` is the same lock as no prefix with the name `a:x`.
    pub fn identity<'a>(self, options: impl IntoIterator<Item = (&'a str, Option<String>)>) -> Identity {
        let Self { scheme, user, mut hosts, path, mut selectors, login } = self;
        let as_written = format!("{login}{}{path}", hosts.join(","));
        hosts.sort_unstable();
        selectors.sort_unstable();
        let sorted = format!("{scheme}://{user}@{}{path}", hosts.join(","));
        let mut identity = Identity::of(format!("{} {selectors:?}", sorted.trim_end_matches('/')));
        // Without an address, only the options name the server.
        if !as_written.is_empty() {
            identity.servers.push(format!("{scheme}://{as_written}").trim_end_matches('/').to_owned());
        }
        identity.options = options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect();
        identity
    }
}
