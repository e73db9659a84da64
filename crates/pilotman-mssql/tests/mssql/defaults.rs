//! Tests the clients that leave their database or schema to the login's defaults.

use pilotman_core::backend::Severity;
use pilotman_core::{Error, ErrorKind, Locks, Primitive, Result};
use pilotman_mssql::{MsSql, TlsMode};
use pilotman_testkit_mssql::StandIn;

use crate::common::{assert_error, assert_no_locks, locks_with, options, server, token};

/// Returns the options of the user `app`, without a database.
fn as_app(server: &StandIn) -> MsSql {
    MsSql::host(server.address().to_string()).unwrap().login("app", "pw").tls(TlsMode::Disable)
}

async fn run_job(locks: &Locks) -> Result<()> {
    locks.mutex("job").job().at_least(std::time::Duration::from_nanos(1)).run(async |_| ()).await.map(drop)
}

/// Checks the error's words, and that the doctor has a problem with the same advice.
async fn assert_refusal(locks: &Locks, error: &Error, parts: &[&str]) {
    assert_error(error, ErrorKind::Misconfigured, parts);
    let findings = locks.diagnose().await.unwrap();
    let mut problems = findings.iter().filter(|finding| finding.severity == Severity::Problem);
    assert!(problems.any(|problem| problem.advice.as_deref() == error.advice()), "{error}: {findings:?}");
}

#[tokio::test]
async fn default_database_that_each_replica_has_for_itself_grants_nothing() {
    for builder in [StandIn::builder().always_on(true), StandIn::builder().engine_edition(8)] {
        let server = builder.user("app", "pw", &["master"]).start().unwrap();
        // A contained availability group replicates its `master`.
        let named = locks_with(as_app(&server).database("master"));
        let _guard = named.mutex("held").acquire().await.unwrap();

        let locks = locks_with(as_app(&server));
        for error in [
            locks.mutex("m").try_acquire().await.unwrap_err(),
            locks.mutex("held").acquire().await.unwrap_err(),
            locks.check().await.unwrap_err(),
        ] {
            assert_refusal(&locks, &error, &["each replica", "/master"]).await;
        }
        assert_eq!(locks.list().await.unwrap().len(), 1);
        assert_eq!(locks.force_release("held", Primitive::Mutex).await.unwrap().len(), 1);
    }
}

#[tokio::test]
async fn other_default_databases_grant_locks() {
    for (has_replicas, database) in [(false, "master"), (true, "locks")] {
        let server = StandIn::builder().always_on(has_replicas).user("app", "pw", &[database]).start().unwrap();
        token(&locks_with(as_app(&server))).await.unwrap();
        assert_no_locks(&server).await;
    }
}

#[tokio::test]
async fn sequence_or_table_that_would_be_in_the_logins_own_schema_is_refused() {
    let server = StandIn::builder().default_schema("app").start().unwrap();
    let with_sequence = |name: &str| locks_with(options(&server).token_sequence(name).unwrap());
    let with_table = |name: &str| locks_with(options(&server).record_table(name).unwrap());

    let locks = with_sequence("tokens");
    assert_refusal(&locks, &token(&locks).await.unwrap_err(), &["token-sequence=app.tokens"]).await;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    token(&with_sequence("app.tokens")).await.unwrap();

    let locks = with_table("runs");
    assert_refusal(&locks, &run_job(&locks).await.unwrap_err(), &["record-table=app.runs"]).await;
    assert!(locks.jobs().await.unwrap().is_empty());
    run_job(&with_table("app.runs")).await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn name_without_a_schema_works_if_it_means_dbo() {
    let with_names = |server: &StandIn, schema: &str| {
        let mssql = options(server).token_sequence(format!("{schema}tokens")).unwrap();
        locks_with(mssql.record_table(format!("{schema}runs")).unwrap())
    };
    let usual = server();
    run_job(&with_names(&usual, "")).await.unwrap();

    // The server looks in `dbo` if the login's own schema has no such object.
    let own_schema = StandIn::builder().default_schema("app").start().unwrap();
    run_job(&with_names(&own_schema, "dbo.")).await.unwrap();
    run_job(&with_names(&own_schema, "")).await.unwrap();
    assert_no_locks(&own_schema).await;
}
