//! Tests in which a proxy observes or rewrites statements on their way to the server.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, NameRule, Primitive};
use pilotman_mysql::{MySql, TlsMode};
use pilotman_testkit::proxy::{Client, Proxy, Traffic};
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};
use tokio::net::{TcpListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::common::{SqlSession, assert_error, locks_with, mariadb, mysql, options, unique, until, with_timeout};
use crate::doctor::finding;

/// Starts a proxy that passes each statement through `rewrite`, and returns options that connect to it.
pub(crate) async fn start_rewriting_proxy<F>(
    server_port: u16,
    rewrite: impl Fn(String) -> F + Clone + Send + Sync + 'static,
) -> MySql
where
    F: Future<Output = String> + Send,
{
    options(rewriting_proxy_port(server_port, rewrite).await).tls(TlsMode::Disable)
}

/// Starts a proxy that passes each statement through `rewrite`, and returns its port.
pub(crate) async fn rewriting_proxy_port<F>(
    server_port: u16,
    rewrite: impl Fn(String) -> F + Clone + Send + Sync + 'static,
) -> u16
where
    F: Future<Output = String> + Send,
{
    const QUERY: u8 = 3;
    let (runtime, (test_is_running, running)) = (Handle::current(), watch::channel(()));
    let new_hook = move || {
        let (runtime, rewrite, test_is_running) = (runtime.clone(), rewrite.clone(), test_is_running.clone());
        move |traffic: Traffic<'_>, _: Client<'_>| {
            // A statement has the sequence number 0.
            if let Traffic::Request(packet) = traffic
                && packet[3..].starts_with(&[0, QUERY])
            {
                let sql = String::from_utf8(packet.split_off(4)).unwrap();
                *packet = runtime.block_on(async {
                    tokio::select! {
                        sql = rewrite(sql) => [&(sql.len() as u32).to_le_bytes(), sql.as_bytes()].concat(),
                        () = test_is_running.closed() => Vec::new(),
                    }
                });
            }
        }
    };
    let proxy = Proxy::rewriting(server_port, packet_length, new_hook).unwrap();
    let port = proxy.port();
    // The runtime drops these in order: the proxy can stop only after the hooks that hang have ended.
    let until_the_test_ends = (running, proxy);
    tokio::spawn(async move {
        let _kept = until_the_test_ends;
        std::future::pending::<()>().await;
    });
    port
}

/// Returns options for a proxy that runs `replacement` instead of each query for the server's kind of cluster.
pub(crate) async fn with_server_variables(server_port: u16, replacement: &'static str) -> MySql {
    let rewrite = move |sql: String| {
        // The first byte of a request is its command.
        let (command, statements) = sql.split_at(1);
        let statements = statements.split(';').map(|one| if one.contains("wsrep_on") { replacement } else { one });
        std::future::ready(command.to_owned() + &Vec::from_iter(statements).join(";"))
    };
    start_rewriting_proxy(server_port, rewrite).await
}

/// A packet starts with three bytes for the length of its payload, and a sequence number.
fn packet_length(bytes: &[u8]) -> Option<usize> {
    Some(4 + (u32::from_le_bytes(*bytes.first_chunk()?) & 0xFF_FFFF) as usize)
}

#[tokio::test]
async fn trusted_proxy_that_changes_the_session_is_detected() {
    let (port, session_changed) = (mariadb(), Arc::new(AtomicBool::new(false)));
    let flag = session_changed.clone();
    let rewrite = move |sql: String| {
        std::future::ready(if flag.load(Ordering::SeqCst) { sql.replace("CONNECTION_ID()", "0") } else { sql })
    };
    let options = start_rewriting_proxy(port, rewrite).await.trust_proxy(true);
    let (holder, idle) = (locks_with(options.clone()), locks_with(options));
    let guard = holder.mutex(unique("moved")).acquire().await.unwrap();
    idle.check().await.unwrap();
    session_changed.store(true, Ordering::SeqCst);
    let error = idle.mutex(unique("moved")).try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "proxy");
    with_timeout("the loss is reported", guard.lost()).await;
}

/// `init_connect` takes the lock at login. This simulates a proxy that shares the session with another client.
#[tokio::test]
#[ignore = "long: starts its own server"]
async fn wait_is_refused_if_its_session_already_has_the_lock() {
    let server = Server::start(Flavour::MariaDb, &["--init-connect=DO GET_LOCK('m',0)"]).unwrap();
    let locks = locks_with(options(server.port()).trust_proxy(true));
    let error = with_timeout("the call returns", locks.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "proxy");
}

/// Some versions of MariaDB refuse `GET_LOCK` with error 1235 when Galera is on.
#[tokio::test]
async fn server_that_refuses_get_lock_is_a_misconfiguration() {
    const REFUSAL: &str = "\x03SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO=1235, MESSAGE_TEXT='GET_LOCK in cluster'";
    // The server runs the statements before the one that it refuses.
    let rewrite = |sql: String| {
        std::future::ready(match sql.split_once("GET_LOCK").map(|(start, _)| start.rsplit_once(';')) {
            Some(Some((earlier, _))) => format!("{earlier};{}", &REFUSAL[1..]),
            Some(None) => REFUSAL.to_owned(),
            None => sql,
        })
    };
    let locks = locks_with(start_rewriting_proxy(mariadb(), rewrite).await);
    assert_error(&locks.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "in cluster");
    assert_eq!(finding(&locks, "version").await.severity, Severity::Problem);
}

