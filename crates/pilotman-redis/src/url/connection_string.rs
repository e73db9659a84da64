//! Parses addresses without a scheme: `host:port`, and the StackExchange.Redis connection strings that .NET programs
//! and cloud portals use.

use pilotman_core::address::{Address, EndpointList, Query};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};

/// The supported options of a connection string.
const KNOWN_OPTIONS: &str = "abortConnect, asyncTimeout, connectTimeout, defaultDatabase, keepAlive, name, password, \
                             sentinelPassword, sentinelUser, serviceName, ssl, sslHost, syncTimeout, user";
/// Options that only tune StackExchange.Redis itself.
const IGNORED_OPTIONS: &str = "abortconnect allowadmin channelprefix configchannel configcheckseconds connectretry \
                               highintegrity keepalive protocol resolvedns setlib tcpkeepalive tiebreaker version";

/// The domains of Azure Cache for Redis, whose port 6380 speaks only TLS.
const AZURE_DOMAINS: [&str; 3] =
    [".redis.cache.windows.net", ".redis.cache.chinacloudapi.cn", ".redis.cache.usgovcloudapi.net"];

/// Returns the equivalent URL.
pub(super) fn read(list: &EndpointList<'_>) -> Result<Address> {
    // StackExchange.Redis turns TLS on for such a host. Without it, the password would be sent in plain text.
    let ssl = list.endpoints.iter().any(|(host, port)| {
        *port == Some(6380) && AZURE_DOMAINS.iter().any(|domain| host.to_ascii_lowercase().ends_with(domain))
    });
    let mut options = Options { ssl, ..Options::default() };
    for item in &list.options {
        options.read(item)?;
    }
    options.address(&list.endpoints)
}

/// Returns whether a URL's user or password looks like the start of a connection string with a password.
pub(super) fn is_in_login(address: &Address) -> bool {
    let login = [address.url.username(), address.url.password().unwrap_or_default()];
    // The parser encodes spaces and `=`, but leaves commas as they were written.
    login.iter().any(|part| part.to_ascii_lowercase().replace("%20", "").contains(",password%3d"))
}

/// Returns where the locks of a connection string are. Without options, that is what a URL with these hosts says.
pub(super) fn identity(list: &EndpointList<'_>) -> Identity {
    let host =
        |(host, port): &(&str, Option<u16>)| port.map_or_else(|| (*host).into(), |port| format!("{host}:{port}"));
    let selector = |item: &&str| {
        let (key, value) = item.split_once('=')?;
        let key = key.trim().to_lowercase();
        ["defaultdatabase", "servicename", "ssl", "sslhost"].contains(&key.as_str()).then(|| format!("{key}={value}"))
    };
    let mut hosts: Vec<String> = list.endpoints.iter().map(host).collect();
    let mut selectors: Vec<String> = list.options.iter().filter_map(selector).collect();
    hosts.sort_unstable();
    selectors.sort_unstable();
    Identity::of(format!("redis://@{} {selectors:?}", hosts.join(",")))
}

/// The options of a connection string, translated to those of a URL.
#[derive(Default)]
struct Options {
    seen_keys: Vec<String>,
    pairs: Vec<(String, String)>,
    ssl: bool,
    has_ssl_host: bool,
    service: Option<String>,
    sync_timeout: Option<String>,
    async_timeout: Option<String>,
}

