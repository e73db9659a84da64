//! Checks that a cluster serves all slots and survives a failed server.

use std::collections::HashMap;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::Finding;
use pilotman_core::unstable::logs;

use super::count;
use super::server_info::{ServerInfo, lines, text, unless_refused};
use crate::common::timeout::with_admin_timeout;
use crate::node::{Node, Primary, ServerConnection};
use crate::options::RedisNode;
use crate::slots::SLOTS;

/// The smallest cluster that keeps a majority when one primary fails.
const MIN_PRIMARIES: usize = 3;

/// Checks the cluster as a whole. Returns no findings unless `node` is configured as a cluster.
pub(super) async fn check(node: &Arc<Node>, primaries: &[Primary]) -> Vec<Finding> {
    if !node.spec.is_clustered() {
        return Vec::new();
    }
    let mut cmd = redis::cmd("CLUSTER");
    cmd.arg("INFO");
    for primary in primaries {
        let query = async { unless_refused(primary.connection.ask(&cmd).await) };
        match with_admin_timeout(node, query).await {
            Ok(Some(info)) => {
                return report(&text(&info).map(|text| lines(&text)).unwrap_or_default(), primaries.len());
            }
            Ok(None) => {
                let message = "CLUSTER INFO is not allowed, so the cluster's state was not checked";
                return vec![Finding::note("cluster", message).advice("allow this user +cluster|info")];
            }
            // The next primary may answer.
            Err(error) => {
                logs::debug!(%error, server = primary.connection.server, "can't query the cluster's state")
            }
        }
    }
    vec![
        Finding::problem("cluster", "no primary of the cluster reported its state")
            .advice("check that the cluster's servers run"),
    ]
}

/// Reports the slots that are being moved away from a primary, and replicas that would never replace it. A server lists
/// only its own moves.
pub(super) async fn check_shard(spec: &RedisNode, primary: &ServerConnection) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    if !spec.is_clustered() {
        return Ok(findings);
    }
    let nodes = unless_refused(primary.ask(redis::cmd("CLUSTER").arg("NODES")).await)?;
    let nodes = nodes.as_ref().and_then(text).unwrap_or_default();
    let moving = nodes.matches("->-").count();
    if moving > 0 {
        let message = format!("it is moving {} to another server, and serves no locks there", count(moving, "slot"));
        let advice = "if the move was interrupted: redis-cli --cluster fix";
        findings.push(Finding::warning("cluster-slots", message).advice(advice));
    }
    // Each line begins with a node's id, its address, its flags, and the id of its primary.
    let has_flag = |line: &str, flag| line.split(' ').nth(2).is_some_and(|flags| flags.contains(flag));
    let id = nodes.lines().find(|line| has_flag(line, "myself")).and_then(|line| line.split(' ').next());
    let mut replicas = nodes.lines().filter(|line| id.is_some() && line.split(' ').nth(3) == id).peekable();
    if replicas.peek().is_some() && replicas.all(|line| has_flag(line, "nofailover")) {
        // Only a note, because a program outside the cluster may start failovers.
        let message = "all its replicas have cluster-replica-no-failover yes, so none takes over by itself";
        findings.push(Finding::note("replicas", message).advice("set it to no, unless something else promotes them"));
    }
    Ok(findings)
}

/// Reports a server that belongs to a cluster, but is addressed as a single server.
pub(super) fn check_scheme(spec: &RedisNode, server_info: &ServerInfo) -> Option<Finding> {
    if spec.is_clustered() || server_info.info("cluster_enabled") != Some("1") {
        return None;
    }
    // A hash tag in the prefix puts all keys into one slot.
    let finding = if spec.key_format.internal_prefix().contains('{') {
        Finding::warning("cluster", "this server is a cluster node: locks work only while it has their slot")
    } else {
        Finding::problem("cluster", "this server is a cluster node, so locks are refused (CROSSSLOT)")
    };
    Some(finding.advice(crate::failure::CLUSTER_ADVICE))
}

fn report(info: &HashMap<String, String>, primaries: usize) -> Vec<Finding> {
    let number = |name: &str| info.get(name).and_then(|digits| digits.parse::<usize>().ok());
    let state = info.get("cluster_state").map_or("unknown", String::as_str);
    let assigned = number("cluster_slots_assigned").unwrap_or(0);
    let failing = number("cluster_slots_pfail").unwrap_or(0) + number("cluster_slots_fail").unwrap_or(0);
    let mut findings = Vec::new();
    if assigned < SLOTS {
        let message = format!("{assigned} of {SLOTS} slots have a server: locks in the other slots are unavailable");
        findings.push(Finding::problem("cluster-slots", message).advice("assign them: redis-cli --cluster fix"));
    }
    if failing > 0 {
        let message = format!("{failing} slots are on servers that don't answer the others");
        findings.push(Finding::problem("cluster-slots", message).advice("see CLUSTER NODES"));
    }
    if state != "ok" {
        let message = format!("the cluster's state is {state}: locks are refused (CLUSTERDOWN)");
        findings.push(Finding::problem("cluster", message).advice("see CLUSTER INFO and CLUSTER NODES"));
    }
    if findings.is_empty() {
        let message = format!("the cluster serves all slots, on {}", count(primaries, "server"));
        findings.push(Finding::fine("cluster", message));
    }
    if primaries < MIN_PRIMARIES {
        let message = "with fewer than three primaries there is no majority for a failover when one is lost";
        findings.push(Finding::warning("cluster", message).advice("run at least three primaries"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{self, Fine, Problem, Warning};

    use super::*;

    fn findings(info: &str, primaries: usize) -> Vec<(&'static str, Severity)> {
        let info = lines(&info.replace(' ', "\n"));
        report(&info, primaries).iter().map(|found| (found.about, found.severity)).collect()
    }

    #[test]
    fn a_cluster_must_serve_all_slots() {
        let all = "cluster_state:ok cluster_slots_assigned:16384 cluster_slots_pfail:0 cluster_slots_fail:0";
        assert_eq!(findings(all, 3), [("cluster", Fine)]);
        assert_eq!(findings(all, 1), [("cluster", Fine), ("cluster", Warning)]);
        let missing = "cluster_state:fail cluster_slots_assigned:16000 cluster_slots_pfail:5 cluster_slots_fail:0";
        assert_eq!(
            findings(missing, 3),
            [("cluster-slots", Problem), ("cluster-slots", Problem), ("cluster", Problem)]
        );
        assert_eq!(findings("", 3), [("cluster-slots", Problem), ("cluster", Problem)]);
    }
}
