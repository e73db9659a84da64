//! Tests that commits which wait for a missing synchronous standby don't use up the server's connections.

use std::time::Duration;

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, LockOptions, Locks};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use tokio::time::sleep;

use crate::common::{assert_error, client, eventually, ms};
use crate::switchover::{SCOPES, open, open_with, take_and_release};

const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);

fn impatient(server: &Cluster, scope: &str) -> Locks {
    open_with(&[server.port()], scope, LockOptions::default().operation_timeout(OPERATION_TIMEOUT))
}

fn count_stuck(server: &Cluster, age: Duration) -> String {
    let sql = "select count(*) from pg_stat_activity where wait_event='SyncRep' and query_start<now()-interval";
    server.sql(&format!("{sql} '{} ms'", age.as_millis())).unwrap().trim().to_owned()
}

fn set_standby_names(server: &Cluster, names: &str) {
    server.sql(&format!("alter system set synchronous_standby_names='{names}'")).unwrap();
    server.sql("select pg_reload_conf()").unwrap();
}

/// Makes commits hang, and leaves one of an application behind.
async fn lose_standby(server: &Cluster) {
    set_standby_names(server, "missing");
    // Commits begin to wait a moment after the reload.
    let application = client(server.port()).await;
    tokio::spawn(async move { while application.batch_execute("create table t();drop table t").await.is_ok() {} });
    eventually("a commit hangs", || async { count_stuck(server, ms(200)) == "1" }).await;
}

async fn run_job(client: Locks, name: String) -> pilotman_core::Result<()> {
    client.mutex(name).job().at_least(ms(1)).run(async |_| ()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_follows_a_stuck_commit_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    for scope in SCOPES {
        run_job(open(&[server.port()], scope), "first".into()).await.unwrap();
    }
    lose_standby(&server).await;
    let abandoned = open(&[server.port()], "scope=lease").mutex("abandoned");
    let abandoned = tokio::spawn(async move { abandoned.try_acquire().await.map(drop) });
    eventually("ours hangs too", || async { count_stuck(&server, OPERATION_TIMEOUT) == "2" }).await;

    for scope in SCOPES {
        let error = run_job(impatient(&server, scope), scope.into()).await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["has waited for a synchronous standby", "start the standby"]);
    }
    assert_eq!(count_stuck(&server, Duration::ZERO), "2", "a commit was added or cancelled");
    let findings = impatient(&server, SCOPES[0]).diagnose().await.unwrap();
    assert!(findings.iter().any(|found| found.about == "commits" && found.severity == Severity::Problem));

    // Plain advisory locks need no commit.
    let connected = SCOPES.map(|scope| impatient(&server, scope));
    for client in &connected[..2] {
        take_and_release(client, "plain").await;
    }
    // A job that starts shortly before the standby is back waits for it.
    let late_jobs = SCOPES.map(|scope| tokio::spawn(run_job(impatient(&server, scope), format!("late {scope}"))));
    sleep(ms(1000)).await;
    set_standby_names(&server, "");
    for job in late_jobs {
        job.await.unwrap().unwrap();
    }
    eventually("the commits end", || async { count_stuck(&server, Duration::ZERO) == "0" }).await;
    for (client, scope) in connected.into_iter().zip(SCOPES) {
        run_job(client, scope.into()).await.unwrap();
    }
    abandoned.abort();
}
