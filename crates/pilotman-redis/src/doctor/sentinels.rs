//! Checks that the Sentinels can perform a failover.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::backend::Finding;
use pilotman_core::{Error, Result};
use redis::{RedisError, Value};

use super::count;
use super::server_info::{pairs, unless_refused};
use crate::common::timeout::with_admin_timeout;
use crate::failure::{code, failed, unknown_service};
use crate::node::{Node, ServerConnection};
use crate::options::Topology;

/// The smallest number of Sentinels that keeps a majority when one fails.
const MIN_SENTINELS: usize = 3;

/// One Sentinel's view of the service.
#[derive(Debug, Default)]
struct SentinelView {
    /// The result of `CKQUORUM`; `None` if the command is not allowed.
    quorum_check: Option<Result<(), String>>,
    primary: Option<String>,
    /// The number of Sentinels, including this one.
    total: Option<usize>,
    /// The number of Sentinels that must agree that the primary is down.
    down_quorum: Option<usize>,
    /// This Sentinel considers the primary down.
    is_primary_down: bool,
    /// This Sentinel lists replicas, but would promote none of them.
    lacks_candidate: bool,
}

/// Checks the Sentinels. Other topologies have no findings here.
pub(super) async fn check(node: &Arc<Node>) -> Vec<Finding> {
    let Topology::Sentinel { service, .. } = &node.spec.topology else { return Vec::new() };
    let queries = node.sentinels().await.into_iter().map(|(server, connection)| async move {
        let view = match connection {
            Ok(connection) => with_admin_timeout(node, ask(&connection, service)).await,
            Err(error) => Err(error),
        };
        (server, view)
    });
    report(&join_all(queries).await)
}

async fn ask(connection: &ServerConnection, service: &str) -> Result<SentinelView> {
    let command = |subcommand: &str| {
        let mut cmd = redis::cmd("SENTINEL");
        cmd.arg(subcommand).arg(service);
        cmd
    };
    let check = command("CKQUORUM");
    let primary = command("MASTER");
    let replicas = command("REPLICAS");
    let (check, primary, replicas) =
        tokio::join!(connection.ask(&check), connection.ask(&primary), connection.ask(&replicas));
    if primary.as_ref().is_err_and(|error| error.detail().is_some_and(|detail| detail.starts_with("No such"))) {
        return Err(unknown_service(service));
    }
    let mut view = SentinelView { quorum_check: parse_quorum_check(check.map(drop))?, ..SentinelView::default() };
    let fields = unless_refused(primary)?.as_ref().map(pairs).unwrap_or_default();
    let number = |name: &str| fields.get(name).and_then(|digits| digits.parse::<usize>().ok());
    view.total = number("num-other-sentinels").map(|others| others + 1);
    view.down_quorum = number("quorum");
    view.primary = fields.get("ip").zip(fields.get("port")).map(|(ip, port)| format!("{ip}:{port}"));
    view.is_primary_down = fields.get("flags").is_some_and(|flags| flags.contains("down"));
    if let Some(Value::Array(replicas)) = unless_refused(replicas)? {
        view.lacks_candidate = !replicas.is_empty() && replicas.iter().all(is_passed_over);
    }
    Ok(view)
}

/// Returns whether a failover would skip this entry of `SENTINEL REPLICAS`.
fn is_passed_over(replica: &Value) -> bool {
    let fields = pairs(replica);
    fields.get("flags").is_some_and(|flags| flags.contains("down"))
        || fields.get("slave-priority").is_some_and(|priority| priority == "0")
}

fn parse_quorum_check(checked: Result<(), RedisError>) -> Result<Option<Result<(), String>>> {
    match checked {
        Ok(()) => Ok(Some(Ok(()))),
        Err(error) => match code(&error) {
            Some("NOQUORUM" | "NOGOODSLAVE") => Ok(Some(Err(error.detail().unwrap_or("no quorum").to_owned()))),
            Some(_) => Ok(None),
            None => Err(failed(error)),
        },
    }
}

