//! Regression tests for bugs that broke a guarantee.

use std::process::Command;
use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, Locks, Primitive};
use pilotman_postgres::{PostgresBackend, PostgresKey, Scope};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{
    Server, TIMEOUT, assert_error, client, count_locks, eventually, locks, ms, options_for_port, session_options,
    unique, value, within,
};

/// When the pool chooses a session, it must treat unanswered attempts as holds, because advisory locks are
/// re-entrant: the server would grant both attempts of one session.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_attempts_exclude_each_other() {
    let server = Server::get();
    for round in 0..20 {
        let name = unique(&format!("moment{round}"));
        let locks = locks(server.options("moment"));
        locks.check().await.unwrap();
        let rw = locks.rw_lock(&name);
        let (read, write) = tokio::join!(rw.try_read(), rw.try_write());
        assert!(!(read.unwrap().is_some() && write.unwrap().is_some()), "a reader and a writer both got the lock");
        // Locks with different options use different local queues, so both attempts reach the pool.
        let (unfenced, fenced) = (locks.mutex(&name), locks.mutex(&name).fenced().unwrap());
        let (one, two) = tokio::join!(unfenced.try_acquire(), fenced.try_acquire());
        assert!(!(one.unwrap().is_some() && two.unwrap().is_some()), "two holders");
    }
    let (name, locks) = (unique("waits"), locks(server.options("moment")));
    locks.check().await.unwrap();
    let (unfenced, fenced) = (locks.mutex(&name), locks.mutex(&name).fenced().unwrap());
    let both = tokio::time::timeout(ms(1000), async { tokio::join!(unfenced.acquire(), fenced.acquire()) }).await;
    assert!(both.is_err(), "both waits were granted");
}

/// A failed inspection would abort the transaction of a hold, so an inspection must use another session.
#[tokio::test(flavor = "multi_thread")]
async fn failed_inspection_loses_no_hold() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    let options = || options_for_port(server.port()).user("plain").password("x").scope(Scope::Transaction);
    let (one, two) = (locks(options()), locks(options()));
    let guard = one.mutex("mine").acquire().await.unwrap();
    let PostgresKey::Pair(first, second) = PostgresKey::of_name("other") else { panic!("a short name") };
    value(&admin, &format!("select pg_advisory_lock({first},{second})")).await;
    let error = one.force_release("other", Primitive::Mutex).await.unwrap_err();
    assert!(error.to_string().contains("pg_signal_backend"), "{error}");
    tokio::time::sleep(ms(200)).await;
    assert!(
        two.mutex("mine").try_acquire().await.unwrap().is_none(),
        "it is free, and its guard is {:?}",
        guard.state()
    );
    assert_eq!(guard.state(), HoldState::Held);
}

#[test]
fn hold_is_lost_when_its_runtime_shuts_down() {
    let (server, name) = (Server::get(), unique("runtime"));
    let (outer, inner) = (tokio::runtime::Runtime::new().unwrap(), tokio::runtime::Runtime::new().unwrap());
    let backend = PostgresBackend::new(server.options(&name)).unwrap();
    let first = Locks::builder(backend).runtime(inner.handle().clone()).build();
    let guard = outer.block_on(first.mutex(&name).acquire()).unwrap();
    inner.shutdown_timeout(Duration::from_secs(2));
    outer.block_on(async {
        let second = locks(server.options("second"));
        let second = within("it is free", TIMEOUT, second.mutex(&name).acquire()).await.unwrap();
        assert_eq!(guard.state(), HoldState::Lost, "another client holds the lock now");
        second.release().await.unwrap();
    });
}

/// Starts a proxy that closes the connection right after it forwards a grant. Returns the proxy's port.
async fn start_closing_proxy(server_port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let upstream = TcpStream::connect(("127.0.0.1", server_port)).await.unwrap();
            tokio::spawn(forward_until_granted(client, upstream));
        }
    });
    port
}

