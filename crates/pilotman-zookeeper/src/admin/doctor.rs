//! Checks that the ensemble is configured safely. Changes nothing.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Effect, Finding, OPERATION_LIMIT, printable, within};
use pilotman_core::clock::Clock;
use zookeeper_client::{Client, Error as DriverError};

use crate::connection::{four_letter, tcp};
use crate::failure;
use crate::holding::session_manager::SessionManager;
use crate::naming::layout::Layout;
use crate::naming::path;
use crate::naming::zk_lock::NodeOptions;
use crate::nodes::dry_run::{dry_run_lock, missing_nodes};
use crate::options::ZooKeeper;
use crate::options::acl::AccessControl;
use crate::options::host::Host;
use crate::session::session_deadline::SessionDeadline;
use crate::session::session_limits::{self, SessionLimits};
use crate::session::state::Session;

/// The name of the lock that is used to check the client's permissions.
const TRIAL_LOCK: &str = "pilotman-doctor";

/// Checks the ensemble's members, session limits and permissions, and returns the findings.
pub(crate) async fn diagnose(sessions: &Arc<SessionManager>, node_options: &NodeOptions) -> Result<Vec<Finding>> {
    let session = sessions.session().await?;
    session.ping_leader().await.map_err(|error| failure::map_request_error(error, "/").with_effect(Effect::None))?;
    let zookeeper = &sessions.zookeeper;
    let mut findings = vec![Finding::fine("use", "the ensemble is reachable, and its leader accepts writes")];
    if zookeeper.tls.is_some() {
        findings.push(Finding::note("members", "the state of the members is not checked over TLS"));
    } else {
        check_members(&distinct(&zookeeper.hosts, session.clock()).await, session.clock(), &mut findings).await;
    }
    check_session_limits(zookeeper, &session, &mut findings).await;
    check_permissions(zookeeper, node_options, &session.client, &mut findings).await;
    findings.push(check_access(zookeeper));
    if !zookeeper.auth.is_empty() && zookeeper.tls.is_none() {
        findings.push(Finding::warning("secrets", "the credentials are sent unencrypted").advice("use TLS"));
    } else if zookeeper.sasl.is_some() && zookeeper.tls.is_none() {
        findings
            .push(Finding::note("secrets", "an eavesdropper can try to guess a DIGEST-MD5 password").advice("use TLS"));
    }
    Ok(findings)
}

/// Omits each host that leads to the same address as an earlier one.
async fn distinct(hosts: &[Host], clock: &Arc<dyn Clock>) -> Vec<Host> {
    let address = async |host| within(clock, OPERATION_LIMIT, tcp::connect(host)).await?.ok()?.peer_addr().ok();
    let mut seen = HashSet::new();
    let hosts = hosts.iter().zip(join_all(hosts.iter().map(address)).await);
    hosts.filter(|(_, address)| address.is_none_or(|at| seen.insert(at))).map(|(host, _)| host.clone()).collect()
}

async fn check_members(hosts: &[Host], clock: &Arc<dyn Clock>, findings: &mut Vec<Finding>) {
    let answers = join_all(hosts.iter().map(|host| four_letter::query(clock, host, "srvr"))).await;
    let mut modes = Vec::new();
    for (host, answer) in hosts.iter().zip(&answers) {
        let mode = answer.as_deref().and_then(|answer| four_letter::value(answer, "Mode"));
        let version = answer.as_deref().and_then(|answer| four_letter::value(answer, "Zookeeper version"));
        findings.push(
            match mode {
                Some("read-only") => Finding::warning("members", "the member is read-only, so it can't serve locks")
                    .advice("check its connections to the other members"),
                Some(mode) => {
                    modes.push(mode.to_owned());
                    let version = version.and_then(|version| version.split(['-', ',']).next()).unwrap_or("unknown");
                    Finding::fine("members", format!("the mode is {mode}, version {}", printable(version, 40)))
                }
                None => Finding::warning("members", "the member serves no clients, or doesn't answer the command srvr")
                    .advice(
                        "check that it is running, belongs to the ensemble and allows srvr, and that this host is \
                         within maxClientCnxns",
                    ),
            }
            .at(host.to_string()),
        );
    }
    if modes.iter().any(|mode| mode == "standalone") {
        findings.push(match modes.len() {
            1 => Finding::note("ensemble", "there is only one server, so locks fail while it is down")
                .advice("run three or five servers if locks must survive the loss of one"),
            _ => {
                Finding::problem("ensemble", "the hosts include a standalone server, so two clients can hold one lock")
                    .advice("list only the members of one ensemble")
            }
        });
    } else if hosts.len() > 1 && modes.iter().filter(|mode| *mode == "leader").count() > 1 {
        findings.push(
            Finding::problem("ensemble", "the hosts have several leaders, so they belong to several ensembles")
                .advice("list only the members of one ensemble"),
        );
    } else if hosts.len() == 1 {
        findings.push(
            Finding::note("ensemble", "only one member is listed, so locks fail while it is down")
                .advice("list all members"),
        );
    }
}

