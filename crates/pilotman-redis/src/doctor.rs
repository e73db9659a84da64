//! Read-only checks that a Redis is configured safely for locks.
//!
//! If the server refuses a check, the result is only a note: managed services forbid `CONFIG` and sometimes `INFO`.

use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::Result;
use pilotman_core::backend::Finding;

use crate::common::timeout::with_admin_timeout;
use crate::node::{Node, Primary};
use crate::options::{RedisNode, Topology};

mod access;
mod clock;
mod cluster;
mod cross_node;
mod identity;
mod keys;
mod membership;
mod memory;
mod persistence;
mod replication;
mod rights;
mod sentinels;
mod server_info;
mod takeover;
mod version;

use cross_node::{Facts, Server, cross_node};
use identity::Identities;
pub(crate) use identity::first_subscribed;
pub(crate) use membership::{Membership, Record};

/// How the locks use a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The locks depend on this node alone.
    Single,
    /// The node has one vote, and is quarantined after a restart.
    QuorumMember,
    /// The node has one vote, which counts even after it has lost its lock keys.
    MemberWithoutQuarantine,
}

/// The result for one node.
struct Examination {
    findings: Vec<Finding>,
    /// The facts to compare with other nodes.
    facts: Facts,
    primaries: Vec<Primary>,
}

/// The configuration that the checks depend on.
#[derive(Clone, Copy)]
struct Setup<'a> {
    spec: &'a RedisNode,
    role: Role,
}

impl Setup<'_> {
    /// Whether another server takes over when the primary fails.
    fn fails_over(&self) -> bool {
        match &self.spec.topology {
            Topology::Endpoints(endpoints) => endpoints.len() > 1,
            Topology::Client(_) | Topology::Existing(_) => false,
            Topology::Sentinel { .. } | Topology::Cluster(_) | Topology::ClusterClient(_) => true,
        }
    }

    /// Whether a write must be confirmed as saved to disk.
    fn on_disk(&self) -> bool {
        self.spec.confirm.is_some_and(|confirm| confirm.on_disk)
    }

    /// How many replicas must acknowledge a write.
    fn replicas(&self) -> u32 {
        self.spec.confirm.map_or(0, |confirm| confirm.replicas)
    }
}

/// Checks a single Redis.
pub(crate) async fn diagnose(node: &Arc<Node>) -> Result<Vec<Finding>> {
    let mut findings = examine(node, Role::Single).await?.findings;
    findings.extend(crate::dotnet::limits(&node.spec, false));
    Ok(findings)
}

/// Checks the nodes of a quorum, each given with its name, and compares them. Fails if no node can be reached.
pub(crate) async fn diagnose_quorum(
    nodes: &[(String, Arc<Node>)],
    membership: &Membership<'_>,
) -> Result<Vec<Finding>> {
    let role = |node: &Node| {
        if membership.quarantine && !node.spec.is_clustered() {
            Role::QuorumMember
        } else {
            Role::MemberWithoutQuarantine
        }
    };
    let examined = join_all(nodes.iter().map(|(_, node)| examine(node, role(node)))).await;
    if let Some(Err(error)) = examined.first()
        && examined.iter().all(|examined| examined.is_err())
    {
        return Err(error.clone());
    }
    let reached = examined.iter().filter(|examined| examined.is_ok()).count();
    let mut findings = Vec::new();
    let mut facts = Vec::new();
    let mut records = Vec::new();
    let mut identities = Identities::default();
    for ((name, node), examined) in nodes.iter().zip(examined) {
        match examined {
            Ok(mut examined) => {
                if let Some(primary) = examined.primaries.first() {
                    let run_id = examined.facts.servers.first().and_then(|server| server.run_id.clone());
                    match with_admin_timeout(node, Record::read(node, &primary.connection, run_id)).await {
                        Ok(record) => records.extend(record.map(|record| (name, record))),
                        Err(error) => {
                            let message = format!("can't read the membership record: {error}");
                            examined.findings.push(Finding::note("membership", message));
                        }
                    }
                }
                // Give two entries for the same server the same run id, so that `cross_node` reports the duplicate.
                let may_subscribe = !node.spec.is_clustered() && !node.spec.is_existing();
                if let (true, Some(primary), Some(server)) =
                    (may_subscribe, examined.primaries.pop(), examined.facts.servers.first_mut())
                    && let Err(error) =
                        with_admin_timeout(node, identities.assign(node, primary.connection, &mut server.run_id)).await
                {
                    let message = format!("can't check whether this server is listed twice: {error}");
                    findings.push(Finding::note("same-server", message).at(name));
                }
                let named = |finding: Finding| if finding.node.is_some() { finding } else { finding.at(name) };
                findings.extend(examined.findings.into_iter().map(named));
                facts.push((name.clone(), examined.facts));
            }
            Err(error) => {
                let message = format!("can't query this node: {error}");
                findings.push(Finding::problem("answer", message).advice("it has no vote until it is back").at(name));
            }
        }
    }
    let without_vote = membership.check(&records, reached == nodes.len());
    let voting = reached - without_vote.len();
    findings.extend(without_vote);
    findings.extend(cross_node(&facts));
    findings.extend(nodes.first().and_then(|(_, node)| crate::dotnet::limits(&node.spec, true)));
    findings.push(majority_finding(nodes.len(), reached, voting));
    Ok(findings)
}

