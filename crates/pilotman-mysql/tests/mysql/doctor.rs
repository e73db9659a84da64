//! Tests that each `doctor` finding appears and disappears with its cause.

use pilotman_core::Locks;
use pilotman_core::backend::{Finding, Severity};
use pilotman_testkit::findings::assert_all_made;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};

use crate::common::{flavours, locks, locks_with, options};

async fn finding(locks: &Locks, about: &str) -> Finding {
    let findings = locks.diagnose().await.unwrap();
    findings.into_iter().find(|finding| finding.about == about).unwrap_or_else(|| panic!("nothing about {about}"))
}

#[tokio::test]
async fn findings_appear_and_disappear_with_their_causes() {
    for flavour in flavours() {
        let server = Server::start(flavour, &[]).unwrap();
        let long_lived = locks(server.port());
        long_lived.check().await.unwrap();
        let right = if flavour == Flavour::MariaDb { "CONNECTION ADMIN" } else { "CONNECTION_ADMIN" };
        let (grant, revoke) = (format!("GRANT {right} ON *.* TO locker"), format!("REVOKE {right} ON *.* FROM locker"));
        // For each statement: the finding that it changes, and its severity and text after it.
        for (sql, about, severity, expected_text) in [
            ("SELECT 1", "connections", Severity::Fine, "connections left"),
            ("SET GLOBAL max_connections=40", "connections", Severity::Warning, "max-sessions"),
            ("SET GLOBAL max_connections=200", "connections", Severity::Fine, "connections left"),
            ("SET GLOBAL wait_timeout=5", "idle sessions", Severity::Fine, "these sessions are kept"),
            ("SELECT 1", "rights", Severity::Note, "of the same user"),
            (&grant, "rights", Severity::Fine, "of all users"),
            (&revoke, "rights", Severity::Note, "of the same user"),
            ("SET GLOBAL innodb_flush_log_at_trx_commit=2", "tokens", Severity::Note, "may lose"),
            ("SET GLOBAL innodb_flush_log_at_trx_commit=1", "tokens", Severity::Fine, "durable"),
            (
                "REVOKE ALL ON locks.* FROM locker; GRANT SELECT ON locks.* TO locker",
                "tokens",
                Severity::Note,
                "no fencing tokens",
            ),
            ("GRANT SELECT, INSERT, UPDATE, CREATE ON locks.* TO locker", "tokens", Severity::Fine, "durable"),
            ("SET GLOBAL read_only=1", "primary", Severity::Problem, "connect to the primary"),
            ("SET GLOBAL read_only=0", "primary", Severity::Fine, "accepts writes"),
            ("SELECT 1", "failover", Severity::Note, "end with this server"),
        ] {
            server.sql(sql).unwrap();
            // A session keeps the permissions that it started with, and a read-only server refuses new sessions.
            let fresh = locks(server.port());
            let finding = finding(if about == "primary" { &long_lived } else { &fresh }, about).await;
            assert!(
                finding.severity == severity && finding.to_string().contains(expected_text),
                "{flavour:?}, {sql}: {finding}"
            );
        }
        if flavour == Flavour::MySql {
            server.sql("INSTALL PLUGIN group_replication SONAME 'group_replication.so'").unwrap();
            for (single, severity) in [("ON", Severity::Note), ("OFF", Severity::Warning)] {
                server.sql(&format!("SET GLOBAL group_replication_single_primary_mode={single}")).unwrap();
                assert_eq!(finding(&long_lived, "failover").await.severity, severity);
            }
        }
        for (trusts, severity) in [(true, Severity::Note), (false, Severity::Fine)] {
            let locks = locks_with(options(server.port()).trust_proxy(trusts));
            assert_eq!(finding(&locks, "proxy").await.severity, severity);
        }
    }
}

/// Each finding, what triggers it, and what clears it. Some are covered by unit tests in `src/doctor.rs`.
const MADE: [(&str, &str, &str); 7] = [
    ("connections", "max_connections=40", "200"),
    ("failover", "a status of Galera, or of several primaries; a note in any case", "never"),
    ("idle sessions", "a session whose settings a proxy has changed", "one with ours"),
    ("primary", "read_only=1", "0"),
    ("proxy", "proxy=session", "without it"),
    ("rights", "a user without CONNECTION ADMIN", "the grant"),
    ("tokens", "a log that is not flushed; no rights in the database; a crash that took tokens", "the contrary"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_made(env!("CARGO_MANIFEST_DIR"), &MADE);
}
