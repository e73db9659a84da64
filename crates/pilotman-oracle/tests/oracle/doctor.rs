//! Tests the `doctor` findings.

use pilotman_core::backend::{Backend, Finding, Severity};
use pilotman_core::{Locks, Primitive};
use pilotman_testkit::findings::assert_all_made;

use crate::common::{backend_with, locks, locks_with, options, with_timeout};
use crate::fake::{Database, Rights};

async fn findings(change: impl FnOnce(&mut Rights)) -> Vec<Finding> {
    let database = Database::start();
    database.rights(change);
    locks(&database).diagnose().await.unwrap()
}

fn find_finding<'a>(findings: &'a [Finding], about: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.about == about).unwrap_or_else(|| panic!("{about}: {findings:?}"))
}

#[tokio::test]
async fn correct_configuration_has_no_warnings() {
    let findings = findings(|_| {}).await;
    assert!(findings.iter().all(|finding| finding.severity < Severity::Warning), "{findings:?}");
    assert!(find_finding(&findings, "verified").what.contains("never run on a real"), "{findings:?}");
}

#[tokio::test]
async fn problems_are_reported() {
    let grant = findings(|rights| rights.dbms_lock = false).await;
    let grant = find_finding(&grant, "grant");
    assert_eq!(grant.severity, Severity::Problem);
    assert!(grant.advice.as_deref().unwrap_or_default().contains("GRANT EXECUTE ON SYS.DBMS_LOCK TO APP"), "{grant:?}");

    let failover = findings(|rights| rights.failover = "SELECT").await;
    assert_eq!(find_finding(&failover, "failover").severity, Severity::Problem);

    for (server, severity) in [("SHARED", Severity::Warning), ("POOLED", Severity::Problem)] {
        let findings = findings(|rights| rights.server = server).await;
        assert_eq!(find_finding(&findings, "server").severity, severity);
    }

    let tokens = findings(|rights| rights.create_sequence = false).await;
    assert!(find_finding(&tokens, "tokens").what.contains("no tokens"), "{tokens:?}");

    let limits = findings(|rights| rights.limits = ["60", "1", "10", "6000", "UNLIMITED", "UNLIMITED"]).await;
    for about in ["connect time", "idle time", "sessions", "work"] {
        assert_eq!(find_finding(&limits, about).severity, Severity::Warning, "{about}");
    }

    let names = findings(|rights| rights.character_set = "WE8MSWIN1252").await;
    assert_eq!(find_finding(&names, "names").severity, Severity::Warning);

    let views = findings(|rights| rights.views = false).await;
    assert_eq!(find_finding(&views, "rights").severity, Severity::Note);
}

#[tokio::test]
async fn missing_view_permission_error_has_the_grant() {
    let database = Database::start();
    database.rights(|rights| rights.views = false);
    let locks = locks(&database);
    for error in [
        locks.inspect("m", Primitive::Mutex).await.unwrap_err(),
        locks.list().await.unwrap_err(),
        locks.force_release("m", Primitive::Mutex).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("GRANT SELECT ON SYS.DBMS_LOCK_ALLOCATED TO APP"), "{error}");
    }
}

#[tokio::test]
async fn missing_kill_permission_error_has_the_grant() {
    let database = Database::start();
    database.rights(|rights| rights.alter_system = false);
    let locks: Locks = locks_with(&database, options());
    let guard = locks.mutex("m").acquire().await.unwrap();
    let error = locks.force_release("m", Primitive::Mutex).await.unwrap_err();
    assert!(error.to_string().contains("GRANT ALTER SYSTEM TO APP"), "{error}");
    guard.ensure_held().unwrap();
    guard.release().await.unwrap();
}

#[test]
fn capabilities_say_that_it_is_unverified() {
    let database = Database::start();
    let capabilities = backend_with(&database, options()).capabilities();
    assert!(capabilities.unverified.unwrap().contains("unverified against a real server"));
}

/// Each actionable finding, what triggers it, and what clears it. Tested on the fake database, which has the views that
/// Oracle documents.
const FINDINGS: [(&str, &str, &str); 14] = [
    ("connect time", "CONNECT_TIME 60 in the profile", "UNLIMITED"),
    ("driver", "the thin driver", "Oracle's client library"),
    ("failover", "FAILOVER_TYPE SELECT; no permission for V$SESSION", "NONE"),
    ("grant", "no EXECUTE on SYS.DBMS_LOCK", "the grant that is advised"),
    ("idle time", "IDLE_TIME 1 in the profile", "UNLIMITED"),
    ("names", "the character set WE8MSWIN1252", "AL32UTF8"),
    ("profile", "no permission for USER_RESOURCE_LIMITS", "the usual permissions"),
    ("rights", "no SELECT on the views", "the grants that are advised"),
    ("server", "a shared server; a pooled one", "a dedicated one"),
    ("sessions", "SESSIONS_PER_USER 10", "UNLIMITED"),
    ("tokens", "no permission to create the sequence; one without ORDER", "the grant that is advised; ORDER"),
    ("verified", "always a note", "never"),
    ("version", "no permission for its view", "the usual permissions"),
    ("work", "CPU_PER_SESSION 6000", "UNLIMITED"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_made(env!("CARGO_MANIFEST_DIR"), &FINDINGS);
}

#[tokio::test]
async fn force_release_spares_holder_that_was_not_shown() {
    let database = Database::start();
    let (one, other, admin) = (locks(&database), locks(&database), locks(&database));
    let first = one.mutex("m").acquire().await.unwrap();
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(shown.len(), 1);
    first.release().await.unwrap();
    let second = other.mutex("m").acquire().await.unwrap();
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap(), []);
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap().len(), 1);
    with_timeout("the loss is reported", second.lost()).await;
}
