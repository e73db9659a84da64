//! Tests locking behind PgBouncer, including pool modes that contradict the backend's options.

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, HoldState};
use pilotman_postgres::Scope;
use pilotman_postgres::tokio_postgres::{Config, NoTls};
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{
    TIMEOUT, assert_error, client, eventually, locks, ms, options_for_port, session_options, value, within,
};

/// If the pooler went undetected, all clients that it puts on one session would get the same lock. The probe
/// that detects it gives up after half a second.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_pooler_is_detected_despite_the_options_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let trusting_locks = || locks(options_for_port(pool.port()).trust_pooler(true));
    let error = within("an answer", TIMEOUT, trusting_locks().mutex("m").acquire()).await.unwrap_err();
    assert_error(
        &error,
        ErrorKind::Misconfigured,
        &["one session to several clients", "scope=transaction", "pool_mode"],
    );
    assert_error(&trusting_locks().check().await.unwrap_err(), ErrorKind::Misconfigured, &["several clients"]);
}

/// Changes the mode of a running pooler.
async fn set_mode(pool: &PgBouncer, mode: &str) {
    run_on_console(pool, &format!("set pool_mode='{mode}'")).await;
}

pub(crate) async fn run_on_console(pool: &PgBouncer, command: &str) {
    let mut console = Config::new();
    console.host("127.0.0.1").port(pool.port()).user(LOCKER).password(PASSWORD).dbname("pgbouncer");
    let (console, connection) = console.connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    console.simple_query(command).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn statement_pooler_is_refused() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    set_mode(&pool, "statement").await;
    let error = locks(options_for_port(pool.port()).scope(Scope::Transaction)).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["statement mode", "pool_mode=transaction"]);
    let findings = locks(options_for_port(pool.port()).scope(Scope::Transaction)).diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.what.contains("statement mode")), "{findings:?}");
}

