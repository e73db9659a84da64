//! Checks that each replica can take over from its primary: its login, its clock, its eviction policy and its disk. Key
//! expiry is replicated as an absolute time, so after a failover the new primary's clock decides when leases end.

use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::backend::{Finding, Severity};

use super::clock::{self, LARGE_OFFSET, NOTABLE_OFFSET, Offset};
use super::server_info::{self, ServerInfo, lines, text, unless_refused};
use super::{memory, replication};
use crate::common::timeout::with_admin_timeout;
use crate::failure::is_login_rejected;
use crate::node::{Node, Primary, ServerConnection};
use crate::options::Topology;

/// Checks all replicas that can be reached.
pub(super) async fn check(node: &Arc<Node>, primaries: &[Primary]) -> Vec<Finding> {
    join_all(primaries.iter().map(|primary| check_replicas(node, &primary.connection))).await.concat()
}

async fn check_replicas(node: &Arc<Node>, primary: &ServerConnection) -> Vec<Finding> {
    let mut info = redis::cmd("INFO");
    info.arg("replication");
    let query = async {
        primary.ensure_reachable(&node.spec).await?;
        unless_refused(primary.ask(&info).await)
    };
    // If the server doesn't answer or refuses the command, leave it to the other checks to report that.
    let Ok(Some(info)) = with_admin_timeout(node, query).await else { return Vec::new() };
    let info = text(&info).map(|text| lines(&text)).unwrap_or_default();
    let replicas = replication::addresses(|field| info.get(field).map(String::as_str));
    let Ok(Some(primary_offset)) = with_admin_timeout(node, clock::measure(primary)).await else { return Vec::new() };
    // The login of an existing client is not sent to replicas.
    let sends_login =
        !matches!(node.spec.topology, Topology::Client(_) | Topology::ClusterClient(_) | Topology::Existing(_));
    let checks = replicas.into_iter().map(|(host, port)| async move {
        let server = format!("{host}:{port}");
        let measured = async {
            let replica = node.connect_to_server(host, port).await?;
            let info = server_info::ask(&replica).await?;
            Ok((info, clock::measure(&replica).await?))
        };
        let (findings, lacks_aof) = match with_admin_timeout(node, measured).await {
            // Behind address translation, a replica's address can lead elsewhere from here.
            Ok((info, _)) if info.info("role") == Some("master") => {
                (vec![unreadable_clock("can't be read: from here, its address leads to a primary")], false)
            }
            Ok((info, offset)) => {
                let clock = match offset {
                    Some(offset) => compare_with_primary(primary_offset, offset),
                    None => unreadable_clock("can't be read by this user"),
                };
                let lacks_aof = info.info("aof_enabled") == Some("0") || info.setting("appendfsync") == Some("no");
                ([clock].into_iter().chain(eviction(&info)).collect(), lacks_aof)
            }
            Err(error) if sends_login && is_login_rejected(&error) => {
                let found =
                    Finding::warning("rights", "this replica rejects the login, so a failover to it stops all locks");
                (vec![found.advice("set the user and password on each server: they are not replicated")], false)
            }
            Err(error) => (vec![unreadable_clock(&format!("can't be read: {error}"))], false),
        };
        (findings.into_iter().map(|finding| finding.at(&server)).collect::<Vec<_>>(), lacks_aof)
    });
    let (findings, lacks_aof): (Vec<_>, Vec<_>) = join_all(checks).await.into_iter().unzip();
    let mut findings = findings.concat();
    let needed = node.spec.confirm.filter(|confirm| confirm.on_disk).map_or(0, |confirm| confirm.replicas);
    if lacks_aof.contains(&true) && lacks_aof.iter().filter(|lacks| !**lacks).count() < needed as usize {
        let message = "too few replicas sync an append-only file for wait-on-disk: no lock can be acquired";
        findings.push(
            Finding::problem("replica-disk", message)
                .advice("set appendonly yes on the replicas, with appendfsync everysec or always"),
        );
    }
    findings
}

/// Warns of a replica that would evict locks as a primary. Settings are not replicated.
fn eviction(replica: &ServerInfo) -> Option<Finding> {
    let mut found = memory::check(replica)
        .into_iter()
        .find(|found| (found.about, found.severity) == ("eviction", Severity::Problem))?;
    found.severity = Severity::Warning;
    found.what = format!("after a failover to this replica, {}", found.what);
    Some(found)
}

/// Warns of a primary that would keep granting locks after its demotion. A client notices the demotion only after its
/// next request.
pub(super) fn writable_replica(primary: &ServerInfo) -> Option<Finding> {
    // In a cluster, a replica redirects writes whatever this setting says.
    let is_writable =
        primary.setting("replica-read-only") == Some("no") && primary.info("cluster_enabled") != Some("1");
    is_writable.then(|| {
        Finding::warning("role", "once demoted, this server still grants locks to clients that stay connected")
            .advice("set replica-read-only yes on all servers, or use wait-replicas")
    })
}

fn unreadable_clock(why: &str) -> Finding {
    Finding::note("replica-clock", format!("the clock of this replica {why}"))
        .advice("synchronise it with the primary's clock, because it ends leases after a failover")
}

fn compare_with_primary(primary: Offset, replica: Offset) -> Finding {
    let replica_ahead = replica.ahead.saturating_sub(primary.ahead);
    // The clocks differ by at least this much, even if both measurements are off by their whole margin.
    let min_offset =
        replica_ahead.saturating_abs().saturating_sub(primary.margin.saturating_add(replica.margin)).max(0);
    let (direction, harm) = match replica_ahead {
        0.. => ("ahead of", "leases end that much too early, so others can acquire locks that are still in use"),
        _ => ("behind", "the locks of dead holders are freed that much later"),
    };
    let message = format!(
        "its clock is {} {direction} that of its primary: after a failover {harm}",
        clock::format_micros(min_offset)
    );
    let advice = "synchronise the clocks of all servers with NTP";
    match min_offset {
        LARGE_OFFSET.. if replica_ahead > 0 => Finding::problem("replica-clock", message).advice(advice),
        NOTABLE_OFFSET.. => Finding::warning("replica-clock", message).advice(advice),
        _ => Finding::fine("replica-clock", "its clock agrees with that of its primary"),
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{Fine, Problem, Warning};

    use super::*;

    #[test]
    fn a_replica_whose_clock_is_ahead_ends_leases_early() {
        let at = |ahead| Offset { ahead, margin: 1_000 };
        for (replica, severity) in [
            (0, Fine),
            (90_000, Fine),
            (500_000, Warning),
            (60_000_000, Problem),
            (-60_000_000, Warning),
            (i64::MAX, Problem),
            (i64::MIN, Warning),
        ] {
            let found = compare_with_primary(at(5_000), at(replica));
            assert_eq!(found.severity, severity, "{found}");
        }
    }
}