fn report(all: &[(String, Result<SentinelView, Error>)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut primaries = BTreeSet::new();
    let mut total = 0;
    let mut down_quorum = None;
    let mut reached = 0;
    for (server, view) in all {
        let view = match view {
            Ok(view) => view,
            Err(error) => {
                let message = format!("can't query this Sentinel: {error}");
                findings.push(
                    Finding::warning("sentinel", message)
                        .advice("check that it runs and monitors the service")
                        .at(server),
                );
                continue;
            }
        };
        reached += 1;
        match &view.quorum_check {
            Some(Ok(())) => {}
            Some(Err(why)) => findings.push(
                Finding::problem("sentinel-quorum", format!("there would be no failover: {}", why.trim()))
                    .advice("start the missing Sentinels, or remove retired ones (SENTINEL RESET)")
                    .at(server),
            ),
            None => {
                findings.push(Finding::note("sentinel-quorum", "this Sentinel refuses the quorum check").at(server))
            }
        }
        if view.is_primary_down {
            let message = "this Sentinel considers the primary down, although it answers";
            findings.push(Finding::warning("sentinel", message).advice("check the network between them").at(server));
        }
        if view.lacks_candidate {
            let message = "this Sentinel can promote none of the replicas that it lists: each seems down to it, or has \
                           replica-priority 0";
            let advice = "raise a replica's priority, or check that the Sentinel can reach it and log in there";
            findings.push(Finding::warning("sentinel", message).advice(advice).at(server));
        }
        primaries.extend(view.primary.clone());
        total = total.max(view.total.unwrap_or(0));
        down_quorum = down_quorum.or(view.down_quorum);
    }
    if primaries.len() > 1 {
        let names: Vec<_> = primaries.into_iter().collect();
        findings.push(
            Finding::warning("sentinel", format!("the Sentinels name different primaries: {}", names.join(", ")))
                .advice("try again in half a minute; if it persists, check the Sentinels' logs"),
        );
    }
    if total > 0 {
        let agreeing = down_quorum
            .map_or_else(String::new, |down_quorum| format!(", of which {down_quorum} must find the primary down"));
        let message = format!("{}{agreeing}", count(total, "Sentinel"));
        findings.push(if total < MIN_SENTINELS {
            Finding::warning("sentinels", format!("{message}: if one fails, no failover is possible"))
                .advice("run three, on different machines")
        } else if down_quorum.is_some_and(|down_quorum| down_quorum >= total) {
            Finding::warning("sentinels", format!("{message}: if one fails, no failover is possible"))
                .advice("lower their quorum to a majority: SENTINEL SET name quorum N, on each Sentinel")
        } else {
            Finding::fine("sentinels", message)
        });
        if all.len() < total {
            let message = format!(
                "only {} of {total} Sentinels are configured: if they fail, the primary can't be found",
                all.len()
            );
            findings.push(Finding::note("sentinels", message).advice("list all of them"));
        }
    }
    if reached == 0 {
        findings.push(Finding::problem("sentinel", "no Sentinel answered").advice("check that they run"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity::{self, Fine, Note, Problem, Warning};

    use super::*;

    fn view(total: usize) -> SentinelView {
        SentinelView {
            quorum_check: Some(Ok(())),
            primary: Some("10.0.0.1:6379".into()),
            total: Some(total),
            down_quorum: Some(2),
            is_primary_down: false,
            lacks_candidate: false,
        }
    }

    fn severities(all: Vec<Result<SentinelView>>) -> Vec<(&'static str, Severity)> {
        let all: Vec<_> = all.into_iter().enumerate().map(|(nth, view)| (format!("s{nth}"), view)).collect();
        report(&all).iter().map(|found| (found.about, found.severity)).collect()
    }

    #[test]
    fn three_agreeing_sentinels_are_fine() {
        assert_eq!(severities(vec![Ok(view(3)), Ok(view(3)), Ok(view(3))]), [("sentinels", Fine)]);
        assert_eq!(severities(vec![Ok(view(3))]), [("sentinels", Fine), ("sentinels", Note)]);
        assert_eq!(severities(vec![Ok(view(1))]), [("sentinels", Warning)]);
    }

    #[test]
    fn obstacles_to_a_failover_are_reported() {
        let unreachable = || Err(Error::unavailable("away"));
        assert_eq!(
            severities(vec![Ok(view(3)), unreachable(), Ok(view(3))]),
            [("sentinel", Warning), ("sentinels", Fine)]
        );
        assert_eq!(severities(vec![unreachable()]), [("sentinel", Warning), ("sentinel", Problem)]);
        let no_quorum = SentinelView { quorum_check: Some(Err("1 usable Sentinels".into())), ..view(3) };
        let check_refused = SentinelView { quorum_check: None, ..view(3) };
        let other = SentinelView { primary: Some("10.0.0.2:6379".into()), is_primary_down: true, ..view(3) };
        assert_eq!(
            severities(vec![Ok(no_quorum), Ok(check_refused), Ok(other)]),
            [
                ("sentinel-quorum", Problem),
                ("sentinel-quorum", Note),
                ("sentinel", Warning),
                ("sentinel", Warning),
                ("sentinels", Fine)
            ]
        );
    }
}
