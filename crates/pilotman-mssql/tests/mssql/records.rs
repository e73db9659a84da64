//! Tests the table with the records of elections and jobs. The conformance suite checks their basic rules.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion, Severity};
use pilotman_core::unstable::JobExt;
use pilotman_core::{ErrorKind, JobOutcome, LockOptions, Locks, Name, NameRule, Result};
use pilotman_mssql::{MsSql, MsSqlBackend, SessionOptions, TlsMode};
use pilotman_testkit_mssql::{Fault, Permissions, SqlError};
use sqlparser::dialect::MsSqlDialect;
use sqlparser::parser::Parser;
use sqlparser::tokenizer::{Token, Tokenizer};

use crate::common::{TIMEOUT, assert_error, assert_no_locks, execute, locks, locks_with, options, server};

/// Runs a job at most once an hour. Returns whether it ran.
async fn run_job(locks: &Locks, name: &str) -> Result<bool> {
    let outcome = locks.mutex(name).job().at_least(Duration::from_secs(3600)).run(async |_| ()).await?;
    Ok(matches!(outcome, JobOutcome::Ran(())))
}

/// A client that writes records with versions of the test's choice.
struct Writer {
    backend: Arc<dyn Backend>,
    locks: Locks,
}

impl Writer {
    fn new(mssql: MsSql) -> Self {
        let backend: Arc<dyn Backend> = Arc::new(MsSqlBackend::new(mssql).unwrap());
        let options = LockOptions::default().operation_timeout(TIMEOUT);
        Self { locks: Locks::builder_shared(backend.clone()).options(options).build(), backend }
    }

    async fn write(&self, name: &str, token: u64, revision: u32) -> Result<bool> {
        let record = NewRecord { version: RecordVersion { token, revision }, value: "succeeded".into(), keep: None };
        self.backend.extensions().records.unwrap().write(&key(name), &record).await
    }

    async fn read(&self, name: &str) -> pilotman_core::backend::Record {
        self.backend.extensions().records.unwrap().read(&key(name)).await.unwrap().unwrap()
    }
}

fn key(name: &str) -> RecordKey {
    RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Job }
}

async fn finding(locks: &Locks) -> (Severity, String) {
    let finding = locks.diagnose().await.unwrap().into_iter().find(|finding| finding.about == "records").unwrap();
    (finding.severity, finding.what)
}

#[tokio::test]
async fn later_version_is_kept_and_only_a_new_token_resets_the_age() {
    let server = server();
    let writer = Writer::new(options(&server));
    assert!(writer.write("job", 5, 1).await.unwrap());
    execute(&server, "UPDATE pilotman_record SET since = since - 3600000000 WHERE token = 5").await;
    for (token, revision, is_written) in [(5, 1, true), (5, 0, false), (4, 9, false), (5, 2, true)] {
        assert_eq!(writer.write("job", token, revision).await.unwrap(), is_written, "{token}.{revision}");
    }
    let record = writer.read("job").await;
    assert_eq!((record.version, record.age.as_secs() / 3600), (RecordVersion { token: 5, revision: 2 }, 1));
    assert!(writer.write("job", 6, 0).await.unwrap());
    assert_eq!(writer.read("job").await.age.as_secs() / 3600, 0);
}

