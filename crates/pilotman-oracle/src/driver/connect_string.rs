//! Works around the thin driver's handling of connect strings.
//!
//! The workarounds here are for `oracledb` 26.0.0-beta.5.

use std::net::ToSocketAddrs;
use std::panic::{AssertUnwindSafe, catch_unwind};

use oracledb::{Config, ErrorKind};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::options::{CONNECT_STRING_ADVICE, wallet_without_tls_error};

/// How the driver describes an address that it encrypts.
const TLS: &str = "(PROTOCOL=tcps)";

/// Returns `config` with this connect string. A wallet turns TLS on, unless the connect string asks for plain TCP,
/// which is an error.
///
/// The driver's Easy Connect parser silently drops everything from the first character that it doesn't know, so
/// `shop-test` would name the service `shop`. It also uses plain TCP for any protocol but `tcps` in lower case. So this
/// function lets the driver parse only the protocol and the hosts, and then passes it a full connect descriptor.
pub(super) fn apply(config: &Config, connect_string: &str, has_wallet: bool) -> Result<Config> {
    let config = parse_in_full(config, connect_string, if has_wallet { "tcps" } else { "tcp" })?;
    if has_wallet && !descriptor(&config).contains(TLS) {
        return Err(wallet_without_tls_error());
    }
    Ok(config)
}

/// `default_protocol` applies to an Easy Connect string that names none.
fn parse_in_full(config: &Config, connect_string: &str, default_protocol: &str) -> Result<Config> {
    // Drop the `?key=value` parameters, which the driver ignores.
    let address = connect_string.split('?').next().unwrap_or_default();
    let (protocol, rest) = address.split_once("://").unwrap_or((default_protocol, address.trim_start_matches("//")));
    let Some((hosts, path)) = rest.split_once('/').filter(|_| !connect_string.starts_with('(')) else {
        return with_lower_case_protocol(parse(config, connect_string)?);
    };
    let protocol = protocol.to_ascii_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "tcps") {
        return Err(invalid("the connect string has a protocol other than tcp or tcps"));
    }
    let (service, instance) = path.trim_end().split_once('/').unwrap_or((path.trim_end(), ""));
    let (service, server) = service.split_once(':').unwrap_or((service, ""));
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-$#".contains(c));
    if service.is_empty() || ![service, server, instance].into_iter().all(is_name) {
        return Err(invalid("the service in the connect string is missing or has invalid characters"));
    }
    // The driver skips keys with an empty value.
    let names = format!("(SERVICE_NAME={service})(SERVER={server})(INSTANCE_NAME={instance})");
    let template = parse(config, &format!("{protocol}://{hosts}/S"))?;
    parse(config, &descriptor(&template).replace("(SERVICE_NAME=S)", &names))
}

/// An alias can stand for an Easy Connect string with `TCPS://`. Only in a descriptor does the driver ignore the case.
fn with_lower_case_protocol(config: Config) -> Result<Config> {
    let descriptor = descriptor(&config);
    let is_misread = descriptor.to_uppercase().contains(&TLS.to_uppercase()) && !descriptor.contains(TLS);
    if is_misread { parse(&config, &descriptor) } else { Ok(config) }
}

/// Returns `config` without the addresses whose host names don't resolve. The driver resolves all names first, and
/// doesn't connect at all if any name fails to resolve. Returns `None` if there is nothing to remove, or if a
/// `DESCRIPTION` section would have no address left.
pub(super) fn without_unresolvable_hosts(config: &Config) -> Option<Config> {
    let original = descriptor(config);
    // The first two options forbid the use of later addresses. The driver can't parse its own output for the third.
    let must_keep_all =
        ["(FAILOVER=OFF)", "(SOURCE_ROUTE=ON)", "(HTTPS_PROXY"].iter().any(|key| original.contains(key));
    if must_keep_all || original.matches("(ADDRESS=").count() < 2 {
        return None;
    }
    let mut reduced = original.clone();
    for (start, _) in original.match_indices("(ADDRESS=") {
        let address = original[start..].split_inclusive("))").next()?;
        let host = address.split_once("(HOST=")?.1.split_once(')')?.0;
        if let Err(error) = (host, 0).to_socket_addrs() {
            logs::debug!(host, %error, "skipping a host that doesn't resolve");
            reduced = reduced.replace(address, "");
        }
    }
    // The driver skips an empty address list, but rejects one that has only options.
    let reduced = reduced.replace("(ADDRESS_LIST=(LOAD_BALANCE=ON))", "");
    (reduced != original).then(|| parse(config, &reduced).ok())?
}

/// Returns the descriptor of `config`, without the brackets around IPv6 addresses, which the driver can't read back.
fn descriptor(config: &Config) -> String {
    config.get_connect_descriptor().replace("(HOST=[", "(HOST=").replace("])(PORT=", ")(PORT=")
}

/// Lets the driver parse a connect string. Omits the driver's error, because it quotes the string, which may contain a
/// password.
fn parse(config: &Config, connect_string: &str) -> Result<Config> {
    // The parser panics on some values, such as a negative duration.
    match catch_unwind(AssertUnwindSafe(|| config.clone().set_connect_string(connect_string))) {
        Ok(Ok(config)) => Ok(config),
        Ok(Err(error)) if matches!(error.kind(), ErrorKind::TnsAliasNotFound(..) | ErrorKind::NoConfigDir) => {
            Err(invalid("this is neither a valid connect string nor an alias of a tnsnames.ora in TNS_ADMIN"))
        }
        _ => Err(invalid("the connect string is invalid")),
    }
}

fn invalid(message: &'static str) -> Error {
    Error::misconfigured(message).with_advice(CONNECT_STRING_ADVICE)
}
