//! Tests the findings of `doctor`.

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, Locks};
use pilotman_etcd::Etcd;
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::proxy::{Client, Proxy, Traffic};

use crate::access::{open_as_app, start_with_login};
use crate::common::*;
use crate::late::{DATA, FRAME_HEADER, frame_length};

/// Returns the severity and the code of each finding that isn't fine, without repeats.
async fn concerns(locks: &Locks) -> Vec<String> {
    let findings = locks.diagnose().await.unwrap();
    let concerns = findings.iter().filter(|finding| finding.severity != Severity::Fine);
    let mut concerns = Vec::from_iter(concerns.map(|finding| format!("{} {}", finding.severity, finding.about)));
    concerns.dedup();
    concerns
}

fn about<'a>(findings: &'a [Finding], code: &'a str, severity: Severity) -> Vec<&'a Finding> {
    findings.iter().filter(|finding| finding.about == code && finding.severity == severity).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_member_is_only_noted_as_single_and_nothing_is_written() {
    let Some(cluster) = start(1, &[]) else { return };
    // The header has the revision.
    let contents = || (run(&cluster, &["get", "--prefix", "", "--write-out=fields"]), leases(&cluster));
    let before = contents();
    assert_eq!(concerns(&open(&cluster)).await, ["note members"]);
    assert_eq!(contents(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_has_its_version_and_its_url_checked() {
    let Some(cluster) = start(3, &[]) else { return };
    let status = run(&cluster, &["endpoint", "status"]);
    let version = status.split(", ").nth(2).unwrap();
    let numbers: Vec<u32> = version.split('.').map(|number| number.parse().unwrap()).collect();
    let mut expected = match numbers[..] {
        [3, 4, ..31] | [3, 5, ..13] => vec!["warning version"],
        [3, 4, 31..34] | [3, 5, 13..16] => vec![],
        _ => vec!["note version"],
    };
    assert_eq!(concerns(&open(&cluster)).await, expected, "{version}");
    expected.insert(0, "note members");
    let mut with_one_host = concerns(&open_url(&cluster.url_of(&[0]))).await;
    with_one_host.sort();
    assert_eq!(with_one_host, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn alarm_is_a_problem_until_its_advice_is_followed() {
    let Some(cluster) = start(1, &[SMALL_QUOTA]) else { return };
    let locks = open(&cluster);
    fill_quota(&cluster);
    // The rights can't be checked, because etcd now refuses even a write whose condition is false.
    assert_eq!(concerns(&locks).await, ["problem alarm", "note members", "note rights"]);

    compact(&cluster);
    run(&cluster, &["defrag"]);
    run(&cluster, &["alarm", "disarm"]);
    assert_eq!(concerns(&locks).await, ["note members"]);
    take(&locks.mutex("a")).await.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_are_a_problem() {
    let Some(cluster) = start_with_login(&[]) else { return };
    let findings = open_as_app(&cluster, "/app").diagnose().await.unwrap();
    assert_eq!(about(&findings, "rights", Severity::Fine).len(), 1, "{findings:#?}");
    run(&cluster, &["role", "grant-permission", "app", "--prefix", "read", "/readable/"]);
    run(&cluster, &["role", "grant-permission", "app", "--prefix", "write", "/writable/"]);
    for prefix in ["/other", "/readable", "/writable", ""] {
        let findings = open_as_app(&cluster, prefix).diagnose().await.unwrap();
        let [problem] = about(&findings, "rights", Severity::Problem)[..] else { panic!("{prefix}: {findings:#?}") };
        assert!(problem.advice.as_ref().is_some_and(|advice| advice.contains("grant-permission")), "{problem}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a cluster, and the timeouts of one member"]
async fn member_in_a_minority_is_named() {
    let Some(cluster) = start(3, &[]) else { return };
    let member = (cluster.leader().unwrap() + 1) % 3;
    cluster.cut_off(member);
    let findings = open(&cluster).diagnose().await.unwrap();
    let named = Vec::from_iter(about(&findings, "member", Severity::Warning).iter().map(|one| one.node.clone()));
    assert_eq!(named, [Some(format!("127.0.0.1:{}", cluster.ports()[member]))], "{findings:#?}");
    assert_eq!(about(&findings, "member", Severity::Fine).len(), 2, "{findings:#?}");

    let error = open_url(&cluster.url_of(&[member])).diagnose().await.unwrap_err();
    assert_advises(&error, ErrorKind::Unavailable, "majority");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_two_clusters_are_a_problem() {
    let (Some(first), Some(mut second)) = (start(1, &[]), start(1, &[])) else { return };
    let url = format!("{},127.0.0.1:{}", first.url(), second.ports()[0]);
    assert_eq!(concerns(&open_url(&url)).await, ["problem cluster", "note members"]);
    second.kill(0).unwrap();
    assert_eq!(concerns(&open_url(&url)).await, ["warning member", "note members"]);
}

/// etcd 3.5.30 shows its status only to root. Here a proxy spoils that request, whose message is empty.
#[tokio::test(flavor = "multi_thread")]
async fn second_cluster_is_found_without_its_status() {
    let Some(first) = start(1, &[]) else { return };
    let Some(second) = start(1, &[]) else { return };
    let spoil = |traffic: Traffic<'_>, _: Client<'_>| {
        if let Traffic::Request(frame) = traffic
            && frame[3] == DATA
            && frame[FRAME_HEADER..] == [0; 5]
        {
            // The flag for a compressed message.
            frame[FRAME_HEADER] = 1;
        }
    };
    let proxy = Proxy::rewriting(second.ports()[0], frame_length, move || spoil).unwrap();
    let locks = open_url(&format!("{},127.0.0.1:{}", first.url(), proxy.port()));
    assert_eq!(concerns(&locks).await, ["problem cluster", "warning member", "note members"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: makes 100 000 revisions"]
async fn long_history_is_a_warning_until_it_is_compacted() {
    let Some(cluster) = start(1, &[]) else { return };
    let locks = open(&cluster);
    let workers = (0..100).map(|worker| {
        let mutex = locks.mutex(worker.to_string()).lease(LONG_LEASE);
        tokio::spawn(async move {
            for _ in 0..500 {
                take(&mutex).await.finish().await.unwrap();
            }
        })
    });
    for worker in Vec::from_iter(workers) {
        worker.await.unwrap();
    }
    assert_eq!(concerns(&locks).await, ["warning compaction", "note members"]);
    compact(&cluster);
    assert_eq!(concerns(&locks).await, ["note members"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_after_the_prefix_is_refused_and_an_escaped_comma_keeps_the_keys() {
    let Some(cluster) = start(1, &[]) else { return };
    let url = cluster.url();
    let error = Etcd::from_url(&format!("{url}/app,b:2379/app")).unwrap_err();
    assert_advises(&error, ErrorKind::Misconfigured, "write each comma in it as %2C");

    let escaped = open_url(&format!("{url}/app%2Cb:2379/app"));
    let _guard = take(&escaped.mutex("a")).await;
    assert_eq!(keys(&cluster, "/app,b:2379/app/a/").len(), 1);
}

#[test]
fn url_or_password_in_the_prefix_is_refused() {
    for path in ["app,etcd://b/app", "app,etcd://me:hunter2@b/app", "app,me:hunter2@b/app", ",http://b"] {
        let error = Etcd::from_url(&format!("etcd://a/{path}")).unwrap_err();
        assert_advises(&error, ErrorKind::Misconfigured, "before the path");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
    }
    for path in ["team@prod", "app:1", "app%3A1@prod", "https%3A//shop"] {
        assert!(Etcd::from_url(&format!("etcd://a/{path}")).is_ok(), "{path}");
    }
}

/// Each finding, the setup that triggers it, and the setup that clears it.
const TESTED_FINDINGS: [(&str, &str, &str); 7] = [
    ("alarm", "a full quota", "a compaction, a defragmentation and `alarm disarm`"),
    ("cluster", "members of two clusters", "members of one"),
    ("compaction", "100 000 revisions", "a compaction"),
    ("members", "one member; a URL with one of three", "a URL with all three"),
    ("quota", "only in a unit test, because etcd 3.4 doesn't tell its quota", "a small database"),
    ("rights", "a role that can't read, or can't write", "a role that can do both"),
    ("version", "three members of 3.4.23", "one member"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor"], &TESTED_FINDINGS);
}
