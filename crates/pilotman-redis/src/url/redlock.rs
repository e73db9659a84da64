//! Parses `redlock://` URLs.

use std::sync::Arc;

use pilotman_core::address::{Address, UrlFormat};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};

use super::{LOGIN_OPTIONS, NODE_OPTIONS, RW, URL_FORMAT};
use crate::{RedisNode, Redlock, RedlockBackend};

const HOSTS_ADVICE: &str = "write it as in redlock://10.0.0.1,10.0.0.2,10.0.0.3";
const NODES_ADVICE: &str =
    "write redlock://?node=…&node=…, each with the percent-encoded URL of a Redis, such as redis%3A%2F%2F10.0.0.1";

/// The forms and options of `redlock://` URLs.
pub const REDLOCK_URL_FORMAT: UrlFormat = UrlFormat {
    kind: "redlock",
    schemes: &["redlock", "redlocks"],
    forms: &[
        (
            "redlock://[[USER]:PASSWORD@]HOST[:PORT],HOST[:PORT],…[/DB]",
            "A quorum of servers with the same options. All options of `redis://` apply to each. `redlocks://` uses \
             TLS.",
        ),
        (
            "redlock://?node=URL&node=URL&…",
            "A quorum of servers, replica sets and clusters, each with its own options.",
        ),
    ],
    options: &[OPTIONS, LOGIN_OPTIONS, NODE_OPTIONS],
    parse: Address::parse_with_hosts,
    create: |address| Ok(Arc::new(RedlockBackend::new(quorum(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The percent-encoded address of one node: `redis://`, `redis-sentinel://` or another form. Repeat it for each
    /// node.
    NODE = "node";
    /// The longest lease that callers may set, and the length of a quarantine.
    LONGEST_LEASE = "longest-lease" | "max-lease", default "60 s";
    /// `false`: a node votes at once after a restart, a promotion, a loss of data or a step of its clock.
    QUARANTINE = "quarantine", default "`true`";
    /// Allows semaphores.
    SEMAPHORES = "semaphores", default "`false`";
    /// The name under which the nodes store their membership of this quorum.
    QUORUM_NAME = "quorum-name", default "derived from the addresses";
    /// The share of time for which a contended mutex stays free for programs that poll, such as `20%`. Set it for the
    /// quorum, not for a single `node`.
    LEAVE_FREE = "leave-free", default "0";
}

impl Redlock {
    /// Returns the options that a URL sets. [`REDLOCK_URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        REDLOCK_URL_FORMAT.read(url, quorum)
    }
}

/// Returns the quorum that an address describes.
fn quorum(address: &mut Address) -> Result<Redlock> {
    let query = &mut address.query;
    let urls: Vec<String> = query.take_all(NODE).into_iter().map(|(_, url)| url).collect();
    let longest_lease = query.take_duration(LONGEST_LEASE)?;
    let quarantine = query.take_bool(QUARANTINE)?;
    let semaphores = query.take_bool(SEMAPHORES)?;
    let name = query.take(QUORUM_NAME);
    let leave_free = query.take_share(LEAVE_FREE)?;
    let dotnet_rw = query.take_dotnet(RW)?;
    let nodes = if urls.is_empty() { nodes_from_hosts(address)? } else { nodes_from_urls(address, &urls)? };

    let mut redlock = Redlock::new(nodes);
    if let Some(lease) = longest_lease {
        redlock = redlock.longest_lease(lease);
    }
    if let Some(on) = quarantine {
        redlock = redlock.quarantine(on);
    }
    if let Some(on) = semaphores {
        redlock = redlock.semaphores(on);
    }
    if dotnet_rw {
        redlock = redlock.dotnet_rw(true);
    }
    if let Some(name) = name {
        redlock = redlock.name(name);
    }
    if let Some(percent) = leave_free {
        redlock = redlock.leave_free(percent);
    }
    Ok(redlock)
}

/// Returns a node for each host, all with the same options.
fn nodes_from_hosts(address: &mut Address) -> Result<Vec<RedisNode>> {
    let scheme = address.url.scheme().to_owned();
    let is_tls = scheme == "redlocks";
    address.check_path_after_hosts()?;
    let hosts = address.hosts()?;
    if hosts == [""] {
        let error = Error::misconfigured(format!("this {scheme}:// URL names no host and no node"));
        return Err(error.with_advice(format!("{HOSTS_ADVICE}; for nodes that differ, {NODES_ADVICE}")));
    }
    let db = super::database(&scheme, address.segments()?.into_iter())?;
    let original_query = address.query.clone();
    let mut nodes = Vec::new();
    for host in hosts {
        // Parsing consumes the options, so each node needs a fresh copy of the query.
        address.query = original_query.clone();
        nodes.push(super::with_options(RedisNode::endpoint(host)?, address, db.clone(), is_tls)?);
    }
    Ok(nodes)
}

/// Returns a node for each URL.
fn nodes_from_urls(address: &Address, urls: &[String]) -> Result<Vec<RedisNode>> {
    let scheme = address.url.scheme();
    let conflict = |part: &str| {
        Err(Error::misconfigured(format!("this {scheme}:// URL has both {part} and node=…")).with_advice(format!(
            "list all hosts before the question mark, or {NODES_ADVICE}, and put the options of each \
             node in its URL"
        )))
    };
    if scheme == "redlocks" {
        return Err(Error::misconfigured("redlocks:// turns on TLS for hosts, but nodes have their own URLs")
            .with_advice("write redlock://?node=…, and rediss:// for the nodes with TLS"));
    }
    if address.hosts()? != [""] {
        return conflict("hosts");
    }
    if !address.segments()?.is_empty() {
        return conflict("a path");
    }
    if let Some(option) = address.query.first_remaining() {
        let error = Error::misconfigured(format!("{option} does not apply to the quorum itself"));
        let known = address.query.known_names().join(", ");
        return Err(error.with_advice(format!("write it into the URL of each node; the quorum's options are {known}")));
    }
    let nodes = urls.iter().enumerate();
    nodes.map(|(index, url)| node(url).map_err(|error| with_node_number(index + 1, &error))).collect()
}

fn node(url: &str) -> Result<RedisNode> {
    let mut address = URL_FORMAT.address(url)?;
    address.query.refuse_lock_options("write it beside node=…")?;
    let node = super::node(&mut address)?;
    address.query.finish()?;
    Ok(node)
}

/// Identifies the node by its position, because its URL may contain a secret.
fn with_node_number(number: usize, error: &Error) -> Error {
    Error::new(error.kind(), format!("node {number} of the quorum")).with_source(error.clone())
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = REDLOCK_URL_FORMAT.address(url)?;
    let mut location = super::location(&mut address);
    for (_, url) in address.query.take_all(NODE) {
        let node = super::identity(&url)?;
        location.selectors.push(format!("node={} {:?}", node.servers[0], node.options));
    }
    Ok(location.identity([super::database_option(&mut address)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Redlock> {
        let mut address = REDLOCK_URL_FORMAT.address(text)?;
        // `from_url` would refuse lock options such as `lease`.
        address.query.take_lock_options()?;
        let quorum = quorum(&mut address)?;
        address.query.finish()?;
        Ok(quorum)
    }

    /// Asserts that the URL `text` sets the same options as `quorum`, by comparing their `Debug` output.
    #[track_caller]
    fn assert_parses(text: &str, quorum: Redlock) {
        assert_eq!(format!("{:?}", read(text).unwrap()), format!("{quorum:?}"), "{text}");
    }

    fn nodes(addresses: &[&str], options: impl Fn(RedisNode) -> RedisNode) -> Redlock {
        Redlock::new(addresses.iter().map(|address| options(RedisNode::endpoint(address).unwrap())))
    }

    #[test]
    fn options_apply_to_all_hosts() {
        assert_parses("redlock://a:1,b,[::1]:3", nodes(&["a:1", "b", "[::1]:3"], |node| node));
        assert_parses("redlock://a", nodes(&["a"], |node| node));
        assert_parses("redlock://a,b,c/4", nodes(&["a", "b", "c"], |node| node.database(4)));
        assert_parses("redlock://a,b,c?db=4&names=exact&lease=5s", nodes(&["a", "b", "c"], |node| node.database(4)));
        let format = |node: RedisNode| node.key_format("redlock:{}").unwrap();
        assert_parses("redlock://a,b,c?key-format=redlock:{}", nodes(&["a", "b", "c"], format));
        assert_parses("redlock://a,b,c?prefix=redlock:", nodes(&["a", "b", "c"], format));
        let secured = |node: RedisNode| node.username("us/er").password("x").tls(true);
        assert_parses("redlocks://us%2Fer:p%40ss@a:1,b:2,c:3", nodes(&["a:1", "b:2", "c:3"], secured));
        assert_parses("redlocks://a:1,b:2,c:3?username=us/er&password=x", nodes(&["a:1", "b:2", "c:3"], secured));
        let limit = std::time::Duration::from_millis(300);
        let confirmed = |node: RedisNode| node.wait_replicas(1, limit);
        assert_parses("redlock://a,b?wait-replicas=1&wait-timeout=300ms", nodes(&["a", "b"], confirmed));
    }

    #[test]
    fn each_node_can_have_its_own_url() {
        let first = || RedisNode::endpoint("a:1").unwrap().username("u").password("x").database(3);
        let second = || RedisNode::endpoint("b:2").unwrap().tls(true).key_format("redlock:{}").unwrap();
        let third = || RedisNode::sentinel(["c:3", "d"], "my master").unwrap();
        let fourth = || RedisNode::cluster(["e"]).unwrap();
        let fifth = || RedisNode::endpoint("/run/my redis.sock").unwrap();
        assert_parses(
            "redlock://?node=redis%3A%2F%2Fu%3Ap%2540%26ss%40a%3A1%2F3&node=rediss%3A%2F%2Fb%3A2%3Fkey-format%3Dredlock%3A%7B%7D\
             &node=redis-sentinel%3A%2F%2Fc%3A3%2Cd%2Fmy%2520master&lease=10s&node=redis-cluster%3A%2F%2Fe\
             &node=redis%2Bunix%3A%2F%2F%2Frun%2Fmy%2520redis.sock",
            Redlock::new([first(), second(), third(), fourth(), fifth()]),
        );
        // Encoding is optional where the URL is unambiguous, and a node accepts every form of Redis address.
        assert_parses(
            "redlock://?node=redis://u:p@a:1/3&node=rediss://b:2?key-format=redlock:{}&node=c:3",
            Redlock::new([first(), second(), RedisNode::endpoint("c:3").unwrap()]),
        );
        assert_parses("redlock:///?node=a:1,user=u,password=x,defaultDatabase=3", Redlock::new([first()]));
    }

    #[test]
    fn passwords_of_nodes_are_decoded_twice() {
        let mut address = Address::parse("redlock://?node=redis%3A%2F%2F:a%252Bb%2Bc%40h").unwrap();
        let url = address.query.take(NODE).unwrap();
        assert_eq!(Address::parse(&url).unwrap().password().unwrap().as_deref(), Some("a+b+c"));
    }

    #[test]
    fn quorum_options_match_typed_options() {
        let defaults = || nodes(&["a", "b", "c"], |node| node);
        let limit = std::time::Duration::from_secs(120);
        assert_parses("redlock://a,b,c?longest-lease=2m", defaults().longest_lease(limit));
        assert_parses("redlock://a,b,c?max-lease=2m", defaults().longest_lease(limit));
        assert_parses("redlock://a,b,c?quarantine=false", defaults().quarantine(false));
        assert_parses("redlock://a,b,c?semaphores", defaults().semaphores(true));
        assert_parses("redlock://a,b,c?rw=dotnet", defaults().dotnet_rw(true));
        assert_parses("redlock://?node=a:6379&node=b:6379&node=c:6379&rw=dotnet", defaults().dotnet_rw(true));
        assert_parses("redlock://a,b,c?quorum-name=orders", defaults().name("orders"));
        assert_parses("redlock://a,b,c?leave-free=20%", defaults().leave_free(20));
        let all = || defaults().longest_lease(limit).quarantine(false).semaphores(true).name("orders");
        let options = "longest-lease=2m&quarantine=0&semaphores=1&quorum-name=orders";
        assert_parses(&format!("redlock://a,b,c?{options}"), all());
        assert_parses(&format!("redlock://?node=a:6379&node=b:6379&{options}&node=c:6379"), all());
    }
}
