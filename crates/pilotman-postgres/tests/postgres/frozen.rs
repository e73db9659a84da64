//! Tests holders whose server process is stopped.

use std::process::Command;

use pilotman_core::{ErrorKind, Primitive};
use pilotman_postgres::Scope;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{
    TIMEOUT, assert_error, client, eventually, locks, ms, options_for_port, session_options, unique, value, within,
};

/// Suspends a server process until this value is dropped.
struct StoppedProcess(String);

impl StoppedProcess {
    fn new(process: String) -> Self {
        assert!(Command::new("kill").args(["-STOP", &process]).status().unwrap().success());
        Self(process)
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        let _ = Command::new("kill").args(["-CONT", &self.0]).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: outlasts the wait of a forced release"]
async fn forced_release_fails_while_the_server_process_of_a_holder_is_stopped() {
    keep_defaults();
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let [running, stopped, breaker] =
        ["running", "stopped", "breaker"].map(|name| locks(options_for_port(server.port()).application_name(name)));
    let _guards = (running.rw_lock("l").read().await.unwrap(), stopped.rw_lock("l").read().await.unwrap());
    let pid = value(&admin, "select pid from pg_stat_activity where application_name='stopped'").await.unwrap();
    let process = StoppedProcess::new(pid.clone());
    let error = within("it fails", TIMEOUT, breaker.force_release("l", Primitive::Write)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &[&format!("pid {pid} "), "still holds the lock"]);
    assert!(!error.has_no_effect());
    drop(process);
    within("the lock is free", TIMEOUT, breaker.rw_lock("l").write()).await.unwrap().finish().await.unwrap();
}

/// Behind a pooler, the server process that a session started on might later serve another client.
#[tokio::test(flavor = "multi_thread")]
async fn lost_session_behind_a_pooler_ends_no_other_session() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let (admin, other_application) = (client(server.port()).await, client(pool.port()).await);
    let options = options_for_port(pool.port())
        .scope(Scope::Transaction)
        .sessions(session_options(|options| options.heartbeat = ms(2000)));
    let locks = locks(options);
    locks.check().await.unwrap();
    other_application.batch_execute("begin").await.unwrap();
    let guard = locks.mutex("m").acquire().await.unwrap();
    let holder = value(&admin, "select pid from pg_locks where locktype='advisory'").await.unwrap();
    let stopped = StoppedProcess::new(holder);
    within("the loss is reported", TIMEOUT, guard.lost()).await;
    tokio::time::sleep(ms(3000)).await;
    let alive = other_application.simple_query("select 1").await;
    drop(stopped);
    assert!(alive.is_ok(), "another application's transaction was ended");
    let no_lock_is_left =
        || async { value(&admin, "select 1 from pg_locks where locktype='advisory'").await.is_none() };
    eventually("the pooler has ended the holder's session", no_lock_is_left).await;
}

/// The client must close the socket: a graceful logout would queue behind the unanswered statement forever.
#[tokio::test(flavor = "multi_thread")]
async fn lost_session_closes_its_connection() {
    let server = Cluster::start(&[]).unwrap();
    let (admin, name) = (client(server.port()).await, unique("given-up"));
    let options = options_for_port(server.port())
        .application_name(&name)
        .sessions(session_options(|options| options.heartbeat = ms(2000)));
    let locks = locks(options);
    let guard = locks.mutex("m").acquire().await.unwrap();
    let holder = value(&admin, "select pid from pg_locks where locktype='advisory'").await.unwrap();
    let port = value(&admin, &format!("select client_port from pg_stat_activity where pid={holder}")).await.unwrap();
    let _stopped = StoppedProcess::new(holder);
    within("the loss is reported", TIMEOUT, guard.lost()).await;
    // In the kernel's table, addresses end with the port in hexadecimal, and the state 01 means an open connection.
    // Compare both ports, because a connection to another server may have the same local port.
    let hexadecimal = |port: u16| format!(":{port:04X}");
    let (ours, theirs) = (hexadecimal(port.parse().unwrap()), hexadecimal(server.port()));
    let is_open = || {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let fields = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let is_our_connection =
            |row: Vec<String>| row.len() > 3 && row[1].ends_with(&ours) && row[2].ends_with(&theirs) && row[3] == "01";
        table.lines().map(fields).any(is_our_connection)
    };
    eventually("it is closed", || async { !is_open() }).await;
}
