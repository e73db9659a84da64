//! Checks the cluster's members and the user's rights, without changing anything.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_connect::Host;
use pilotman_core::backend::Finding;
use pilotman_core::{Error, ErrorKind, Result};
use tonic::Code;

use crate::client::Cluster;
use crate::failure::FULL_ADVICE;
use crate::messages::{
    Alarm, AskStatus, Condition, Keys, ListAlarms, ListMembers, MemberStatus, Operation, Range, Response, Txn,
};

/// The quota of a member that doesn't tell its own.
const DEFAULT_QUOTA: i64 = 2 << 30;
/// A cluster that has never been compacted up to this revision probably has no automatic compaction.
const MANY_REVISIONS: i64 = 100_000;

pub(crate) async fn diagnose(cluster: &Cluster) -> Result<Vec<Finding>> {
    let hosts = &cluster.options.hosts;
    let (connected, reports) =
        tokio::join!(cluster.connection(), join_all(hosts.iter().map(|host| ask(cluster, host))));
    connected?;
    let voters =
        cluster.client().call(ListMembers {}).await?.members.iter().filter(|member| !member.is_learner).count();
    let mut findings = vec![Finding::fine("use", "it can be reached, and has a leader"), size(voters, hosts.len())];
    if reports.iter().flatten().filter_map(|report| report.cluster_id).collect::<BTreeSet<_>>().len() > 1 {
        let what = "the hosts belong to different clusters, so two clients can hold the same lock";
        findings.push(Finding::problem("cluster", what).advice("list only the members of one cluster"));
    }
    for (host, report) in hosts.iter().zip(reports) {
        let found = match report.and_then(|report| report.status) {
            Ok(status) => of_member(&status, voters),
            // Some versions show their status only to root.
            Err(error) if error.kind() == ErrorKind::Misconfigured => {
                vec![with_reason(Finding::note, "member", &error)]
            }
            Err(error) => vec![with_reason(Finding::warning, "member", &error)],
        };
        findings.extend(found.into_iter().map(|finding| finding.at(host.to_string())));
    }
    // With the other alarm, for corruption, no connection opens.
    if cluster.client().call(ListAlarms {}).await?.alarms.iter().any(|alarm| alarm.kind == Alarm::NO_SPACE) {
        findings
            .push(Finding::problem("alarm", "the database is full, so no lock can be acquired").advice(FULL_ADVICE));
    }
    findings.push(rights(cluster).await);
    findings.extend(compaction(cluster).await?);
    Ok(findings)
}