/// The writers race to create the table, and then to insert each row. They use the real server in
/// `PILOTMAN_TEST_MSSQL_URL`, if that is set.
#[tokio::test(flavor = "multi_thread")]
async fn latest_of_racing_first_writes_is_stored() {
    let server = server();
    let mssql = match std::env::var("PILOTMAN_TEST_MSSQL_URL") {
        Ok(url) => MsSql::from_url(&url).unwrap().tls(TlsMode::Require),
        Err(_) => options(&server),
    };
    let prefix = format!("race-{}.", UNIX_EPOCH.elapsed().unwrap().as_micros());
    let writers = [(); 4].map(|()| Writer::new(mssql.clone().prefix(&prefix)));
    for name in (0..40).map(|number| format!("job{number}")) {
        let writes = writers.iter().zip(1..).map(|(writer, token)| writer.write(&name, token, 0));
        let written = futures_util::future::try_join_all(writes).await.unwrap();
        assert_eq!((written[3], writers[0].read(&name).await.version.token), (true, 4));
    }
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn write_is_repeated_after_a_conflict_but_not_for_ever() {
    let server = server();
    let writer = Writer::new(options(&server));
    let conflict = |number| server.fault("INSERT INTO", Fault::Error(SqlError::new(number, "conflict")));
    [2627, 2601, 1205].into_iter().for_each(conflict);
    assert!(writer.write("job", 1, 0).await.unwrap());
    [2627; 4].into_iter().for_each(conflict);
    assert_error(&writer.write("job", 2, 0).await.unwrap_err(), ErrorKind::Unavailable, &["2627"]);
    assert_eq!(server.pending_faults(), 0);
}

#[tokio::test]
async fn jobs_are_listed_and_pruned_across_pages_within_their_prefix() {
    let server = server();
    let [writer, other] = ["app:", "other:"].map(|prefix| Writer::new(options(&server).prefix(prefix)));
    let long = "🚂".repeat(200);
    for name in (0..110).map(|number| format!("Job {number}")).chain([long]) {
        assert!(writer.write(&name, 1, 0).await.unwrap());
    }
    assert!(other.write("Job 1", 1, 0).await.unwrap());
    let listed = async |writer: &Writer| writer.backend.extensions().records.unwrap().list_jobs().await.unwrap().len();
    assert_eq!((listed(&writer).await, listed(&other).await), (111, 1));
    let strict = locks_with(options(&server).prefix("app:").names(NameRule::Strict));
    let _guard = strict.mutex("Job 7").acquire().await.unwrap();
    assert_eq!(writer.locks.prune(Duration::from_secs(3600)).await.unwrap(), []);
    assert_eq!(writer.locks.prunable(Duration::ZERO).await.unwrap().len(), 109);
    assert_eq!(writer.locks.prune(Duration::ZERO).await.unwrap().len(), 109);
    assert_eq!((listed(&writer).await, listed(&other).await), (2, 1), "the held job and the shortened one stay");
}

/// The server reports a lock as grantable to the session that holds it.
#[tokio::test]
async fn prune_spares_a_lock_of_its_own_session() {
    let server = server();
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 1;
    let writer = Writer::new(options(&server).sessions(sessions));
    assert!(writer.write("job", 1, 0).await.unwrap());
    let _guard = writer.locks.mutex("job").try_acquire().await.unwrap().unwrap();
    assert_eq!(writer.locks.prune(Duration::ZERO).await.unwrap(), []);
}

#[tokio::test]
async fn only_a_write_needs_the_table_and_a_refusal_says_what_to_grant() {
    let server = server();
    let locks = locks(&server);
    let all = Permissions::default();
    server.permissions(Permissions { create_table: false, ..all });
    assert!(locks.jobs().await.unwrap().is_empty() && locks.prune(Duration::ZERO).await.unwrap().is_empty());
    let error = run_job(&locks, "job").await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["CREATE TABLE [dbo].[pilotman_record]"]);

    // The statements of the manual are enough.
    server.permissions(all);
    let (_, rest) = include_str!("../../mssql.md").split_once("\nCREATE TABLE").unwrap();
    execute(&server, &format!("CREATE TABLE{}", rest.split(';').next().unwrap())).await;
    server.permissions(Permissions { create_table: false, ..all });
    assert!(run_job(&locks, "job").await.unwrap() && !run_job(&locks, "job").await.unwrap());
    assert_eq!(finding(&locks).await.0, Severity::Fine);

    server.permissions(Permissions { use_table: false, ..all });
    let error = run_job(&locks, "job").await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["grant SELECT on [dbo].[pilotman_record]"]);
    assert!(finding(&locks).await.1.contains("lacks permission to use"));
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn option_names_the_table_and_a_foreign_table_is_refused() {
    let server = server();
    let in_table = |name: &str| locks_with(options(&server).record_table(name).unwrap());
    for (table, runs) in [("app.one", true), ("app.two", true), ("app.one", false)] {
        assert_eq!(run_job(&in_table(table), "job").await.unwrap(), runs);
    }
    execute(&server, "CREATE TABLE invoices (id int)").await;
    let foreign = in_table("invoices");
    assert_error(&run_job(&foreign, "job").await.unwrap_err(), ErrorKind::Misconfigured, &["record-table"]);
    assert_eq!(finding(&foreign).await.0, Severity::Warning);
    assert_error(&options(&server).record_table("a]; --").unwrap_err(), ErrorKind::Misconfigured, &["table name"]);
}

/// The stand-in and the backend could agree on a mistake.
#[tokio::test]
async fn independent_parser_accepts_the_statements() {
    let server = server();
    let locks = locks(&server);
    assert!(run_job(&locks, "job").await.unwrap());
    assert_no_locks(&server).await;
    assert_eq!((locks.jobs().await.unwrap().len(), finding(&locks).await.0), (1, Severity::Fine));
    assert!(locks.mutex("job").job().retire().await.unwrap());
    assert_no_locks(&server).await;
    assert_eq!(locks.prune(Duration::ZERO).await.unwrap().len(), 1);
    let mut batches = Vec::new();
    for request in server.statements().into_iter().map(|statement| statement.text) {
        if !request.contains("pilotman_record") && !request.contains("SELECT APPLOCK_TEST") {
            continue;
        }
        // A request with parameters is a call, whose first argument is the batch.
        let tokens = Tokenizer::new(&MsSqlDialect {}, &request).tokenize().unwrap();
        let argument = tokens.into_iter().find_map(|token| match token {
            Token::NationalStringLiteral(text) => Some(text),
            _ => None,
        });
        let batch = argument.unwrap_or(request);
        Parser::parse_sql(&MsSqlDialect {}, &batch).unwrap_or_else(|error| panic!("{error}: {batch}"));
        assert!(Parser::parse_sql(&MsSqlDialect {}, &batch.replacen(')', "", 1)).is_err() || !batch.contains(')'));
        batches.push(batch);
    }
    for part in ["CREATE TABLE [", "INSERT INTO", "id = @P1", "TOP", "DELETE", "APPLOCK_TEST", "HAS_PERMS_BY_NAME"] {
        assert!(batches.iter().any(|batch| batch.contains(part)), "no statement has {part}");
    }
}

/// Without row versioning, a locked row blocks reads too.
#[tokio::test]
async fn write_and_read_of_a_locked_row_are_repeated() {
    let server = server();
    let writer = Writer::new(options(&server));
    let block = |text| server.fault(text, Fault::Error(SqlError::new(1222, "Lock request time out period exceeded.")));
    block("INSERT INTO");
    assert!(writer.write("job", 1, 0).await.unwrap());
    block("SELECT token");
    assert_eq!(writer.read("job").await.version.token, 1);
    assert_eq!(server.pending_faults(), 0);
}
