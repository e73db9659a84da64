//! Reduces a URL to the parts that name its servers, so that nested `pilotman` commands can tell whether they use the
//! same servers.

use super::namespace;
use super::secret::decoded;

/// Options that can select different locks without changing the physical name. [`namespace::options`] handles the
/// others. `prefix` is listed because the *redlock* backend reports only the physical name on its first node, which
/// doesn't show another node's prefix.
const SELECTING_OPTIONS: [&str; 7] = ["key-format", "layout", "prefix", "rw", "semaphore", "server-name", "wallet"];

/// The options of a StackExchange.Redis connection string that select a server or database.
const SELECTING_CONNECTION_OPTIONS: [&str; 4] = ["defaultdatabase", "servicename", "ssl", "sslhost"];

/// Returns the servers of a valid URL, sorted. Omits passwords, and options that only tune the client.
pub(super) fn servers(url: &str) -> String {
    let mut options = Vec::new();
    let (scheme, user, mut hosts, path): (_, _, Vec<&str>, _) = match url.split_once("://") {
        // A connection string's password may contain `://`.
        Some((scheme, rest)) if !scheme.contains('=') => {
            let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
            options.extend(query.split('&').filter_map(selecting_option));
            let (authority, path) = address.split_at(address.find('/').unwrap_or(address.len()));
            let (login, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
            // On SQL backends, the user name matters: it selects the default database, and a pooler may route by it.
            let ignores_user = ["red", "valkey", "zookeeper"].iter().any(|family| scheme.starts_with(family));
            let user = if ignores_user { "" } else { login.split(':').next().unwrap_or_default() };
            (scheme, user, hosts.split(',').collect(), path)
        }
        _ => {
            let items = url.split(',').map(str::trim).filter(|item| !item.is_empty());
            options.extend(items.clone().filter_map(|item| {
                let (key, value) = item.split_once('=')?;
                let key = key.trim().to_lowercase();
                SELECTING_CONNECTION_OPTIONS.contains(&key.as_str()).then(|| format!("{key}={value}"))
            }));
            ("redis", "", items.take_while(|item| !item.contains('=')).collect(), "")
        }
    };
    hosts.sort_unstable();
    options.sort_unstable();
    format!("{} {options:?}", canonical(&format!("{scheme}://{user}@{}{path}", hosts.join(","))))
}

fn selecting_option(pair: &str) -> Option<String> {
    let (key, value) = pair.split_once('=')?;
    let (key, value) = (decoded(key).to_lowercase(), decoded(value));
    if key == "node" {
        return Some(format!("node={} {:?}", servers(&value), namespace::options(&value)));
    }
    SELECTING_OPTIONS.contains(&key.as_str()).then(|| format!("{key}={value}"))
}

/// Normalizes a server's URL: replaces a scheme alias, and drops the path if it makes no difference to which locks are
/// used.
pub(super) fn canonical(server: &str) -> String {
    let Some((scheme, address)) = server.split_once("://") else { return server.to_owned() };
    let scheme = match scheme {
        "mariadb" => "mysql",
        "postgresql" => "postgres",
        "sqlserver" => "mssql",
        "valkey" => "redis",
        "valkeys" => "rediss",
        other => other,
    };
    let address = match scheme {
        // All databases of a MySQL server share its locks.
        "mysql" => address.split(['/', '?']).next(),
        _ => address.strip_suffix("/0").filter(|_| scheme.starts_with("redis")),
    }
    .unwrap_or(address);
    format!("{scheme}://{address}").trim_end_matches('/').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parts_that_select_other_locks_count() {
        for (one, other, is_same) in [
            ("redis://job:s3cret@h:1", "redis://job@h:1?password-file=/p", true),
            ("redis://:s3cret@h:1/0", "valkey://h:1?user=job&password-env=P", true),
            ("redis://h:1", "h:1", true),
            ("redis://h:1", "h:1,password=a://b@c?d,abortConnect=false", true),
            ("redis://h:1", "h:1,defaultDatabase=1", false),
            ("h:1,serviceName=a", "h:1,serviceName=b", false),
            ("redis://u:p@h:1", "redis://u:p@h:2", false),
            ("redis://h/1", "redis://h/2", false),
            ("redis+unix:///a", "redis+unix:///b", false),
            ("redis-sentinel://a,b/x", "redis-sentinel://b,a/y", false),
            ("postgres://job:s3cret@h/db", "postgresql://job@h/db", true),
            ("postgres://a:p@h", "postgres://b:p@h", false),
            ("postgres://?host=/a", "postgres://?host=/a&heartbeat=3s", true),
            ("mysql://job:s3cret@h/a", "mariadb://job@h/b", true),
            ("redlock://a,b,c", "redlock://:p@c,b,a", true),
            ("redlock://a,b,c", "redlock://a,b,d", false),
            ("redlock://?node=a:1&node=b:1", "redlock://?node=redis%3A%2F%2F%3Ap%40b%3A1&node=a:1&lease=10s", true),
            ("redlock://?node=redis://:p@a", "redlock://?node=redis://:p@b", false),
            ("redlock://?node=redis://a%3Fdb%3D1", "redlock://?node=redis://a%3Fdb%3D2", false),
            ("redlock://?node=a:1&node=redis://b%3Fprefix%3Dx", "redlock://?node=a:1&node=redis://b", false),
        ] {
            assert_eq!(servers(one) == servers(other), is_same, "{one} and {other}");
            assert!(!servers(one).contains("s3cret"), "{one}");
        }
    }
}
