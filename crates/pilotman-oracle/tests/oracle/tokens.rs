//! Tests the fencing token sequence and the permission to create it.
//!
//! A *raise* advances a sequence that is too low, as after a restore. It briefly sets a large increment.

use std::fmt::Debug;
use std::sync::Mutex;
use std::time::SystemTime;

use pilotman_core::backend::Severity;
use pilotman_core::{Error, ErrorKind, FenceGate};
use pilotman_testkit_oracle::database::OraError;
use pilotman_testkit_oracle::{Moment, Privilege};
use tracing::{Event, Level, Metadata, Subscriber, field, span};

use crate::common::{Database, holder, locks, locks_with, token, until, with_timeout};

/// Sets the sequence back, as a restore does.
fn rewind(database: &Database, last: i64) {
    database.change_sequences(|sequence| sequence.last = last);
}

/// Records that the database was opened just now, as after a restart or a restore.
fn reopen(database: &Database) {
    database.configure(|catalog| catalog.open_time = SystemTime::now());
}

#[tokio::test]
async fn sequence_is_created_once_and_tokens_increase() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let mut tokens = Vec::new();
    for nth in 0..10 {
        let mutex = if nth % 2 == 0 { &one } else { &other }.mutex("m");
        let guard = mutex.fenced().unwrap().acquire().await.unwrap();
        tokens.push(guard.token());
        guard.release().await.unwrap();
    }
    assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "{tokens:?}");
    let creations = database.statements_with("CREATE SEQUENCE");
    assert_eq!(creations, 1);
}

#[tokio::test]
async fn tokens_increase_after_sequence_is_dropped_or_reset() {
    let database = Database::start();
    let locks = locks(&database);
    let mut last = 0;
    for _ in 0..3 {
        for _ in 0..5 {
            let guard = locks.mutex("m").fenced().unwrap().acquire().await.unwrap();
            assert!(guard.token() > last, "{} after {last}", guard.token());
            last = guard.token();
            guard.release().await.unwrap();
        }
        database.configure(|catalog| catalog.sequences.clear());
    }
    for number in [5, 0] {
        locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
        rewind(&database, number);
        let guard = locks.mutex("m").fenced().unwrap().acquire().await.unwrap();
        assert!(guard.token() > last, "{} after {last}", guard.token());
        last = guard.token();
        guard.release().await.unwrap();
    }
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.to_string().contains("lost fencing tokens")), "{findings:?}");
    // Interpreted as microseconds since 1970, the token is recent and far below the database's limit.
    assert!((1_600_000_000_000_000..9_000_000_000_000_000).contains(&last), "{last}");
}

#[tokio::test]
async fn sequence_is_not_created_unless_a_token_is_requested() {
    let database = Database::start();
    locks(&database).mutex("m").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(database.statements_with("SEQUENCE") + database.statements_with("NEXTVAL"), 0);
}