impl Options {
    /// Reads one `option=value`. Errors quote neither the option nor the value, because the item may be the tail of a
    /// password that contains a comma.
    fn read(&mut self, item: &str) -> Result<()> {
        let Some((key, value)) = item.split_once('=') else {
            return Err(Error::misconfigured("an item of this connection string is not option=value")
                .with_advice("list the servers first; for a password with a comma, use a URL and write %2C"));
        };
        let key = key.trim().to_ascii_lowercase();
        let value = value.trim();
        if self.seen_keys.contains(&key) {
            return Err(Error::misconfigured("an option of this connection string is given twice"));
        }
        match key.as_str() {
            "password" => self.set("password", value),
            "user" => self.set("username", value),
            "sentinelpassword" => self.set("sentinel-password", value),
            "sentineluser" => self.set("sentinel-username", value),
            "name" => self.set("client-name", value),
            "defaultdatabase" => self.set("db", value),
            "servicename" => self.service = Some(value.to_owned()).filter(|service| !service.is_empty()),
            "ssl" => self.ssl = boolean(value).ok_or_else(|| invalid("ssl", "True or False"))?,
            "sslhost" => {
                self.has_ssl_host = !value.is_empty();
                self.set("server-name", value);
            }
            "connecttimeout" => {
                let limit = millis("connectTimeout", value)?;
                self.set("connect-timeout", &limit);
            }
            "synctimeout" => self.sync_timeout = Some(millis("syncTimeout", value)?),
            "asynctimeout" => self.async_timeout = Some(millis("asyncTimeout", value)?),
            "sslprotocols" if value.eq_ignore_ascii_case("tls13") => {
                return Err(unsupported("sslProtocols", "pilotman also accepts TLS 1.2"));
            }
            "checkcertificaterevocation" if boolean(value) != Some(false) => {
                return Err(unsupported("checkCertificateRevocation", "pilotman doesn't check revocation lists"));
            }
            "proxy" | "tunnel" if !value.is_empty() && !value.eq_ignore_ascii_case("none") => {
                return Err(unsupported(&key, "pilotman connects to the server directly"));
            }
            "sslprotocols" | "checkcertificaterevocation" | "proxy" | "tunnel" => {}
            key if IGNORED_OPTIONS.split(' ').any(|ignored| ignored == key) => {}
            _ => {
                return Err(Error::misconfigured("an option of this connection string is unknown")
                    .with_advice(format!("the options are {KNOWN_OPTIONS}; use a redis:// URL for others")));
            }
        }
        self.seen_keys.push(key);
        Ok(())
    }

    /// Sets a URL option. Ignores an empty value, which configuration templates often leave behind.
    fn set(&mut self, option: &str, value: &str) {
        if !value.is_empty() {
            self.pairs.push((option.to_owned(), value.to_owned()));
        }
    }

    /// Returns the equivalent URL for these hosts.
    fn address(mut self, hosts: &[(&str, Option<u16>)]) -> Result<Address> {
        if self.has_ssl_host && !self.ssl {
            return Err(Error::misconfigured("sslHost needs ssl=True"));
        }
        if let Some(limit) = self.async_timeout.take().or(self.sync_timeout.take()) {
            self.set("response-timeout", &limit);
        }
        let (scheme, default_port) = match (&self.service, self.ssl) {
            (None, false) => ("redis", 6379),
            (None, true) => ("rediss", 6380),
            (Some(_), false) => ("redis-sentinel", 26379),
            (Some(_), true) => ("rediss-sentinel", 26379),
        };
        let hosts: Vec<String> =
            hosts.iter().map(|(host, port)| format!("{host}:{}", port.unwrap_or(default_port))).collect();
        let mut address = Address::parse_with_hosts(&format!("{scheme}://{}", hosts.join(",")))?;
        if let Some(service) = &self.service {
            let unreadable = |()| Error::misconfigured("this connection string can't be read");
            address.url.path_segments_mut().map_err(unreadable)?.push(service);
        }
        address.query = Query::new(self.pairs);
        Ok(address)
    }
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

fn millis(option: &'static str, text: &str) -> Result<String> {
    match text.parse::<u32>() {
        Ok(millis) => Ok(format!("{millis}ms")),
        Err(_) => Err(invalid(option, "a number of milliseconds")),
    }
}

fn invalid(option: &str, expected: &str) -> Error {
    Error::misconfigured(format!("the option '{option}' must be {expected}"))
}

fn unsupported(option: &str, reason: &str) -> Error {
    Error::misconfigured(format!("this value of '{option}' is not supported: {reason}"))
        .with_advice("remove the option if that is acceptable")
}