/// Checks the session timeout against the limits of all members.
async fn check_session_limits(zookeeper: &ZooKeeper, session: &Session, findings: &mut Vec<Finding>) {
    let requested = zookeeper.session_timeout;
    let granted = session.client.session_timeout();
    findings.push(if granted > requested {
        Finding::warning(
            "session time-out",
            format!("the servers keep a dead holder's locks for {granted:?} at least, not for {requested:?}"),
        )
        .advice("raise session-timeout, or lower minSessionTimeout on the servers")
    } else {
        Finding::fine("session time-out", format!("the servers accept {requested:?}"))
    });
    if zookeeper.tls.is_some() {
        findings.push(Finding::note("bounds", "the session limits of the members are not checked over TLS"));
        return;
    }
    let limits = session_limits::query(&zookeeper.hosts, session.clock()).await;
    if limits.iter().all(Option::is_none) {
        findings.push(Finding::note("bounds", "no server reports its session limits (the command conf)"));
        return;
    }
    for (host, mut limits) in zookeeper.hosts.iter().zip(limits) {
        // The tick matters only for polling followers. A standalone server sees each heartbeat itself.
        if let Some(limits) = &mut limits
            && let Some(answer) = four_letter::query(session.clock(), host, "srvr").await
            && four_letter::value(&answer, "Mode") == Some("standalone")
        {
            limits.tick = None;
        }
        findings.extend(check_member_limits(requested, limits).into_iter().map(|finding| finding.at(host.to_string())));
    }
}

/// Checks the session timeout against the limits of one member.
fn check_member_limits(requested: Duration, limits: Option<SessionLimits>) -> Vec<Finding> {
    let Some(SessionLimits { min, max, tick }) = limits else {
        return vec![Finding::note("bounds", "the member doesn't report its session limits (the command conf)")];
    };
    let mut findings = vec![if max < requested {
        Finding::problem(
            "bounds",
            format!("the member shortens a session that moves to it from {requested:?} to {max:?}"),
        )
        .advice("raise its maxSessionTimeout, or lower session-timeout")
    } else {
        Finding::fine("bounds", format!("sessions last from {min:?} to {max:?}"))
    }];
    if let Some(tick) = tick {
        let gap = SessionDeadline::confirmation_gap(requested);
        findings.push(if tick / 2 > gap {
            Finding::problem(
                "tick",
                format!("with a tick of {tick:?} the leader might not learn within {gap:?} that a session is alive"),
            )
            .advice("set session-timeout to at least two ticks")
        } else {
            Finding::fine("tick", format!("a tick is {tick:?}"))
        });
    }
    findings
}

/// Tests permissions with a transaction whose last step fails on purpose, so nothing is committed. Reading the access
/// control lists is not enough, because they don't apply to a superuser.
async fn check_permissions(
    zookeeper: &ZooKeeper,
    node_options: &NodeOptions,
    client: &Client,
    findings: &mut Vec<Finding>,
) {
    if zookeeper.assume_path_exists {
        findings.push(Finding::note("rights", "not checked, because each lock has its own access control list"));
        return;
    }
    let lock = path::child(&zookeeper.directory, TRIAL_LOCK);
    let (missing, ancestor) = match missing_nodes(client, &lock).await {
        Ok(found) => found,
        Err(error) => {
            findings.push(Finding::note("rights", format!("can't check the permissions: {error}")));
            return;
        }
    };
    let dry_run = match dry_run_lock(node_options, client, &missing).await {
        // In Curator's layout, the servers delete the empty nodes, so the client doesn't need this permission.
        Err(("clean up", DriverError::NoAuth)) if zookeeper.layout == Layout::Curator => Ok(()),
        dry_run => dry_run,
    };
    let location = failure::printable_path(ancestor);
    findings.push(match dry_run {
        Ok(()) => Finding::fine("rights", format!("this client may create and delete locks at {location}")),
        Err(("write", DriverError::NoAuth)) => Finding::warning(
            "rights",
            "this client can't write to its nodes; permits, readers, hand-offs, elections and jobs need to",
        )
        .advice("add the permission w to the option acl"),
        Err(("clean up", DriverError::NoAuth)) => {
            Finding::warning("rights", format!("this client can't delete the empty node of a lock from {location}"))
                .advice("grant the permission d on that node")
        }
        Err((operation, DriverError::NoAuth)) => {
            Finding::problem("rights", format!("this client has no permission to {operation} nodes at {location}"))
                .advice("check the access control list of that node and the option acl, or use another user")
        }
        // The session still works, so it has not expired. Some servers return `SessionExpired` for a local session
        // (one that only a single member knows).
        Err((_, DriverError::SessionExpired)) if client.check_stat("/").await.is_ok() => {
            Finding::problem("rights", failure::local_session().to_string())
        }
        // A failed connection or an overloaded server says nothing about permissions.
        Err((_, error)) if failure::is_uncertain(&error) || error == DriverError::Throttled => {
            Finding::note("rights", format!("can't check the permissions: {error}"))
        }
        Err((_, error)) => Finding::problem("rights", failure::map_request_error(error, ancestor).to_string()),
    });
}

/// Checks whether the access control list lets every client delete the nodes of locks.
fn check_access(zookeeper: &ZooKeeper) -> Finding {
    if zookeeper.assume_path_exists {
        return Finding::note("access", "not checked, because the option acl doesn't apply to existing nodes")
            .advice("grant the permission d on the node of each lock only to its users");
    }
    if zookeeper.acl.iter().any(AccessControl::lets_anyone_delete) {
        Finding::note("access", "any client of the servers may delete the nodes of locks")
            .advice("authenticate, and give locks an access control list (auth::cdrwa) that their users share")
    } else {
        Finding::fine("access", "an access control list protects the nodes of locks that this client creates")
    }
}