#[tokio::test]
async fn missing_sequence_error_shows_create_statement_and_leaves_no_lock() {
    let database = Database::start();
    database.deny(Privilege::CreateSequence);
    let locks = locks_with(database.options().token_sequence("LOCKS.TOKEN").unwrap());
    let error = locks.mutex("m").fenced().unwrap().acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("CREATE SEQUENCE \"LOCKS\".\"TOKEN\""), "{error}");
    until("nothing is held", || database.locks().is_empty()).await;
    // Without a token, the lock can be acquired.
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// The stand-in can't run the SQL of fenced writes, so a `FenceGate` stands in for the protected resource.
#[tokio::test]
async fn write_by_holder_whose_session_ended_is_refused() {
    let database = Database::start();
    let (one, other, gate) = (locks(&database), locks(&database), FenceGate::new());
    let old = one.mutex("m").fenced().unwrap().acquire().await.unwrap();
    gate.admit(&old.fence()).unwrap();
    database.kill(holder(&database, "m"));
    let new = with_timeout("the lock is free", other.mutex("m").fenced().unwrap().acquire()).await.unwrap();
    gate.admit(&new.fence()).unwrap();
    assert_eq!(gate.admit(&old.fence()).unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn sequence_name_taken_by_another_object_is_a_misconfiguration() {
    let database = Database::start();
    database.configure(|catalog| catalog.other_objects.insert("APP.PILOTMAN_FENCING_TOKEN".into()));
    assert_eq!(token(&locks(&database)).await.unwrap_err().kind(), ErrorKind::Misconfigured);
}

/// New clients have seen no earlier token, so they can't use one to detect the restore.
#[tokio::test]
async fn tokens_of_new_clients_increase_after_a_restore() {
    let database = Database::start();
    let last = token(&locks(&database)).await.unwrap();
    rewind(&database, 5);
    reopen(&database);
    let mut clients = tokio::task::JoinSet::new();
    for name in ["a", "b", "c", "d"] {
        let mutex = locks(&database).mutex(name).fenced().unwrap();
        clients.spawn(async move { mutex.acquire().await.unwrap().token() });
    }
    for next in clients.join_all().await {
        assert!(next > last, "{next} after {last}");
        assert!(
            u128::from(next) <= std::time::UNIX_EPOCH.elapsed().unwrap().as_micros(),
            "{next} is ahead of the clock"
        );
    }
    until("nothing is held", || database.locks().is_empty()).await;
}

#[tokio::test]
async fn tokens_continue_after_a_restart_that_the_user_cannot_see() {
    let database = Database::start();
    let last = token(&locks(&database)).await.unwrap();
    reopen(&database);
    database.deny(Privilege::Views);
    let locks = locks(&database);
    let next = token(&locks).await.unwrap();
    assert!(next > last);
    assert!(format!("{:?}", locks.diagnose().await.unwrap()).contains("V_$CONTAINERS"));
    // A token that is known to be too low is never issued.
    rewind(&database, 5);
    assert!(token(&locks).await.unwrap() > next);
}

#[tokio::test]
async fn user_without_alter_gets_no_token_from_a_sequence_that_may_have_been_restored() {
    let database = Database::start();
    let client = || locks_with(database.options().token_sequence("OTHER.T").unwrap());
    let advice_of_problems = async || {
        let findings = client().diagnose().await.unwrap().into_iter();
        Vec::from_iter(findings.filter(|found| found.severity == Severity::Problem).filter_map(|found| found.advice))
    };
    let last = token(&client()).await.unwrap();
    assert_eq!(advice_of_problems().await, [""; 0]);
    database.deny(Privilege::AlterSequence);
    let foreseen = advice_of_problems().await;
    assert!(token(&client()).await.unwrap() > last, "the sequence needs no raise yet");

    rewind(&database, 5);
    reopen(&database);
    let locks = client();
    let error = token(&locks).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert_eq!(foreseen, [error.advice().unwrap()]);
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();

    database.configure(|catalog| catalog.denied.clear());
    assert!(token(&locks).await.unwrap() > last);
}

#[tokio::test]
async fn failed_raise_issues_no_token_from_before_the_restore() {
    for code in [4031, 4021, 54] {
        let database = Database::start();
        let last = token(&locks(&database)).await.unwrap();
        rewind(&database, 5);
        reopen(&database);
        database.fail_at("ALTER SEQUENCE", code);
        // The acquire repeats the failed attempt.
        let next = token(&locks(&database)).await.unwrap();
        assert!(next > last, "ORA-{code}: {next} after {last}");
    }
}

#[tokio::test]
async fn increment_is_reset_after_a_raise_fails_halfway() {
    let database = Database::start();
    token(&locks(&database)).await.unwrap();
    rewind(&database, 5);
    reopen(&database);
    database.fail(Moment::Inside, "INCREMENT BY 1", OraError::new(4021, "timeout"));
    let locks = locks(&database);
    assert_eq!(token(&locks).await.unwrap() + 1, token(&locks).await.unwrap());
}

/// Returns the error of one attempt with a token. A wait would repeat it, and an injected error comes only once.
async fn error_of_one_attempt(database: &Database) -> Error {
    locks(database).mutex("m").fenced().unwrap().try_acquire().await.unwrap_err()
}

#[tokio::test]
async fn refused_raise_is_a_misconfiguration() {
    for code in [1031, 41_900, 2289, 4088, 20_001, 47_401] {
        let database = Database::start();
        token(&locks(&database)).await.unwrap();
        reopen(&database);
        database.fail_at("ALTER SEQUENCE", code);
        let error = error_of_one_attempt(&database).await;
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("GRANT ALTER"), "{error}");
    }
}

#[tokio::test]
async fn ora_00604_is_a_refusal_only_if_it_wraps_the_error_of_a_trigger() {
    for (cause, is_refusal) in [("ORA-20001: no DDL here", true), ("ORA-04031: out of shared memory", false)] {
        let database = Database::start();
        token(&locks(&database)).await.unwrap();
        reopen(&database);
        let message = format!("error occurred at recursive SQL level 1\n{cause}");
        database.fail(Moment::Before, "ALTER SEQUENCE", OraError::new(604, message));
        let error = error_of_one_attempt(&database).await;
        assert_eq!(error.kind() == ErrorKind::Misconfigured, is_refusal, "{cause}: {error}");
    }
}

#[tokio::test]
async fn failed_reset_of_the_increment_logs_the_statement_to_run() {
    const RESET: &str = r#"ALTER SEQUENCE "STUCK" INCREMENT BY 1"#;
    // The engine logs on its own thread, so the subscriber must be global.
    tracing::subscriber::set_global_default(WarningRecorder).unwrap();
    let database = Database::start();
    let new_client = || locks_with(database.options().token_sequence("STUCK").unwrap());
    token(&new_client()).await.unwrap();
    rewind(&database, 5);
    reopen(&database);
    database.fail(Moment::Inside, "INCREMENT BY 1", OraError::new(4021, "timeout"));
    database.fail_at(r#"BEGIN EXECUTE IMMEDIATE 'ALTER SEQUENCE "STUCK" INCREMENT BY 1';"#, 4021);
    token(&new_client()).await.unwrap();
    let warnings = WARNINGS.lock().unwrap().clone();
    assert!(warnings.iter().any(|text| text.contains("can't reset") && text.contains(RESET)), "{warnings:?}");
}

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Adds the fields of each warning to [`WARNINGS`].
struct WarningRecorder;

impl Subscriber for WarningRecorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |_: &field::Field, value: &dyn Debug| text += &format!("{value:?} "));
        WARNINGS.lock().unwrap().push(text);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
