//! Tests the connection that ends the turns of waiters.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_core::Locks;
use pilotman_mysql::{SessionOptions, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server, PASSWORD};
use pilotman_testkit::wait::within;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::{SqlSession, locks, locks_with, options, unique, until};

const SECOND: Duration = Duration::from_secs(1);

async fn status(admin: &mut SqlSession, name: &str) -> u64 {
    admin
        .number(&format!("SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME='{name}'"))
        .await
}

/// Makes the replica wait for `count` new names, which the administrator holds.
async fn stand_by(admin: &mut SqlSession, replica: &Locks, count: usize) -> JoinSet<()> {
    let mut waits = JoinSet::new();
    for _ in 0..count {
        let name = unique("standby");
        admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
        let mutex = replica.mutex(name);
        waits.spawn(async move { drop(mutex.acquire().await.unwrap()) });
    }
    waits
}

async fn until_queued(admin: &mut SqlSession, count: u64) {
    let sql = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE='User lock'";
    until("the waits are queued", async || admin.number(sql).await >= count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn turns_resume_as_soon_as_the_password_is_updated_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let mut admin = SqlSession::admin(server.port()).await;
    let password = Arc::new(Mutex::new(PASSWORD));
    let source = password.clone();
    let replica = locks_with(options(server.port()).password_from(move || Ok(source.lock().unwrap().to_string())));
    let _first = stand_by(&mut admin, &replica, 6).await;
    until_queued(&mut admin, 6).await;

    admin.value("ALTER USER 'locker'@'%' IDENTIFIED BY 'new'").await;
    let refused = status(&mut admin, "Aborted_connects").await;
    let _others = stand_by(&mut admin, &replica, 4).await;
    until("a login is refused", async || status(&mut admin, "Aborted_connects").await > refused).await;
    sleep(SECOND).await;
    *password.lock().unwrap() = "new";
    let turn = until("a turn ends", async || status(&mut admin, "Com_kill").await > 0);
    within("the turns resume", 15 * SECOND, turn).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unwanted_waits_end_side_by_side_on_a_distant_server_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let mut admin = SqlSession::admin(server.port()).await;
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let mut sessions = SessionOptions::default();
    sessions.max_waiting = 30;
    let replica = locks_with(options(proxy.port()).tls(TlsMode::Disable).sessions(sessions));
    let mut waits = stand_by(&mut admin, &replica, 30).await;
    until_queued(&mut admin, 30).await;
    let _one_too_many = stand_by(&mut admin, &replica, 1).await;
    until("a turn ends", async || status(&mut admin, "Com_kill").await > 0).await;

    proxy.delay(SECOND / 20, SECOND / 20);
    let began = Instant::now();
    waits.shutdown().await;
    replica.close().await;
    // One after another, they would take 6 s.
    assert!(began.elapsed() < 3 * SECOND, "{:?}", began.elapsed());
}

/// The replica's other calls ask for each connection that a turn frees.
#[tokio::test(flavor = "multi_thread")]
async fn turns_on_a_full_server_get_their_connection_ahead_of_other_calls_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &["--max-user-connections=6"]).unwrap();
    let mut admin = SqlSession::admin(server.port()).await;
    let replica = locks(server.port());
    let _held = replica.mutex("held").acquire().await.unwrap();
    let _first = stand_by(&mut admin, &replica, 5).await;
    until_queued(&mut admin, 5).await;

    let aborted = status(&mut admin, "Aborted_clients").await;
    let _others = stand_by(&mut admin, &replica, 10).await;
    let has_had_turns = async || {
        replica.check().await.unwrap();
        status(&mut admin, "Com_kill").await >= 10
    };
    until("ten turns have ended", has_had_turns).await;
    let closed_sessions = status(&mut admin, "Aborted_clients").await - aborted;
    assert!(closed_sessions <= 2, "{closed_sessions} turns have cost a session");
}

/// After a full server, the checks of the waits keep the connection. But only a login shows that the address has moved.
#[tokio::test(flavor = "multi_thread")]
async fn waits_follow_a_switchover_after_the_server_was_full_in_real_time() {
    keep_defaults();
    let [old, new] = [(); 2].map(|()| Server::start(Flavour::MariaDb, &["--max-user-connections=6"]).unwrap());
    let mut admin = SqlSession::admin(old.port()).await;
    let virtual_ip = Proxy::in_front_of(old.port()).unwrap();
    let replica = locks(virtual_ip.port());
    let waits = stand_by(&mut admin, &replica, 2).await;
    until_queued(&mut admin, 2).await;

    let mut burst = stand_by(&mut admin, &replica, 20).await;
    sleep(8 * SECOND).await;
    burst.shutdown().await;
    sleep(12 * SECOND).await;

    virtual_ip.redirect(new.port());
    admin.value("SET GLOBAL read_only=1").await;
    // The old primary keeps its holder, so only the new one can grant the locks.
    within("the waits move", 10 * SECOND, waits.join_all()).await;
}
