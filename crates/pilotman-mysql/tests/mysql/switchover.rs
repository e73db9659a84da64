//! Tests a planned change of the primary, in which the old one becomes read-only and keeps its connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_mysql::{MySql, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE, Flavour, LOCKER, MySql as Server, PASSWORD};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{SqlSession, assert_error, locks, locks_with, mariadb, options, unique, until, with_timeout};

fn locks_on(ports: [u16; 2]) -> Locks {
    let hosts = MySql::hosts(ports.map(|port| format!("127.0.0.1:{port}"))).unwrap();
    locks_with(hosts.user(LOCKER).password(PASSWORD).database(DATABASE))
}

/// Returns the old primary, and a client with an idle session on it. The shared server is the new primary.
async fn connect_to_old_primary() -> (Server, Locks) {
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("old"));
    let mut admin = SqlSession::admin(old.port()).await;
    admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    // Only the old primary has this lock, so seeing its holder shows that the client is connected there. Retry, because
    // on a busy machine the second host can answer first.
    for _ in 0..10 {
        let locks = locks_on([old.port(), mariadb()]);
        if !locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.is_empty() {
            return (old, locks);
        }
    }
    panic!("the first host never answered in time");
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn wait_starts_on_the_new_primary() {
    let (name, mut new_admin) = (unique("moved"), SqlSession::admin(mariadb()).await);
    let (old, locks) = connect_to_old_primary().await;
    new_admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    old.sql("SET GLOBAL read_only=1").unwrap();
    let mutex = locks.mutex(&name);
    tokio::select! {
        acquired = mutex.acquire() => panic!("{acquired:?}"),
        () = until("it waits", async || new_admin.count_lock_rows(&name, "PENDING").await == 1) => {}
    }
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn inspection_reads_the_new_primary() {
    let (old, observer) = connect_to_old_primary().await;
    let guard = locks(mariadb()).mutex(unique("seen")).acquire().await.unwrap();
    old.sql("SET GLOBAL read_only=1").unwrap();
    assert_eq!(observer.inspect(guard.name(), Primitive::Mutex).await.unwrap().holders.len(), 1);
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn waiter_gets_its_token_from_the_new_primary() {
    let ((old, locks), name) = (connect_to_old_primary().await, unique("token"));
    let mut admin = SqlSession::admin(old.port()).await;
    admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    let mutex = locks.mutex(&name).fenced().unwrap();
    let wait = tokio::spawn(async move { mutex.acquire().await });
    until("it waits", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    admin.value(&format!("SET GLOBAL read_only=1; DO RELEASE_LOCK('{name}')")).await;
    let _guard = with_timeout("the lock is acquired", wait).await.unwrap().unwrap();
    assert!(SqlSession::admin(mariadb()).await.holder(&name).await.is_some());
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn host_list_without_a_primary_gives_a_retryable_error() {
    keep_defaults();
    let replica = Server::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    let error = locks_on([replica.port(); 2]).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "is read-only");
    assert!(error.is_retryable());
}

/// Returns a port that acts like a virtual IP: it forwards each new connection to the current `primary` port.
async fn start_virtual_ip(primary: Arc<AtomicU16>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(("127.0.0.1", primary.load(Ordering::SeqCst))).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    port
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn queries_follow_a_single_host_to_the_new_primary() {
    keep_defaults();
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("follow"));
    let primary = Arc::new(AtomicU16::new(old.port()));
    let port = start_virtual_ip(primary.clone()).await;
    let (inspector, observer) = (locks(port), locks(port).election(&name));
    let holders = async || inspector.inspect(&name, Primitive::Mutex).await.unwrap().holders.len();
    let leader = async || observer.leader().await.unwrap().map(|leader| leader.value().to_owned());
    let _old_leadership = locks(old.port()).election(&name).campaign("old").await.unwrap();
    assert_eq!((holders().await, leader().await), (1, Some("old".to_owned())));

    // No other server is reachable yet, so the old sessions stay in use.
    old.sql("SET GLOBAL read_only=1").unwrap();
    assert_eq!((holders().await, leader().await), (1, Some("old".to_owned())));

    primary.store(mariadb(), Ordering::SeqCst);
    assert_eq!(holders().await, 0);
    let _new_leadership = locks(mariadb()).election(&name).campaign("new").await.unwrap();
    assert_eq!(leader().await, Some("new".to_owned()));
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn full_pool_moves_to_the_new_primary() {
    keep_defaults();
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("full"));
    let (primary, mut sessions) = (Arc::new(AtomicU16::new(old.port())), SessionOptions::default());
    sessions.max_sessions = 1;
    let locks = locks_with(options(start_virtual_ip(primary.clone()).await).sessions(sessions));
    let kept = locks.mutex("kept").acquire().await.unwrap();
    old.sql("SET GLOBAL read_only=1").unwrap();
    primary.store(mariadb(), Ordering::SeqCst);
    // A session with holds stays open.
    assert_error(&locks.mutex(&name).try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "all 1 sessions");
    assert_eq!(kept.release().await.unwrap(), pilotman_core::Release::Released);
    let _guard = locks.mutex(&name).try_acquire().await.unwrap().expect("it is free");
    assert!(SqlSession::admin(mariadb()).await.holder(&name).await.is_some());
}

/// The job's own session stays on the old primary, where an administrator could still write.
#[tokio::test]
#[ignore = "long: starts its own server"]
async fn job_records_its_end_on_the_new_primary() {
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("job"));
    let primary = Arc::new(AtomicU16::new(old.port()));
    let as_admin = options(start_virtual_ip(primary.clone()).await).user(ADMIN).password(ADMIN_PASSWORD);
    let job = locks_with(as_admin).mutex(&name).job().at_least(std::time::Duration::from_secs(3600));
    let switch_over = async |_| {
        old.sql("SET GLOBAL read_only=1").unwrap();
        primary.store(mariadb(), Ordering::SeqCst);
    };
    assert!(!job.run(switch_over).await.unwrap().is_skipped());
    let last_run = locks(mariadb()).mutex(&name).job().last_run().await.unwrap();
    assert_eq!(last_run.and_then(|run| run.succeeded), Some(true));
}