/// Reports whether a majority can vote, and whether the quorum can survive another node failure.
fn majority_finding(nodes: usize, reached: usize, voting: usize) -> Finding {
    let needed = nodes / 2 + 1;
    let (verb, remedy) = if voting < reached {
        ("can vote", "start any missing nodes, and see the membership findings")
    } else {
        ("answer", "start the nodes that are missing")
    };
    let message = format!("{voting} of {} {verb}, and {needed} are needed", count(nodes, "node"));
    match nodes {
        _ if voting < needed => {
            Finding::problem("quorum", format!("{message}: no lock can be acquired")).advice(remedy)
        }
        1 => Finding::warning("quorum", "a quorum of one node tolerates no failure")
            .advice("use three or five independent nodes"),
        _ if voting == needed => Finding::warning("quorum", format!("{message}: one more failure stops all locks"))
            .advice(if voting < nodes { remedy } else { "use three or five nodes" }),
        _ if nodes.is_multiple_of(2) => {
            Finding::note("quorum", format!("{message}: no more failures are tolerated than with {} nodes", nodes - 1))
                .advice("use an odd number of nodes")
        }
        _ => Finding::fine("quorum", message),
    }
}

/// Checks one node. Fails if it can't be reached.
async fn examine(node: &Arc<Node>, role: Role) -> Result<Examination> {
    let setup = Setup { spec: &node.spec, role };
    let primaries = node.primaries().await?;
    let topology_checks = async {
        let mut findings = check_listed_servers(node).await;
        findings.extend(sentinels::check(node).await);
        findings.extend(cluster::check(node, &primaries).await);
        findings.extend(takeover::check(node, &primaries).await);
        findings
    };
    let primary_checks = join_all(primaries.iter().map(|primary| async move {
        let result = with_admin_timeout(node, check_primary(setup, primary)).await;
        (primary.connection.server.as_str(), result)
    }));
    let (mut findings, primary_checks) = tokio::join!(topology_checks, primary_checks);
    let mut facts = Facts::default();
    for (server, result) in primary_checks {
        match result {
            Ok((found, server_facts)) => {
                findings.extend(found.into_iter().map(|finding| finding.at(server)));
                facts.servers.push(server_facts);
            }
            // Carry on, so that the other primaries are still reported.
            Err(error) if node.spec.is_clustered() => {
                let found = Finding::problem("answer", format!("can't query this primary: {error}"));
                findings.push(
                    found
                        .at(server)
                        .advice("check that it runs and accepts this login; locks in its slots are unavailable"),
                );
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Examination { findings, facts, primaries })
}

async fn check_primary(setup: Setup<'_>, primary: &Primary) -> Result<(Vec<Finding>, Server)> {
    let connection = &primary.connection;
    connection.ensure_reachable(setup.spec).await?;
    let login = access::login(primary).await?;
    let user = login.as_ref().and_then(|login| login.user.as_deref()).unwrap_or("default");
    let (server_info, clock, rights, is_default_user_open, due_keys, ips) = tokio::join!(
        server_info::ask(connection),
        clock::measure(connection),
        rights::check(setup.spec, primary, user),
        access::is_default_user_open(connection),
        keys::count_due(setup, connection),
        // An existing connection doesn't reveal its address.
        async { if setup.spec.is_existing() { Vec::new() } else { cross_node::addresses(&connection.server).await } },
    );
    let server_info = server_info?;
    let clock = clock?;
    let is_default_user_open = is_default_user_open?;
    let mut findings = server_info.refused_checks(setup.role);
    findings.extend(version::check(setup, &server_info));
    findings.extend(cluster::check_scheme(setup.spec, &server_info));
    findings.extend(cluster::check_shard(setup.spec, connection).await?);
    findings.extend(rights?);
    findings.extend(memory::check(&server_info));
    findings.extend(keys::check(setup, primary.database, &server_info, due_keys?));
    findings.extend(persistence::check(setup, &server_info));
    findings.extend(replication::check(setup, &server_info));
    findings.extend(takeover::writable_replica(&server_info).filter(|_| setup.fails_over() && setup.replicas() == 0));
    replication::verify_min_replicas(setup, connection, &mut findings).await;
    findings.extend(clock.map(clock::offset_finding));
    findings.extend(access::check(primary.tls, login.as_ref(), &server_info, is_default_user_open, &ips));
    let server_facts = Server {
        ips,
        run_id: server_info.info("run_id").map(str::to_owned),
        version: version::display_name(&server_info),
        clock,
    };
    Ok((findings, server_facts))
}

/// Checks the configured endpoints other than the primary.
async fn check_listed_servers(node: &Arc<Node>) -> Vec<Finding> {
    let roles = node.endpoint_roles().await;
    roles
        .into_iter()
        .filter_map(|(server, is_primary)| match is_primary {
            // The primary has its own checks.
            Ok(true) => None,
            Ok(false) => Some(Finding::fine("role", "a replica, which is used after its promotion").at(server)),
            Err(error) => Some(
                Finding::warning("answer", format!("can't query this listed server: {error}"))
                    .advice("start it, or take it off the list if it is gone for good")
                    .at(server),
            ),
        })
        .collect()
}

/// Formats a count with its noun: `1 replica`, `2 replicas`.
fn count(number: usize, noun: &str) -> String {
    match number {
        1 => format!("1 {noun}"),
        _ => format!("{number} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{Fine, Note, Problem, Warning};

    use super::*;

    #[test]
    fn quorum_should_tolerate_a_failed_node() {
        for (nodes, reached, severity) in [
            (1, 1, Warning),
            (2, 2, Warning),
            (3, 3, Fine),
            (3, 2, Warning),
            (3, 1, Problem),
            (4, 4, Note),
            (4, 3, Warning),
            (5, 4, Fine),
            (5, 3, Warning),
            (5, 2, Problem),
        ] {
            assert_eq!(majority_finding(nodes, reached, reached).severity, severity, "{reached} of {nodes}");
        }
        assert!(majority_finding(4, 4, 4).what.contains("than with 3 nodes"));
    }
}