async fn forward_until_granted(mut client: TcpStream, mut server: TcpStream) -> std::io::Result<()> {
    let (mut up, mut down) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            count = client.read(&mut up) => {
                let count = count?;
                if count == 0 {
                    return Ok(());
                }
                server.write_all(&up[..count]).await?;
                if String::from_utf8_lossy(&up[..count]).contains("pg_try_advisory_lock") {
                    tokio::time::sleep(ms(100)).await;
                    let count = server.read(&mut down).await?;
                    client.write_all(&down[..count]).await?;
                    return client.shutdown().await;
                }
            }
            count = server.read(&mut down) => {
                let count = count?;
                if count == 0 {
                    return Ok(());
                }
                client.write_all(&down[..count]).await?;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_right_after_the_grant_is_reported() {
    let (server, name) = (Server::get(), unique("right-after"));
    let port = start_closing_proxy(server.port()).await;
    let mut grants = 0;
    for round in 0..20 {
        let locks = locks(options_for_port(port).application_name(&name));
        // If the connection closes before the grant is read, the attempt fails.
        let Ok(Some(guard)) = locks.mutex(format!("{name}{round}")).try_acquire().await else { continue };
        grants += 1;
        within("the loss is reported", TIMEOUT, guard.lost()).await;
    }
    assert!(grants > 0, "the connection always closed before the grant was read");
}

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

#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_sequence_is_refused_and_leaves_no_lock() {
    let (server, name) = (Server::get(), unique("sequence"));
    let admin = server.admin().await;
    for (nth, definition) in
        ["minvalue -10 start -10", "increment -1 minvalue 0 maxvalue 9 start 9", "cache 20", "maxvalue 9 cycle"]
            .iter()
            .enumerate()
    {
        let sequence = format!("public.s{}_{nth}", std::process::id());
        admin.batch_execute(&format!("create sequence {sequence} {definition}")).await.unwrap();
        let locks = locks(server.options(&name).token_sequence(&sequence).unwrap());
        let error = locks.mutex(&name).fenced().unwrap().try_acquire().await.unwrap_err();
        assert!(error.to_string().contains("cache of 1"), "{definition}: {error}");
        eventually("nothing is left", || async { count_locks(&admin, &name).await == 0 }).await;
        admin.batch_execute(&format!("drop sequence {sequence}")).await.unwrap();
    }
}

/// After one thread has chosen a session, another thread might take that session first.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn holds_never_share_a_transaction_on_a_multi_threaded_runtime() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let options = options_for_port(server.port())
        .scope(Scope::Transaction)
        .sessions(session_options(|options| options.warm = 64));
    let backend = PostgresBackend::new(options).unwrap();
    let locks = Locks::builder(backend).runtime(tokio::runtime::Handle::current()).build();
    for round in 0..150 {
        let tries = (0..8)
            .map(|nth| locks.mutex(format!("r{nth}")))
            .map(|lock| tokio::spawn(async move { lock.try_acquire().await }));
        let mut guards = Vec::new();
        for one in tries.collect::<Vec<_>>() {
            guards.extend(one.await.unwrap().unwrap());
        }
        let processes = value(&admin, "select count(distinct pid) from pg_locks where locktype='advisory'").await;
        assert_eq!(processes, Some(guards.len().to_string()), "round {round}");
        for guard in guards {
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_idle_timeout_does_not_spin() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let locks =
        locks(options_for_port(server.port()).sessions(session_options(|options| options.idle = Duration::ZERO)));
    locks.check().await.unwrap();
    let count_commits = || async {
        value(&admin, "select pg_stat_clear_snapshot()").await;
        let sql = "select xact_commit from pg_stat_database where datname=current_database()";
        value(&admin, sql).await.unwrap().parse::<i64>().unwrap()
    };
    let before = count_commits().await;
    tokio::time::sleep(ms(3000)).await;
    let transactions = count_commits().await - before;
    assert!(transactions < 100, "{transactions} transactions in 3 s of doing nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_of_a_prepared_transaction_names_the_remedy() {
    let server = Cluster::start(&["max_prepared_transactions=1"]).unwrap();
    let sql = "begin;select pg_advisory_xact_lock(10);prepare transaction 'p'";
    client(server.port()).await.batch_execute(sql).await.unwrap();
    // This name is the key 10 in hexadecimal.
    let (locks, name) = (locks(options_for_port(server.port())), "000000000000000a");
    let shown = locks.inspect(name, Primitive::Mutex).await.unwrap().holders;
    let error = locks.force_release_of(name, Primitive::Mutex, &shown).await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["ROLLBACK PREPARED"]);
    let error = locks.force_release(name, Primitive::Mutex).await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["ROLLBACK PREPARED"]);
}

/// An attempt briefly locks some permits in shared mode, to check whether they are free.
#[tokio::test(flavor = "multi_thread")]
async fn session_that_checks_a_permit_is_not_its_holder() {
    let (server, name) = (Server::get(), unique("checked"));
    let (checker, locks) = (server.admin().await, locks(server.options("checked")));
    let permit = Primitive::Permit(std::num::NonZeroU32::MIN);
    let gate = locks.inspect(&name, permit).await.unwrap().physical;
    // The keys of the permits follow the key of the gate, at which the semaphore's waiters queue.
    value(&checker, &format!("select pg_advisory_lock_shared('{gate}'::int8+2)")).await;
    assert_eq!(locks.inspect(&name, permit).await.unwrap().holders, []);
    assert_eq!(locks.force_release(&name, permit).await.unwrap(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_thousand_locks_are_listed() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    value(&admin, "select count(pg_advisory_lock(i)) from generate_series(1,30000) i").await;
    let options = options_for_port(server.port()).sessions(session_options(|options| options.heartbeat = TIMEOUT));
    assert_eq!(within("the list", TIMEOUT, locks(options).list()).await.unwrap().len(), 30_000);
}