#[tokio::test]
async fn oldest_versions_are_not_sent_unsupported_settings() {
    for version in ["'5.7.5'", "'10.0.2-MariaDB'"] {
        let rewrite = move |sql: String| {
            std::future::ready(sql.replace("VERSION()", version).replace("max_statement_time", "unknown"))
        };
        locks_with(start_rewriting_proxy(mariadb(), rewrite).await).check().await.unwrap();
    }
}

#[tokio::test]
async fn force_release_spares_a_holder_that_arrives_after_its_check() {
    let (port, name) = (mariadb(), unique("late"));
    let mut sessions = [SqlSession::user(port).await, SqlSession::user(port).await];
    sessions[0].value(&format!("SELECT GET_LOCK('{name}',0)")).await;
    let shown = locks_with(options(port)).inspect(&name, Primitive::Mutex).await.unwrap().holders;
    let state = Arc::new((tokio::sync::Mutex::new(sessions), AtomicU32::new(0), name.clone()));
    let rewrite = move |sql: String| {
        let state = state.clone();
        async move {
            let (sessions, kills, name) = &*state;
            // The last check is part of the `KILL` statement. Change the holder just before the server gets it.
            if sql.contains("KILL CONNECTION") && kills.fetch_add(1, Ordering::SeqCst) == 0 {
                let mut sessions = sessions.lock().await;
                sessions[0].value(&format!("SELECT RELEASE_LOCK('{name}')")).await;
                sessions[1].value(&format!("SELECT GET_LOCK('{name}',0)")).await;
            }
            sql
        }
    };
    let breaker = locks_with(start_rewriting_proxy(port, rewrite).await);
    assert_eq!(breaker.force_release_of(&name, Primitive::Mutex, &shown).await.unwrap(), []);
}

/// MySQL treats the two names as one lock, so a release after the failed attempt would free the first hold.
#[tokio::test]
async fn failed_attempt_does_not_release_a_hold_unnoticed() {
    const FAILURE: &str = "\x03SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO=1041";
    let Some(port) = mysql() else { return };
    let (name, should_fail) = (unique("equal"), Arc::new(AtomicBool::new(false)));
    let flag = should_fail.clone();
    let rewrite = move |sql: String| {
        let fails = sql.contains("GET_LOCK") && flag.swap(false, Ordering::SeqCst);
        std::future::ready(if fails { FAILURE.to_owned() } else { sql })
    };
    let locks = locks_with(start_rewriting_proxy(port, rewrite).await.names(NameRule::Exact));
    let guard = locks.mutex(&name).try_acquire().await.unwrap().unwrap();
    should_fail.store(true, Ordering::SeqCst);
    drop(locks.mutex(name.to_uppercase()).try_acquire().await);
    with_timeout("the loss is reported", guard.lost()).await;
}

/// Forwards each connection to the Unix socket that `target` names at that time. Returns the proxy's port.
async fn start_socket_proxy(target: watch::Receiver<PathBuf>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let path = target.borrow().clone();
            let mut server = UnixStream::connect(path).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    port
}

#[tokio::test]
async fn cancelled_wait_spares_a_stranger_with_its_id_on_the_new_primary() {
    let [new, old] = ["--server-id=2", "--server-id=1"].map(|id| Server::start(Flavour::MariaDb, &[id]).unwrap());
    let target = watch::Sender::new(old.socket());
    let port = start_socket_proxy(target.subscribe()).await;
    // These logins put the old server's ids ahead of the new one's.
    for _ in 0..10 {
        SqlSession::admin(old.port()).await;
    }
    let mut holder = SqlSession::admin(old.port()).await;
    holder.value("DO GET_LOCK('m',0)").await;
    let locks = locks_with(options(port).tls(TlsMode::Disable));
    let mutex = locks.mutex("m");
    let wait = tokio::spawn(async move { mutex.acquire().await });
    let find_waiter = "SELECT ID FROM information_schema.PROCESSLIST WHERE STATE='User lock'";
    until("it waits", async || holder.number(find_waiter).await > 0).await;
    let id = holder.number(find_waiter).await;

    let strangers_port = start_socket_proxy(watch::channel(new.socket()).1).await;
    let mut stranger = SqlSession::user(strangers_port).await;
    while u64::from(stranger.0.id()) < id {
        stranger = SqlSession::user(strangers_port).await;
    }
    assert_eq!(u64::from(stranger.0.id()), id);
    target.send_replace(new.socket());
    wait.abort();
    assert_eq!(stranger.value("SELECT SLEEP(2)").await.as_deref(), Some("0"));
    until("the wait ends", async || holder.number(find_waiter).await == 0).await;
}
