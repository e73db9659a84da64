//! Tests the `doctor` findings.

use pilotman_core::backend::{Backend, Finding, Severity};
use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_oracle::OracleBackend;
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit_oracle::{Catalog, Privilege};

use crate::common::{Database, locks, locks_with, token, with_timeout};

async fn findings<T>(change: impl FnOnce(&mut Catalog) -> T) -> Vec<Finding> {
    let database = Database::start();
    database.configure(change);
    locks(&database).diagnose().await.unwrap()
}

fn find_finding<'a>(findings: &'a [Finding], code: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.about == code).unwrap_or_else(|| panic!("{code}: {findings:?}"))
}

#[tokio::test]
async fn correct_configuration_has_no_warnings() {
    let findings = findings(|_| {}).await;
    assert!(findings.iter().all(|finding| finding.severity < Severity::Warning), "{findings:?}");
    assert!(find_finding(&findings, "verified").what.contains("never run on a real"), "{findings:?}");
}

#[tokio::test]
async fn problems_are_reported() {
    let grant = findings(|catalog| catalog.denied.insert(Privilege::DbmsLock)).await;
    let grant = find_finding(&grant, "grant");
    assert_eq!(grant.severity, Severity::Problem);
    assert!(grant.advice.as_deref().unwrap_or_default().contains("GRANT EXECUTE ON SYS.DBMS_LOCK TO APP"), "{grant:?}");

    let failover = findings(|catalog| catalog.failover_type = "SELECT").await;
    assert_eq!(find_finding(&failover, "failover").severity, Severity::Problem);

    for (server, severity) in [("SHARED", Severity::Warning), ("POOLED", Severity::Problem)] {
        let findings = findings(|catalog| catalog.server = server).await;
        assert_eq!(find_finding(&findings, "server").severity, severity);
    }

    let tokens = findings(|catalog| catalog.denied.insert(Privilege::CreateSequence)).await;
    assert!(find_finding(&tokens, "tokens").what.contains("no tokens"), "{tokens:?}");

    let limits = [("CONNECT_TIME", 60), ("IDLE_TIME", 1), ("SESSIONS_PER_USER", 10), ("CPU_PER_SESSION", 6000)];
    let limits = findings(|catalog| catalog.limits = limits.into()).await;
    for code in ["connect time", "sessions", "work"] {
        assert_eq!(find_finding(&limits, code).severity, Severity::Warning, "{code}");
    }
    // An idle limit is harmless: only sessions without holds become idle, and the backend replaces them.
    assert_eq!(find_finding(&limits, "idle time").severity, Severity::Fine);

    let names = findings(|catalog| catalog.character_set = "WE8MSWIN1252").await;
    assert_eq!(find_finding(&names, "names").severity, Severity::Warning);

    let views = findings(|catalog| catalog.denied.insert(Privilege::Views)).await;
    assert_eq!(find_finding(&views, "rights").severity, Severity::Note);
}

