//! Tests that each `doctor` finding appears and disappears with its cause.

use pilotman_core::backend::{Finding, Severity};
use pilotman_testkit_mssql::{Permissions, StandIn};

use crate::common::{
    assert_error, assert_no_locks, connection, execute, heartbeat, locks, locks_with, options, server, token,
};

const ALL_PERMISSIONS: Permissions = Permissions {
    execute: true,
    kill: true,
    view_server_state: true,
    create_sequence: true,
    use_sequence: true,
    create_table: true,
    use_table: true,
};

type Change = fn(&StandIn);

/// Each row has a finding's subject (`about`), its text on a healthy server, a configuration change, and the
/// resulting severity and text.
const FINDINGS: [(&str, &str, Change, (Severity, &str)); 9] = [
    (
        "locks",
        "may acquire and release",
        |server| server.permissions(Permissions { execute: false, ..ALL_PERMISSIONS }),
        (Severity::Problem, "lacks permission to execute"),
    ),
    ("primary", "accepts writes", |server| server.read_only(true), (Severity::Problem, "is read-only")),
    (
        "rights",
        "and end the holder's session",
        |server| server.permissions(Permissions { kill: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "but not end"),
    ),
    (
        "rights",
        "and end the holder's session",
        |server| server.permissions(Permissions { view_server_state: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "lacks permission to see who"),
    ),
    (
        "tokens",
        "creates the sequence",
        |server| server.permissions(Permissions { create_sequence: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "there are no fencing tokens"),
    ),
    (
        "tokens",
        "creates the sequence",
        |server| server.permissions(Permissions { use_sequence: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "but not use it"),
    ),
    (
        "records",
        "may create the table",
        |server| server.permissions(Permissions { create_table: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "lacks permission to create"),
    ),
    (
        "records",
        "may create the table",
        |server| server.permissions(Permissions { use_table: false, ..ALL_PERMISSIONS }),
        (Severity::Note, "lacks permission to create and use"),
    ),
    ("version", "SQL Server 15", |_| {}, (Severity::Fine, "SQL Server 15")),
];

fn finding_about<'a>(findings: &'a [Finding], about: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.about == about).unwrap_or_else(|| panic!("{about}: {findings:?}"))
}

#[tokio::test]
async fn findings_appear_and_vanish() {
    let server = server();
    let locks = locks(&server);
    assert!(
        finding_about(&locks.diagnose().await.unwrap(), "waiting")
            .what
            .contains("worker thread of the server, up to 6")
    );
    for (about, healthy_text, change, (severity, changed_text)) in FINDINGS {
        for is_changed in [false, true, false] {
            server.permissions(ALL_PERMISSIONS);
            server.read_only(false);
            if is_changed {
                change(&server);
            }
            let findings = locks.diagnose().await.unwrap();
            let finding = finding_about(&findings, about);
            let expected = if is_changed { changed_text } else { healthy_text };
            assert!(finding.what.contains(expected), "{about}: {expected:?} in {finding:?}");
            assert!(!is_changed || finding.severity == severity, "{finding:?}");
        }
    }
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn database_with_a_dot_in_its_name_gets_no_false_note() {
    let server = StandIn::builder().engine_edition(5).database("Shop.Orders").start().unwrap();
    let findings = locks_with(options(&server).database("Shop.Orders")).diagnose().await.unwrap();
    for about in ["records", "rights"] {
        assert_eq!(finding_about(&findings, about).severity, Severity::Fine, "{findings:?}");
    }
}

/// The owner of a database has `KILL DATABASE CONNECTION`, but only Azure SQL Database honours that permission.
#[tokio::test]
async fn doctor_requires_the_kill_permission_of_the_edition() {
    for (edition, kill, severity) in [(3, false, Severity::Note), (5, false, Severity::Note), (5, true, Severity::Fine)]
    {
        let permissions = Permissions { kill, ..ALL_PERMISSIONS };
        let server = StandIn::builder().engine_edition(edition).permissions(permissions).start().unwrap();
        let findings = locks(&server).diagnose().await.unwrap();
        assert_eq!(finding_about(&findings, "rights").severity, severity, "edition {edition}");
    }
}

/// Covers three sequences: a usable one, one that the login isn't allowed to use, and one that was reset.
#[tokio::test]
async fn doctor_checks_the_token_sequence() {
    let server = server();
    let (locks, mut admin) = (locks(&server), connection(&server).await);
    let tokens = async || finding_about(&locks.diagnose().await.unwrap(), "tokens").clone();
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    assert_eq!(tokens().await.severity, Severity::Fine);
    server.permissions(Permissions { use_sequence: false, ..ALL_PERMISSIONS });
    let finding = tokens().await;
    assert!(finding.severity == Severity::Warning && finding.what.contains("lacks permission to use"), "{finding:?}");
    server.permissions(ALL_PERMISSIONS);
    let rewind = "ALTER SEQUENCE [dbo].[pilotman_fencing_token] RESTART WITH 5";
    admin.simple_query(rewind).await.unwrap().into_results().await.unwrap();
    let finding = tokens().await;
    assert!(
        finding.severity == Severity::Warning && finding.what.contains("is behind the last token issued"),
        "{finding:?}"
    );
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    assert!(tokens().await.what.contains("lost fencing tokens"), "this process remembers the loss");
    let findings = crate::common::locks(&server).diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.about == "tokens" && finding.severity == Severity::Fine));
    assert_no_locks(&server).await;
}

/// Checks the findings for Azure, for availability groups, and for a `max_sessions` above the server's limit.
#[tokio::test]
async fn doctor_notes_azure_and_availability_groups() {
    let azure = StandIn::builder().engine_edition(5).always_on(true).start().unwrap();
    let mut sessions = heartbeat(std::time::Duration::from_secs(5));
    sessions.max_sessions = 40_000;
    let findings = locks_with(options(&azure).sessions(sessions)).diagnose().await.unwrap();
    for (about, severity, expected_text) in [
        ("idle sessions", Severity::Note, "half an hour"),
        ("failover", Severity::Note, "are not replicated"),
        ("rights", Severity::Fine, "and end the holder's session"),
        ("connections", Severity::Warning, "40000"),
        ("waiting", Severity::Note, "up to 6"),
    ] {
        let finding = finding_about(&findings, about);
        assert!(
            finding.severity == severity && finding.what.contains(expected_text),
            "{expected_text:?} in {finding:?}"
        );
    }
}

/// Each replica has its own writable `master`, so the refusal of read-only databases doesn't protect it.
#[tokio::test]
async fn doctor_warns_that_a_system_database_does_not_fail_over() {
    for (builder, severity) in [
        (StandIn::builder(), Severity::Note),
        (StandIn::builder().always_on(true), Severity::Warning),
        (StandIn::builder().engine_edition(8), Severity::Warning),
    ] {
        let server = builder.start().unwrap();
        let findings = locks_with(options(&server).database("master")).diagnose().await.unwrap();
        assert_eq!(finding_about(&findings, "failover").severity, severity, "{findings:?}");
    }
}

#[tokio::test]
async fn small_sequence_gives_no_tokens_until_it_is_dropped() {
    let server = server();
    let locks = locks(&server);
    execute(&server, "CREATE SEQUENCE pilotman_fencing_token MINVALUE 1 MAXVALUE 2").await;
    let error = token(&locks).await.unwrap_err();
    assert_error(&error, pilotman_core::ErrorKind::Misconfigured, &["maximum", "drop it"]);
    let findings = locks.diagnose().await.unwrap();
    let finding = finding_about(&findings, "tokens");
    assert_eq!((finding.severity, finding.advice.as_deref()), (Severity::Problem, error.advice()));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();

    execute(&server, "DROP SEQUENCE pilotman_fencing_token").await;
    assert!(token(&locks).await.unwrap() > 2);
    assert_no_locks(&server).await;
}