fn with_reason(new: fn(&'static str, String) -> Finding, about: &'static str, error: &Error) -> Finding {
    new(about, format!("can't be checked: {error}"))
}

/// What one member says about itself.
struct Report {
    cluster_id: Option<u64>,
    status: Result<MemberStatus>,
}

/// Fails for a member that is down or in a minority.
async fn ask(cluster: &Cluster, host: &Host) -> Result<Report> {
    // The host may belong to another cluster, so it gets its own login.
    let connection = cluster.connect_to(vec![host.clone()], Arc::default()).await?;
    let report = async {
        let read = connection.call(Range::of(Keys::one(cluster.options.probe_key()))).await;
        let status = connection.call(AskStatus {}).await.map_err(|status| connection.failed(&status));
        // The role may allow only one of the two. Other findings report each refusal.
        let header = read.map(|found| found.header()).or(status.as_ref().map(Response::header));
        Ok(Report { cluster_id: header.ok().map(|header| header.cluster_id), status })
    };
    let environment = cluster.environment();
    environment.within(environment.operation_timeout, report).await
}

fn size(voters: usize, hosts: usize) -> Finding {
    match voters {
        ..3 => {
            Finding::note("members", format!("the cluster has {voters} of the 3 members needed to outlast a failure"))
        }
        _ if hosts < voters => Finding::note("members", format!("the URL lists {hosts} of the {voters} members"))
            .advice("list all of them, unless the host name or a load balancer leads to all"),
        _ => Finding::fine("members", format!("the cluster has {voters} members")),
    }
}

fn of_member(status: &MemberStatus, voters: usize) -> Vec<Finding> {
    let version = &status.version;
    let mut findings = vec![Finding::fine("member", format!("etcd {version} is in touch with a majority"))];
    if voters > 1 {
        findings.extend(revokes_live_leases(version));
    }
    let (quota, whose) = if status.quota > 0 { (status.quota, "its") } else { (DEFAULT_QUOTA, "the default") };
    if status.size > quota / 5 * 4 {
        let what = format!("the database has {} MiB, and {whose} quota is {} MiB", status.size >> 20, quota >> 20);
        let advice = "compact and defragment it (a leader after `etcdctl move-leader`), or raise --quota-backend-bytes";
        findings.push(Finding::warning("quota", what).advice(advice));
    }
    findings
}

fn revokes_live_leases(version: &str) -> Option<Finding> {
    let mut numbers = version.split(['.', '-']).map(|number| number.parse::<u32>().ok());
    match std::array::from_fn(|_| numbers.next().flatten()) {
        [Some(3), Some(4), Some(..31)] | [Some(3), Some(5), Some(..13)] => {
            let what =
                format!("a leader of etcd {version} that was frozen or had a stalled disk can revoke live leases");
            let advice = "use fenced writes, and upgrade: current versions guard against the disk, but not the freeze";
            Some(Finding::warning("version", what).advice(advice))
        }
        // These always ask the majority whether they still lead, before they revoke a lease.
        [Some(3), Some(4), Some(31..34)] | [Some(3), Some(5), Some(13..16)] => None,
        // Later ones skip that after a recent tick of their own timer, which fires as a frozen process resumes. This is
        // only a note, because no upgrade or setting would clear a warning.
        _ => {
            let what = format!("a leader of etcd {version} that was frozen can revoke live leases");
            let advice = "use fenced writes, and run `etcdctl move-leader` before you pause the leader's machine";
            Some(Finding::note("version", what).advice(advice))
        }
    }
}

/// etcd checks the rights for all operations of a transaction, even if its condition is false.
async fn rights(cluster: &Cluster) -> Finding {
    let prefix = &cluster.options.prefix;
    let key = cluster.options.probe_key();
    let then = vec![Operation::read(Keys::under(prefix)), Operation::put(&key, String::new(), 0)];
    match cluster
        .client()
        .call(Txn { conditions: vec![Condition::written_at(key, -1)], then, otherwise: Vec::new() })
        .await
    {
        Ok(_) => Finding::fine("rights", "the keys under the prefix can be read and written"),
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            Finding::problem("rights", "the keys under the prefix can't all be read and written")
                .advice(error.advice().unwrap_or_default())
        }
        Err(error) => with_reason(Finding::note, "rights", &error),
    }
}

/// Each acquire and release adds to etcd's history, which by default is kept until the quota is full.
async fn compaction(cluster: &Cluster) -> Result<Option<Finding>> {
    let first = &Range { revision: 1, ..Range::of(Keys::one(cluster.options.probe_key())) };
    let uncompacted = cluster.client().request(|connection| async move {
        match connection.call(first.clone()).await {
            Err(status) if matches!(status.code(), Code::OutOfRange | Code::PermissionDenied) => Ok(0),
            answer => answer.map(|found| found.header().revision),
        }
    });
    let revisions = uncompacted.await?;
    Ok((revisions >= MANY_REVISIONS).then(|| {
        Finding::warning("compaction", format!("all {revisions} revisions are kept, so the database will fill up"))
            .advice("start the members with --auto-compaction-retention=1h")
    }))
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity;

    use super::*;

    fn codes(status: &MemberStatus, voters: usize) -> Vec<&'static str> {
        of_member(status, voters).iter().skip(1).map(|finding| finding.about).collect()
    }

    #[test]
    fn several_members_get_a_warning_on_old_versions_and_a_note_on_current_ones() {
        let status = |version: &str| MemberStatus { version: version.into(), ..MemberStatus::default() };
        for version in ["3.4.30", "3.5.12", "3.5.0-rc.1"] {
            assert_eq!((codes(&status(version), 3), codes(&status(version), 1)), (vec!["version"], vec![]));
            assert_eq!(revokes_live_leases(version).unwrap().severity, Severity::Warning);
        }
        for version in ["3.4.31", "3.4.33", "3.5.13", "3.5.15"] {
            assert_eq!(codes(&status(version), 3), [""; 0]);
        }
        for version in ["3.4.34", "3.5.16", "3.6.0", ""] {
            assert_eq!(codes(&status(version), 3), ["version"]);
            assert_eq!(revokes_live_leases(version).unwrap().severity, Severity::Note);
        }
    }

    #[test]
    fn nearly_full_database_gets_a_warning() {
        let status =
            |size: i64, quota: i64| MemberStatus { size: size << 20, quota: quota << 20, ..Default::default() };
        assert_eq!([status(1700, 0), status(90, 100)].map(|status| codes(&status, 1)), [["quota"]; 2]);
        assert!([status(1600, 0), status(1700, 8000)].iter().all(|status| codes(status, 1).is_empty()));
    }
}