#[tokio::test]
async fn missing_view_permission_error_shows_grant_statement() {
    let database = Database::start();
    database.deny(Privilege::Views);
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
async fn missing_kill_permission_error_shows_grant_statement() {
    let database = Database::start();
    database.deny(Privilege::AlterSystem);
    let locks: Locks = locks_with(database.options());
    let guard = locks.mutex("m").acquire().await.unwrap();
    let error = locks.force_release("m", Primitive::Mutex).await.unwrap_err();
    assert!(error.to_string().contains("GRANT ALTER SYSTEM TO APP"), "{error}");
    guard.ensure_held().unwrap();
    guard.release().await.unwrap();
}

#[test]
fn capabilities_report_the_backend_as_unverified() {
    let database = Database::start();
    let capabilities = OracleBackend::new(database.options()).unwrap().capabilities();
    assert!(capabilities.unverified.unwrap().contains("unverified against a real server"));
}

/// Each row has a finding's code, what triggers the finding, and what clears it. Semicolons separate alternative
/// triggers. The findings are tested on the stand-in, which has the views that Oracle documents.
const FINDINGS: [(&str, &str, &str); 13] = [
    ("connect time", "CONNECT_TIME 60 in the profile", "UNLIMITED"),
    ("driver", "the thin driver", "Oracle's client library"),
    ("failover", "FAILOVER_TYPE SELECT; no permission for V$SESSION", "NONE"),
    ("grant", "no EXECUTE on SYS.DBMS_LOCK", "the advised grant"),
    ("names", "the character set WE8MSWIN1252", "AL32UTF8"),
    ("profile", "no permission for USER_RESOURCE_LIMITS", "the usual permissions"),
    ("rights", "no SELECT on the views; no ALTER SYSTEM", "the advised grants"),
    ("server", "a shared server; a pooled server; no permission for V$SESSION", "a dedicated server"),
    ("sessions", "SESSIONS_PER_USER 10", "UNLIMITED"),
    ("tokens", "no permission to create the sequence; unsuitable settings", "the advised statement"),
    ("verified", "always reported, as a note", "nothing clears it"),
    ("version", "no permission for the version view", "the usual permissions"),
    ("work", "CPU_PER_SESSION 6000", "UNLIMITED"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor"], &FINDINGS);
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

#[tokio::test]
async fn force_release_ends_and_returns_exactly_the_shown_holders() {
    let database = Database::start();
    let (one, other, admin) = (locks(&database), locks(&database), locks(&database));
    let first = one.rw_lock("r").read().await.unwrap();
    let shown = admin.inspect("r", Primitive::Read).await.unwrap().holders;
    let _second = other.rw_lock("r").read().await.unwrap();
    let evicted = admin.force_release_of("r", Primitive::Read, &shown).await.unwrap();
    assert!(evicted.len() == 1 && evicted[0].is_among(&shown), "{evicted:?}");
    with_timeout("the loss is reported", first.lost()).await;
    assert_eq!(database.locks().len(), 1);
}

/// In the .NET layout, a reader blocks the mutex of the same name. An inspection of the mutex must not label that
/// holder as a reader, because the `pilotman` command hides holders of other primitives.
#[tokio::test]
async fn reader_in_the_dotnet_layout_is_a_holder_of_the_mutex() {
    let database = Database::start();
    let locks = locks_with(database.options().dotnet_rw(true));
    let _guard = locks.rw_lock("m").read().await.unwrap();
    assert_eq!(locks.inspect("m", Primitive::Mutex).await.unwrap().holders[0].primitive, None);
    assert_eq!(locks.inspect("m", Primitive::Read).await.unwrap().holders[0].primitive, Some("read"));
}

#[tokio::test]
async fn sequence_settings_are_checked_by_doctor_and_when_creating_a_token() {
    let database = Database::start();
    token(&locks(&database)).await.unwrap();
    const LARGE: i128 = 9_999_999_999_999_999_999;
    // The settings are the increment, the maximum, CYCLE and ORDER.
    for (settings, severity, expected_text, is_usable) in [
        ((1, LARGE, true, true), Severity::Problem, "can't be used", false),
        ((-1, LARGE, false, true), Severity::Problem, "can't be used", false),
        ((1, 9999, false, true), Severity::Problem, "maximum", false),
        ((1_700_000_000_000_000, LARGE, false, true), Severity::Warning, "increment", true),
        ((1, LARGE, false, false), Severity::Fine, "in order", true),
        ((1, LARGE, false, true), Severity::Fine, "in order", true),
    ] {
        database.change_sequences(|sequence| {
            (sequence.increment, sequence.maximum, sequence.cycles, sequence.is_ordered) = settings;
        });
        let locks = locks(&database);
        let error = token(&locks).await.err().map(|error| error.kind());
        assert_eq!(error, (!is_usable).then_some(ErrorKind::Misconfigured), "{settings:?}");
        let findings = locks.diagnose().await.unwrap();
        let finding = find_finding(&findings, "tokens");
        assert!(finding.severity == severity && finding.what.contains(expected_text), "{settings:?}: {finding:?}");
    }
}

#[tokio::test]
async fn user_can_create_the_sequence_only_in_its_own_schema() {
    let database = Database::start();
    for (sequence, expected_text) in [("APP.T", "is created"), ("OTHER.T", "no tokens")] {
        let findings = locks_with(database.options().token_sequence(sequence).unwrap()).diagnose().await.unwrap();
        assert!(find_finding(&findings, "tokens").what.contains(expected_text), "{findings:?}");
    }
}

#[tokio::test]
async fn missing_optional_permissions_are_noted() {
    let database = Database::start();
    database.deny(Privilege::Views);
    let unchecked = locks(&database).diagnose().await.unwrap();
    assert_eq!(find_finding(&unchecked, "server").severity, Severity::Note);
    let kill = findings(|catalog| catalog.denied.insert(Privilege::AlterSystem)).await;
    assert!(find_finding(&kill, "rights").advice.as_deref().unwrap().contains("rdsadmin"), "{kill:?}");
}

#[tokio::test]
async fn temporary_error_is_not_reported_as_a_missing_grant() {
    let database = Database::start();
    // ORA-04031: out of shared memory.
    database.fail_at("DBMS_LOCK.RELEASE", 4031);
    assert_eq!(locks(&database).diagnose().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn doctor_fails_if_its_session_ends() {
    let database = Database::start();
    // ORA-03113: the connection has ended.
    database.fail_at("all_sequences", 3113);
    assert_eq!(locks(&database).diagnose().await.unwrap_err().kind(), ErrorKind::Unavailable);
}
