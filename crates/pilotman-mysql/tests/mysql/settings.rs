//! Tests servers and accounts with unusual settings.

use std::time::Duration;

use pilotman_core::{ErrorKind, JobOutcome, Labels, Locks, Primitive};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::mysql_async::{Conn, OptsBuilder};
use pilotman_mysql::{MySql, MySqlBackend, SessionOptions, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::mysql::{Flavour, LOCKER, MySql as Server, PASSWORD};
use tokio::sync::watch;

use crate::common::{
    SqlSession, assert_error, flavours, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout,
};

#[tokio::test]
#[ignore = "long: a wait outlasts two heartbeats"]
async fn waiter_with_an_at_sign_in_its_user_name_keeps_its_session() {
    for port in server_ports() {
        let (user, name, mut admin) = (unique("app@shop"), unique("at"), SqlSession::admin(port).await);
        admin.value(&format!("CREATE USER '{user}' IDENTIFIED BY 'x'; GRANT SELECT ON locks.* TO '{user}'")).await;
        admin.value(&format!("SELECT GET_LOCK('{name}',0)")).await;
        let mut sessions = SessionOptions::default();
        sessions.heartbeat = Duration::from_secs(2);
        let mutex = locks_with(options(port).user(&user).password("x").sessions(sessions)).mutex(&name);
        let wait = tokio::spawn(async move { mutex.acquire().await });
        let sql =
            format!("SELECT MAX(TIME) FROM information_schema.PROCESSLIST WHERE USER='{user}' AND STATE='User lock'");
        until("one statement waits for 5 s", async || admin.number(&sql).await >= 5).await;
        wait.abort();
    }
}

/// A restarted server reuses connection ids, and shows all clients of its socket as `localhost`. So another client's
/// session can look like the backend's old one.
#[tokio::test]
#[ignore = "long: restarts its own server"]
async fn session_with_a_reused_id_is_not_killed() {
    keep_defaults();
    let mut server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let socket = server.socket().to_str().unwrap().to_owned();
    // Withhold the password, so that the backend can't log in and send `KILL` until another client has been given the
    // backend's old connection id.
    let (allow_login, is_allowed) = watch::channel(true);
    let (password_read, mut password_was_read) = watch::channel(());
    let locks = locks_with(MySql::host(&socket).unwrap().user(LOCKER).password_from(move || {
        if !*is_allowed.borrow() {
            return Err(pilotman_core::Error::unavailable("not yet"));
        }
        password_read.send_replace(());
        Ok(PASSWORD.to_owned())
    }));
    let guard = locks.mutex("m").try_acquire().await.unwrap().unwrap();
    let id: u32 = server.sql("SELECT IS_USED_LOCK('m')").unwrap().trim().parse().unwrap();
    allow_login.send_replace(false);
    server.freeze().unwrap();
    with_timeout("the loss is reported", guard.lost()).await;
    server.restart().unwrap();
    let options = OptsBuilder::default().socket(Some(socket)).user(Some(LOCKER)).pass(Some(PASSWORD));
    let mut other = loop {
        let other = Conn::new(options.clone()).await.unwrap();
        if other.id() >= id {
            break other;
        }
    };
    assert_eq!(other.id(), id);
    password_was_read.mark_unchanged();
    allow_login.send_replace(true);
    with_timeout("the backend looks for its old session", password_was_read.changed()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    other.ping().await.expect("another client's session was killed");
}

#[tokio::test]
#[ignore = "long: starts its own servers"]
async fn global_query_settings_do_not_affect_locks() {
    for flavour in flavours() {
        let server = Server::start(flavour, &[]).unwrap();
        let mode = if flavour == Flavour::MariaDb { "ORACLE,EMPTY_STRING_IS_NULL" } else { "ANSI,TRADITIONAL" };
        let settings = "sql_select_limit=0, GLOBAL sql_safe_updates=1, GLOBAL autocommit=0";
        server.sql(&format!("SET GLOBAL {settings}, GLOBAL sql_mode='{mode},NO_BACKSLASH_ESCAPES'")).unwrap();
        let (holder, other) = (locks(server.port()), locks(server.port()));
        let guard = holder.mutex("m").fenced().unwrap().acquire().await.unwrap();
        assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
        assert_eq!(other.inspect("m", Primitive::Mutex).await.unwrap().token, Some(guard.token()));
        assert_eq!(other.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    }
}

/// An incomplete restore leaves data files without their tables.
#[tokio::test]
async fn leftover_data_file_of_the_token_table_is_a_misconfiguration() {
    for port in server_ports() {
        let (table, mut admin) = (unique("leftover").replace('-', "_"), SqlSession::admin(port).await);
        let file = format!("{}/locks/{table}.ibd", admin.value("SELECT @@datadir").await.unwrap());
        std::fs::write(&file, []).unwrap();
        let mutex = locks_with(options(port).token_table(&table).unwrap()).mutex(&table).fenced().unwrap();
        let acquired = mutex.acquire().await;
        std::fs::remove_file(file).unwrap();
        assert_error(&acquired.unwrap_err(), ErrorKind::Misconfigured, ".ibd file");
    }
}

#[tokio::test]
async fn record_table_without_a_key_is_a_misconfiguration() {
    for port in server_ports() {
        let table = unique("keyless");
        let job = locks_with(options(port).record_table(&table).unwrap()).mutex(&table).job();
        let job = job.at_least(Duration::from_millis(1));
        assert!(matches!(job.run(|_| async {}).await.unwrap(), JobOutcome::Ran(())));
        SqlSession::admin(port).await.value(&format!("ALTER TABLE `{table}` DROP PRIMARY KEY")).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        for _ in 0..2 {
            assert_error(&job.run(|_| async {}).await.unwrap_err(), ErrorKind::Misconfigured, "unique key on id");
        }
    }
}

#[tokio::test]
async fn token_table_with_other_columns_is_a_misconfiguration() {
    for port in server_ports() {
        let table = unique("foreign");
        SqlSession::user(port).await.value(&format!("CREATE TABLE `{table}` (id INT PRIMARY KEY)")).await;
        let mutex = locks_with(options(port).token_table(&table).unwrap()).mutex(&table).fenced().unwrap();
        assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "Unknown column");
    }
}

#[tokio::test]
async fn token_table_without_its_tablespace_is_a_misconfiguration() {
    for port in server_ports() {
        let (table, mut admin) = (unique("discarded"), SqlSession::admin(port).await);
        let mutex = locks_with(options(port).token_table(&table).unwrap()).mutex(&table).fenced().unwrap();
        mutex.acquire().await.unwrap().release().await.unwrap();
        admin.value(&format!("ALTER TABLE `{table}` DISCARD TABLESPACE")).await;
        assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "(1814)");
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn token_table_that_needs_a_repair_is_a_misconfiguration() {
    for port in server_ports() {
        let (table, mut admin) = (unique("repair"), SqlSession::admin(port).await);
        let mutex = locks_with(options(port).token_table(&table).unwrap()).mutex(unique("🚂")).fenced().unwrap();
        let columns = "name VARCHAR(64) CHARACTER SET utf8mb3 PRIMARY KEY, token BIGINT";
        admin.value(&format!("CREATE TABLE `{table}` ({columns})")).await;
        assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "(1366)");
        admin.value(&format!("ALTER TABLE `{table}` MODIFY name VARBINARY(256)")).await;
        let trigger = format!("TRIGGER `{table}` BEFORE INSERT ON `{table}` FOR EACH ROW DO 0");
        admin.value(&format!("CREATE DEFINER=dropped@localhost {trigger}")).await;
        assert_error(&mutex.try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "(1449)");
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
#[ignore = "long: restarts its own servers"]
async fn token_table_without_its_data_file_is_a_misconfiguration() {
    for flavour in flavours() {
        let mut server = Server::start(flavour, &[]).unwrap();
        let mutex = locks(server.port()).mutex("m").fenced().unwrap();
        mutex.acquire().await.unwrap().release().await.unwrap();
        server.terminate().unwrap();
        std::fs::remove_file(server.directory().join("data/locks/pilotman_fencing_token.ibd")).unwrap();
        server.restart().unwrap();
        let error = locks(server.port()).mutex("m").fenced().unwrap().try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "Tablespace is missing");
    }
}

#[tokio::test]
#[ignore = "long: starts its own servers"]
async fn statement_logging_is_not_blamed_on_the_token_table() {
    for flavour in flavours() {
        let arguments =
            ["--log-bin=log", "--server-id=7", "--binlog-format=STATEMENT", "--transaction-isolation=READ-COMMITTED"];
        let server = Server::start(flavour, &arguments).unwrap();
        let locks = locks(server.port());
        let error = locks.mutex("m").fenced().unwrap().try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "set binlog_format");
        let found = crate::doctor::finding(&locks, "tokens").await.to_string();
        assert!(found.contains("set binlog_format") && !found.contains("CREATE TABLE"), "{flavour:?}: {found}");
    }
}

#[tokio::test]
async fn documented_privileges_suffice() {
    for (port, privilege) in server_ports().into_iter().zip(["CONNECTION ADMIN", "CONNECTION_ADMIN"]) {
        let (user, name, mut admin) = (unique("least"), unique("least"), SqlSession::admin(port).await);
        let guard = locks(port).mutex(&name).fenced().unwrap().acquire().await.unwrap();
        admin.value(&format!("CREATE USER '{user}' IDENTIFIED BY 'x'")).await;
        admin.value(&format!("GRANT SELECT, INSERT, UPDATE ON locks.pilotman_fencing_token TO '{user}'")).await;
        let restricted_locks = || locks_with(options(port).user(&user).password("x"));
        let error = restricted_locks().force_release(&name, Primitive::Mutex).await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, privilege);
        admin.value(&format!("GRANT {privilege} ON *.* TO '{user}'")).await;
        let id = admin.holder(&name).await.unwrap();
        let ended = restricted_locks().force_release(&name, Primitive::Mutex).await.unwrap();
        // The server hides the holder's user and host from this user, and doesn't record when the hold began.
        assert_eq!(ended[0].owner, format!("connection {id}, with any other locks of its session"));
        assert_eq!(ended[0].since, None);
        assert!(restricted_locks().mutex(&name).fenced().unwrap().acquire().await.unwrap().token() > guard.token());
    }
}

#[tokio::test]
#[ignore = "long: starts its own servers"]
async fn wait_on_a_unix_socket_is_cancelled_with_kill() {
    for flavour in flavours() {
        let server = Server::start(flavour, &[]).unwrap();
        let mut admin = SqlSession::admin(server.port()).await;
        admin.value("DO GET_LOCK('m',0); SET GLOBAL sql_select_limit=0").await;
        let locks = locks_with(MySql::host(server.socket().to_str().unwrap()).unwrap().user(LOCKER).password(PASSWORD));
        let mutex = locks.mutex("m");
        tokio::select! {
            acquired = mutex.acquire() => panic!("{acquired:?}"),
            () = until("it waits", async || admin.count_lock_rows("m", "PENDING").await == 1) => {}
        }
        let sql = "SHOW GLOBAL STATUS WHERE Variable_name='Com_kill' AND Value>0";
        until("KILL is sent", async || admin.0.query_first::<(String, u64), _>(sql).await.unwrap().is_some()).await;
    }
}

/// A replica might reject a login that the primary would accept. So while the primary is down, that error must be
/// retryable, to keep callers trying.
#[tokio::test]
async fn refused_login_is_retryable_while_an_earlier_host_is_down() {
    for port in server_ports() {
        let down = pilotman_testkit::proxy::Proxy::in_front_of(port).unwrap();
        down.refuse();
        for (ports, is_retryable) in [([down.port(), port], true), ([port, down.port()], false)] {
            let both = MySql::hosts(ports.map(|port| format!("127.0.0.1:{port}"))).unwrap();
            let error = locks_with(both.user(LOCKER).password("wrong")).check().await.unwrap_err();
            let kind = if is_retryable { ErrorKind::Unavailable } else { ErrorKind::Misconfigured };
            assert_error(&error, kind, "refuses the user");
            assert_eq!(error.is_retryable(), is_retryable, "{error}");
        }
    }
}

/// Creates a user with these account options, and returns its name.
async fn create_user(admin: &mut SqlSession, account_options: &str) -> String {
    let user = unique("account");
    admin.value(&format!("CREATE USER '{user}' IDENTIFIED BY '{PASSWORD}' {account_options}")).await;
    admin.value(&format!("GRANT SELECT ON locks.* TO '{user}'")).await;
    user
}

#[tokio::test]
async fn attempt_beyond_the_hourly_limit_loses_no_hold() {
    for port in server_ports() {
        let mut admin = SqlSession::admin(port).await;
        let user = create_user(&mut admin, "WITH MAX_QUERIES_PER_HOUR 10").await;
        let ([locks, other], held) = ([(); 2].map(|()| locks_with(options(port).user(&user))), unique("held"));
        let guard = locks.mutex(&held).try_acquire().await.unwrap().unwrap();
        until("the limit is reached", async || other.check().await.is_err()).await;
        let error = locks.mutex(unique("refused")).try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, "(1226)");
        assert!(guard.ensure_held().is_ok() && admin.holder(&held).await.is_some(), "{:?}", guard.state());
    }
}