/// Each acquire checks whether other clients share its session, and so notices when the pooler changes its mode.
#[tokio::test(flavor = "multi_thread")]
async fn shared_session_grants_no_lock_twice() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    let clients = [(); 4].map(|()| locks(options_for_port(pool.port()).trust_pooler(true)));
    for locks in &clients {
        locks.check().await.unwrap();
    }
    set_mode(&pool, "transaction").await;
    let (mut refusals, mut guards) = (0, Vec::new());
    // Go through the clients twice: on the first pass, each still has its session from before the mode change.
    for locks in clients.iter().chain(&clients) {
        let attempts = [
            locks.mutex("m").try_acquire().await,
            locks.rw_lock("m").try_write().await,
            locks.semaphore("m", 1).try_acquire().await,
        ];
        for (nth, attempt) in attempts.into_iter().enumerate() {
            match attempt {
                Ok(Some(guard)) => guards.push((nth, guard)),
                Ok(None) => {}
                Err(error) => {
                    assert_error(&error, ErrorKind::Misconfigured, &["several clients"]);
                    refusals += 1;
                }
            }
        }
    }
    for lock in 0..3 {
        let holders = guards.iter().filter(|(nth, guard)| *nth == lock && guard.state() == HoldState::Held).count();
        assert!(holders <= 1, "lock {lock} has {holders} holders");
    }
    assert!(refusals > 0, "the pooler gave each client a session of its own after all");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_do_not_tie_up_pooler_sessions() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let admin = client(server.port()).await;
    let holder = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    let guard = holder.mutex("m").acquire().await.unwrap();
    let waiters: Vec<_> = (0..30)
        .map(|_| locks(options_for_port(pool.port()).connect_timeout(TIMEOUT).scope(Scope::Transaction)))
        .collect();
    let waits: Vec<_> = waiters
        .iter()
        .map(|locks| locks.mutex("m"))
        .map(|lock| tokio::spawn(async move { lock.acquire().await.unwrap().release().await }))
        .collect();
    tokio::time::sleep(ms(1500)).await;
    let application = client(pool.port()).await;
    within("an application's query", TIMEOUT, application.simple_query("select 1")).await.unwrap();
    // Sample several times: on a busy machine, many attempts may run at once.
    let mut fewest_open = u32::MAX;
    for _ in 0..20 {
        let open = "select count(*) from pg_stat_activity where state='idle in transaction'";
        fewest_open = fewest_open.min(value(&admin, open).await.unwrap().parse().unwrap());
        tokio::time::sleep(ms(30)).await;
    }
    assert!(fewest_open < 10, "{fewest_open} transactions are open at any time, but only one holds a lock");
    guard.release().await.unwrap();
    for wait in waits {
        within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_the_pooler() {
    let server = Cluster::start(&[]).unwrap();
    let (session_pooler, transaction_pooler) = (
        PgBouncer::start(Pooling::Session, &server).unwrap(),
        PgBouncer::start(Pooling::Transaction, &server).unwrap(),
    );
    for (options, severity, expected_text) in [
        (options_for_port(server.port()), Severity::Fine, "no pooler"),
        (options_for_port(session_pooler.port()).trust_pooler(true), Severity::Note, "options claim"),
        (options_for_port(transaction_pooler.port()).scope(Scope::Transaction), Severity::Warning, "each hold"),
        (options_for_port(server.port()).scope(Scope::Transaction), Severity::Note, "own transaction"),
    ] {
        let findings = locks(options).diagnose().await.unwrap();
        let finding = findings.iter().find(|finding| finding.about == "pooler").unwrap();
        assert!(finding.severity == severity && finding.what.contains(expected_text), "{finding}");
    }
    let findings = locks(options_for_port(session_pooler.port()).trust_pooler(true)).diagnose().await.unwrap();
    let finding = findings.iter().find(|finding| finding.about == "vanished clients").unwrap();
    assert!(finding.severity == Severity::Note && finding.to_string().contains("tcp_keepidle"), "{finding}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pooler_reports_wrong_password_as_permanent_and_outage_as_temporary() {
    let mut server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let options = || options_for_port(pool.port()).scope(Scope::Transaction);
    locks(options()).check().await.unwrap();
    assert_error(
        &locks(options().password("wrong")).check().await.unwrap_err(),
        ErrorKind::Misconfigured,
        &["refuses the role"],
    );
    server.terminate().unwrap();
    // The first client waits for the server. The pooler refuses later ones at once.
    for _ in 0..3 {
        let error = locks(options().connect_timeout(ms(1000))).check().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &[]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sequence_ahead_of_the_clock_needs_no_setval() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    server.sql("create sequence pilotman_fencing_token start 8000000000000000").unwrap();
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    // A call of `setval` would have reset the sequence's `log_cnt` column to 0.
    assert_ne!(server.sql("select log_cnt from pilotman_fencing_token").unwrap().trim(), "0");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts its own server"]
async fn pooler_detection_does_not_flood_pg_stat_statements() {
    let server = Cluster::start(&["shared_preload_libraries=pg_stat_statements"]).unwrap();
    server.sql("create extension pg_stat_statements").unwrap();
    let pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    let clients = [(); 10].map(|()| locks(options_for_port(pool.port()).trust_pooler(true)));
    for (nth, locks) in clients.iter().enumerate() {
        let mutex = locks.mutex(format!("m{nth}"));
        let guard = mutex.try_acquire().await.unwrap().unwrap();
        let next = clients[(nth + 1) % clients.len()].mutex(guard.name());
        let wait = tokio::spawn(async move { next.acquire().await.unwrap().release().await.unwrap() });
        eventually("it waits", || async {
            server.sql("select 1 from pg_locks where not granted").unwrap().contains('1')
        })
        .await;
        guard.release().await.unwrap();
        wait.await.unwrap();
    }
    let sql = "select count(*) from pg_stat_statements where query like '%pg_backend_pid()<>%' or query like 'do %'";
    let entries: usize = server.sql(sql).unwrap().trim().parse().unwrap();
    assert!((1..clients.len()).contains(&entries), "{entries}");
}

/// The server immediately grants a lock to a session that already holds it. To simulate another client of the same
/// session, the test replaces `set_config` with a function that also takes the lock.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts its own server"]
async fn wait_is_refused_if_its_session_already_has_the_lock() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    let sql = "alter function pg_catalog.set_config rename to real_set_config;\
               create function pg_catalog.set_config(text,text,bool) returns text language sql as \
               'select pg_advisory_lock(255);select real_set_config($1,$2,$3)'";
    server.sql(sql).unwrap();
    let admin = client(server.port()).await;
    value(&admin, "select pg_advisory_lock(255)").await;
    let mutex = locks(options_for_port(pool.port()).trust_pooler(true)).mutex("00000000000000ff");
    let wait = tokio::spawn(async move { mutex.acquire().await });
    eventually("it waits", || async { value(&admin, "select 1 from pg_locks where not granted").await.is_some() })
        .await;
    drop(admin);
    assert_error(&wait.await.unwrap().unwrap_err(), ErrorKind::Misconfigured, &["several clients"]);
}

/// Points the pooler at another server. Open transactions stay on the old one.
async fn switch_server(pool: &PgBouncer, port: u16) {
    let file = pool.directory().join("pgbouncer.ini");
    let text = std::fs::read_to_string(&file).unwrap();
    let rest = &text[text.find("[pgbouncer]").unwrap()..];
    std::fs::write(file, format!("[databases]\n{DATABASE} = host=127.0.0.1 port={port}\n{rest}")).unwrap();
    run_on_console(pool, "reload").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn record_stays_with_its_hold_and_is_not_read_from_a_standby() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &primary).unwrap();
    switch_server(&pool, primary.port()).await;
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    let leadership = locks.election("m").campaign("first").await.unwrap();
    assert!(locks.election("m").leader().await.unwrap().is_some());
    switch_server(&pool, standby.port()).await;
    let application = client(pool.port()).await;
    let is_on_standby = || async { value(&application, "select pg_is_in_recovery()").await.unwrap() == "t" };
    eventually("the pooler has switched", is_on_standby).await;
    leadership.proclaim("second").await.unwrap();
    assert_eq!(primary.sql("select encode(value,'escape') from pilotman_record").unwrap().trim(), "second");
    assert_error(&locks.election("m").leader().await.unwrap_err(), ErrorKind::Unavailable, &["is a standby"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn pooler_that_switches_to_a_standby_is_unavailable() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &primary).unwrap();
    let point_to = async |port: u16| {
        switch_server(&pool, port).await;
        run_on_console(&pool, "wait_close").await;
    };
    point_to(primary.port()).await;
    let [locks, observer] = [(); 2].map(|()| locks(options_for_port(pool.port()).scope(Scope::Transaction)));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    observer.check().await.unwrap();
    point_to(standby.port()).await;
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    let log = std::fs::read_to_string(standby.log()).unwrap();
    assert!(log.contains("read-write mode during recovery"), "the old session didn't reach the standby: {log}");
    // The attempt was repeated in a new session. Only that session's error names the host and port.
    assert_error(&error, ErrorKind::Unavailable, &[&format!("{} is a standby", pool.port())]);
    assert_error(&observer.list().await.unwrap_err(), ErrorKind::Unavailable, &["is a standby"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_role_whose_pooler_switches_to_a_standby_is_unavailable() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    primary.sql(&format!("alter role {LOCKER} set default_transaction_isolation=serializable")).unwrap();
    eventually("the standby has the setting", || async { standby.sql("select 1").is_err() }).await;
    let pool = PgBouncer::start(Pooling::Transaction, &primary).unwrap();
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    switch_server(&pool, standby.port()).await;
    run_on_console(&pool, "wait_close").await;
    let error = locks.mutex("m").fenced().unwrap().try_acquire().await.map(drop).unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["is a standby"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn job_behind_a_pooler_overrides_the_defaults_of_its_role() {
    let server = Cluster::start(&[]).unwrap();
    server.sql(&format!("alter role {LOCKER} set default_transaction_read_only=on")).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    locks.mutex("m").job().at_least(ms(1)).run(async |_| ()).await.map(drop).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_database_behind_a_pooler_is_a_misconfiguration() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let error = locks(options_for_port(pool.port()).scope(Scope::Transaction).database("nodb")).check().await;
    assert_error(&error.unwrap_err(), ErrorKind::Misconfigured, &["no such database"]);
}

/// Without keepalives, the server would keep a hold for hours after the pooler's machine has vanished.
#[tokio::test(flavor = "multi_thread")]
async fn server_probes_the_pooler_only_during_a_hold() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    // The first transaction of the hold calls `setval` for its token.
    let sql = "create table seen(setting text);\
               alter function pg_catalog.setval(regclass,int8) rename to real_setval;\
               create function pg_catalog.setval(regclass,int8) returns int8 language sql as \
               $$insert into seen values(current_setting('tcp_keepalives_idle'));select real_setval($1,$2)$$";
    client(server.port()).await.batch_execute(sql).await.unwrap();
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    let application = client(pool.port()).await;
    assert_eq!(value(&application, "select setting from seen").await.unwrap(), "10");
    assert_ne!(value(&application, "show tcp_keepalives_idle").await.unwrap(), "10");
}

/// The backend can't end a session behind a pooler, and the server doesn't notice that a blocked client has left.
#[tokio::test(flavor = "multi_thread")]
async fn read_of_a_locked_record_table_leaves_no_waiting_session() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let sessions = session_options(|options| options.heartbeat = ms(2000));
    let locks = locks(options_for_port(pool.port()).scope(Scope::Transaction).sessions(sessions));
    let admin = client(server.port()).await;
    admin.batch_execute("create table pilotman_record();commit;begin;lock pilotman_record").await.unwrap();
    assert_error(&locks.election("m").leader().await.unwrap_err(), ErrorKind::Unavailable, &[]);
    let is_nobody_waiting = || async { value(&admin, "select 1 from pg_locks where not granted").await.is_none() };
    eventually("the read has ended on the server", is_nobody_waiting).await;
}

/// The server process doesn't learn that the pooler has given up, so it can still commit the write. A job that believed
/// otherwise would leave the record of a run that never started.
#[tokio::test(flavor = "multi_thread")]
async fn record_write_that_the_pooler_ends_may_have_taken_effect() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    let sessions = session_options(|options| options.heartbeat = TIMEOUT);
    let locks = locks(options_for_port(pool.port()).trust_pooler(true).sessions(sessions));
    let leadership = locks.election("m").campaign("first").await.unwrap();
    let admin = client(server.port()).await;
    let slow_down = "alter table pilotman_record add check (pg_sleep(10) is not null) not valid";
    admin.batch_execute(slow_down).await.unwrap();
    run_on_console(&pool, "set query_timeout=1").await;
    let error = leadership.proclaim("second").await.unwrap_err();
    assert!(!error.has_no_effect(), "{error}");
}
