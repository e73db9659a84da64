//! Compares the nodes of a quorum. Nodes on one machine or one server fail together.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use pilotman_core::backend::Finding;

use super::clock::{self, LARGE_OFFSET, NOTABLE_OFFSET, Offset};

/// The time limit for resolving a host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The facts about one node.
#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// The node's primary, or all primaries if the node is a cluster.
    pub(super) servers: Vec<Server>,
}

/// The facts about one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    /// The addresses of its machine; empty if unknown.
    pub(super) ips: Vec<IpAddr>,
    pub(super) run_id: Option<String>,
    pub(super) version: Option<String>,
    pub(super) clock: Option<Offset>,
}

/// The host of `host:port`; `None` for the path of a socket, which is on this machine.
pub(super) fn host(server: &str) -> Option<&str> {
    if server.starts_with('/') { None } else { server.rsplit_once(':').map(|(host, _)| host) }
}

/// Returns the IP addresses of a server.
pub(super) async fn addresses(server: &str) -> Vec<IpAddr> {
    let Some(host) = host(server) else { return vec![IpAddr::from([127, 0, 0, 1])] };
    if let Ok(ip) = host.parse() {
        return vec![ip];
    }
    match tokio::time::timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, 0))).await {
        Ok(Ok(found)) => found.map(|address| address.ip()).collect(),
        // A host that can't be resolved is never reported as sharing a machine.
        _ => Vec::new(),
    }
}

/// Compares the nodes of a quorum, each given with its name.
pub(super) fn cross_node(nodes: &[(String, Facts)]) -> Vec<Finding> {
    let mut findings = same_servers(nodes);
    findings.extend(same_machines(nodes));
    findings.extend(clocks(nodes));
    findings.extend(versions(nodes));
    findings
}

/// Groups the nodes by a property of their servers, and returns the groups of two or more.
fn group_by<K: Ord>(nodes: &[(String, Facts)], keys_for: impl Fn(&Server) -> Vec<K>) -> Vec<(K, Vec<&str>)> {
    let mut groups: BTreeMap<K, BTreeSet<usize>> = BTreeMap::new();
    for (nth, (_, facts)) in nodes.iter().enumerate() {
        for key in facts.servers.iter().flat_map(&keys_for) {
            groups.entry(key).or_default().insert(nth);
        }
    }
    let shared = groups.into_iter().filter(|(_, group)| group.len() > 1);
    shared.map(|(key, group)| (key, group.into_iter().map(|nth| nodes[nth].0.as_str()).collect())).collect()
}

fn same_servers(nodes: &[(String, Facts)]) -> Vec<Finding> {
    let shared = group_by(nodes, |server| server.run_id.iter().filter(|id| !id.is_empty()).cloned().collect());
    let found = shared.into_iter().map(|(_, group)| {
        Finding::problem(
            "same-server",
            format!("{} are the same server, which would have two votes", group.join(" and ")),
        )
        .advice("name each server once")
    });
    found.collect()
}

fn same_machines(nodes: &[(String, Facts)]) -> Vec<Finding> {
    let machine = |ip: &IpAddr| match ip.to_canonical() {
        ip if ip.is_loopback() => IpAddr::from([127, 0, 0, 1]),
        ip => ip,
    };
    let shared = group_by(nodes, |server| server.ips.iter().map(machine).collect());
    // Report a machine with two addresses only once.
    let mut reported = BTreeSet::new();
    let found = shared.into_iter().filter(|(_, group)| reported.insert(group.clone())).map(|(ip, group)| {
        let machine = if ip.is_loopback() { "this machine".to_owned() } else { format!("one machine ({ip})") };
        Finding::warning("same-machine", format!("{} are on {machine}, so they fail together", group.join(", ")))
            .advice("run each node on a machine of its own")
    });
    found.collect()
}

fn clocks(nodes: &[(String, Facts)]) -> Option<Finding> {
    let offsets: Vec<(&str, Offset)> = nodes
        .iter()
        .flat_map(|(name, facts)| facts.servers.iter().filter_map(|server| Some((name.as_str(), server.clock?))))
        .collect();
    let mut largest: Option<(i64, &str, &str)> = None;
    for (at, (name, one)) in offsets.iter().enumerate() {
        for (other_name, other) in offsets[at + 1..].iter().filter(|(other_name, _)| other_name != name) {
            let apart = one.ahead.saturating_sub(other.ahead).saturating_abs();
            // The clocks differ by at least this much, even if both measurements are off by their whole margin.
            let min_offset = apart.saturating_sub(one.margin.saturating_add(other.margin)).max(0);
            let (ahead, behind) = if one.ahead >= other.ahead { (*name, *other_name) } else { (*other_name, *name) };
            if largest.is_none_or(|(largest, ..)| min_offset > largest) {
                largest = Some((min_offset, ahead, behind));
            }
        }
    }
    let (apart, ahead, behind) = largest?;
    let message = format!("the clock of {ahead} is {} or more ahead of that of {behind}", clock::format_micros(apart));
    let advice = "synchronise all clocks with NTP, by slewing: a step forward ends leases early, and tokens are \
                  based on the time";
    Some(match apart {
        apart if apart > LARGE_OFFSET => Finding::problem("clock-difference", message).advice(advice),
        apart if apart > NOTABLE_OFFSET => Finding::warning("clock-difference", message).advice(advice),
        _ => Finding::fine("clock-difference", "the nodes' clocks agree to within a tenth of a second"),
    })
}