/// MariaDB accepts the login with an expired password, and then refuses the query that checks the wait.
#[tokio::test]
async fn wait_continues_after_its_password_expires() {
    let (port, name, mut sessions) = (mariadb(), unique("expired"), SessionOptions::default());
    let mut admin = SqlSession::admin(port).await;
    let user = create_user(&mut admin, "").await;
    admin.value(&format!("SELECT GET_LOCK('{name}',0)")).await;
    sessions.heartbeat = Duration::from_secs(1);
    let mutex = locks_with(options(port).user(&user).sessions(sessions)).mutex(&name);
    let waiter = tokio::spawn(async move { mutex.acquire().await.map(drop) });
    until("the waiter is queued", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    admin.value(&format!("ALTER USER '{user}' PASSWORD EXPIRE")).await;
    // Long enough for three checks.
    tokio::time::sleep(Duration::from_secs(4)).await;
    admin.value(&format!("SELECT RELEASE_LOCK('{name}')")).await;
    with_timeout("the waiter gets the lock", waiter).await.unwrap().unwrap();
}

#[tokio::test]
async fn longest_labels_are_shown_in_full() {
    for port in server_ports() {
        let (text, name) = ("x".repeat(Labels::MAX_LENGTH - 2), unique("labels"));
        let backend = MySqlBackend::new(options(port).tls(TlsMode::Disable)).unwrap();
        let locks = Locks::builder(backend).labels(Labels::of([("a", &text)]).unwrap()).build();
        let _guard = locks.mutex(&name).acquire().await.unwrap();
        let owner = locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.remove(0).owner;
        assert!(owner.ends_with(&text), "{owner}");
    }
}