fn versions(nodes: &[(String, Facts)]) -> Option<Finding> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (name, facts) in nodes {
        for version in facts.servers.iter().filter_map(|server| server.version.as_deref()) {
            groups.entry(version).or_default().insert(name);
        }
    }
    if groups.len() < 2 {
        return None;
    }
    let each: Vec<String> = groups
        .iter()
        .map(|(version, names)| format!("{version} at {}", names.iter().copied().collect::<Vec<_>>().join(", ")))
        .collect();
    Some(Finding::note("versions", format!("the nodes differ in version: {}", each.join("; "))))
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{self, Fine, Note, Problem, Warning};

    use super::*;

    fn node(name: &str, ip: &str, run_id: &str, version: &str, ahead: i64) -> (String, Facts) {
        let server = Server {
            ips: vec![ip.parse().unwrap()],
            run_id: Some(run_id.to_owned()),
            version: Some(version.to_owned()),
            clock: Some(Offset { ahead, margin: 1_000 }),
        };
        (name.to_owned(), Facts { servers: vec![server] })
    }

    fn found(nodes: &[(String, Facts)]) -> Vec<(&'static str, Severity)> {
        cross_node(nodes).iter().map(|found| (found.about, found.severity)).collect()
    }

    #[test]
    fn separate_nodes_with_close_clocks_are_fine() {
        let nodes = [node("a", "10.0.0.1", "1", "7", 0), node("b", "10.0.0.2", "2", "7", 50_000)];
        assert_eq!(found(&nodes), [("clock-difference", Fine)]);
        assert_eq!(found(&nodes[..1]), []);
        assert_eq!(found(&[]), []);
        // The second node has no facts.
        let unknown = [nodes[0].clone(), ("b".to_owned(), Facts::default())];
        assert_eq!(found(&unknown), []);
    }

    #[test]
    fn one_server_or_machine_under_two_names_is_reported() {
        let twice = [node("a", "10.0.0.1", "1", "7", 0), node("b", "10.0.0.2", "1", "7", 0)];
        assert_eq!(found(&twice), [("same-server", Problem), ("clock-difference", Fine)]);
        let loopback = [
            node("a", "127.0.0.1", "1", "7", 0),
            node("b", "::1", "2", "7", 0),
            node("c", "::ffff:127.0.0.2", "3", "7", 0),
        ];
        assert_eq!(found(&loopback), [("same-machine", Warning), ("clock-difference", Fine)]);
        assert!(cross_node(&loopback)[0].what.contains("a, b, c are on this machine"), "{:?}", cross_node(&loopback));
        let mut dual_stack = [node("a", "10.0.0.1", "1", "7", 0), node("b", "10.0.0.1", "2", "7", 0)];
        for (_, facts) in &mut dual_stack {
            facts.servers[0].ips.push("fd00::1".parse().unwrap());
        }
        assert_eq!(found(&dual_stack), [("same-machine", Warning), ("clock-difference", Fine)]);
        // The primaries of one cluster have one vote between them, so sharing a machine is not reported.
        let mut cluster = node("a", "10.0.0.1", "1", "7", 0);
        cluster.1.servers.extend(node("", "10.0.0.1", "2", "7", 0).1.servers);
        assert_eq!(found(&[cluster]), []);
    }

    #[test]
    fn clocks_and_versions_are_compared() {
        for (ahead, severity) in
            [(102_000, Fine), (103_000, Warning), (-103_000, Warning), (1_003_000, Problem), (i64::MIN, Problem)]
        {
            let nodes = [node("a", "10.0.0.1", "1", "7", 0), node("b", "10.0.0.2", "2", "7", ahead)];
            assert_eq!(found(&nodes), [("clock-difference", severity)], "{ahead}");
        }
        let nodes = [
            node("a", "10.0.0.1", "1", "Redis 7.0.15", 0),
            node("b", "10.0.0.2", "2", "Redis 7.0.15", -5_000_000),
            node("c", "10.0.0.3", "3", "Valkey 8.1.1", 0),
        ];
        assert_eq!(found(&nodes), [("clock-difference", Problem), ("versions", Note)]);
        let findings = cross_node(&nodes);
        assert!(findings[0].what.contains("a is 4 s or more ahead of that of b"), "{findings:?}");
        assert!(findings[1].what.ends_with("Redis 7.0.15 at a, b; Valkey 8.1.1 at c"), "{findings:?}");
    }

    #[tokio::test]
    async fn the_machine_of_a_server_is_found() {
        assert_eq!(addresses("10.0.0.1:6379").await, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(addresses("::1:6379").await, ["::1".parse::<IpAddr>().unwrap()]);
        assert!(addresses("/run/redis.sock").await[0].is_loopback());
        // The resolver rejects an empty label without sending a query.
        assert!(addresses("no-such-host..invalid:1").await.is_empty());
    }
}
