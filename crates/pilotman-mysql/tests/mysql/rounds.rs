//! Tests the requests that share a round trip: releases, tokens, attempts and lookups.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Outcome, Released, Spec};
use pilotman_core::{ErrorKind, LockOptions, Locks, Name, NameRule, Primitive, Target};
use pilotman_mysql::{MySql, MySqlBackend, SessionOptions};
use pilotman_testkit::proxy::{Proxy, RoundTrips};
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD};
use tokio::runtime::Handle;

use crate::common::{SqlSession, TIMEOUT, locks, locks_with, mysql, options, server_ports, unique, until};
use crate::proxy::start_rewriting_proxy;

const ROUND_TRIP: Duration = Duration::from_millis(20);

/// Returns a client with only one session. It runs on the test's only thread, so concurrent requests reach the session
/// together.
async fn connect(mysql: MySql, mut sessions: SessionOptions) -> (Locks, Arc<MySqlBackend>) {
    sessions.max_sessions = 1;
    let backend = Arc::new(MySqlBackend::new(mysql.sessions(sessions)).unwrap());
    let options = LockOptions::default().operation_timeout(TIMEOUT);
    let locks = Locks::builder_shared(backend.clone()).options(options).runtime(Handle::current()).build();
    locks.check().await.unwrap();
    (locks, backend)
}

/// Returns an attempt on a fenced mutex for the backend itself, so that a test decides what reaches the session at once.
fn attempt(backend: &MySqlBackend, id: u128, name: &str) -> Attempt {
    let target = Target { name: Name::new(name).unwrap(), primitive: Primitive::Mutex };
    let mut options = LockOptions::default();
    options.token = true;
    let prepared = backend.prepare(&target, &options).unwrap();
    Attempt { id: AttemptId(id), spec: Arc::new(Spec { target, options, lease: None, prepared }), waits: false }
}

async fn hold_each(backend: &MySqlBackend, names: &[String]) -> Vec<Arc<Holding>> {
    let mut holds = Vec::new();
    for (id, name) in (0..).zip(names) {
        let attempt = attempt(backend, id, name);
        let Outcome::Granted(grant) = backend.try_acquire(&attempt).await.unwrap() else { panic!("{name} is free") };
        holds.push(Arc::new(Holding { attempt, state: grant.state }));
    }
    holds
}

#[tokio::test]
async fn one_request_carries_releases_a_check_tokens_and_attempts() {
    for port in server_ports() {
        let names = [(); 5].map(|()| unique("round"));
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        let count = move |sql: String| {
            counter.fetch_add(usize::from(sql.contains("_LOCK(")), Ordering::SeqCst);
            std::future::ready(sql)
        };
        let (_locks, backend) = connect(start_rewriting_proxy(port, count).await, SessionOptions::default()).await;
        let holds = hold_each(&backend, &names[..4]).await;
        let attempt = attempt(&backend, 10, &names[4]);

        requests.store(0, Ordering::SeqCst);
        let (outcome, tokens, check, releases) = tokio::join!(
            backend.try_acquire(&attempt),
            join_all(holds[2..].iter().map(|hold| backend.mint(hold))),
            backend.extensions().shared_reads.unwrap().confirm(&holds[2]),
            backend.release(&holds[..2]),
        );
        assert_eq!(requests.load(Ordering::SeqCst), 1);
        assert!(matches!(outcome, Ok(Outcome::Granted(grant)) if grant.token.is_some()));
        assert!(tokens.iter().all(Result::is_ok) && check.is_ok());
        assert!(releases.iter().all(|release| matches!(release, Ok(Released::Free { .. }))));
        let mut admin = SqlSession::admin(port).await;
        for (nth, name) in names.iter().enumerate() {
            assert_eq!(admin.holder(name).await.is_some(), nth >= 2, "{nth}");
        }
    }
}

#[tokio::test]
async fn name_that_the_server_rejects_fails_no_token_or_release_of_its_round() {
    let Some(port) = mysql() else { return };
    let names = [(); 3].map(|()| unique("beside"));
    let (_locks, backend) = connect(options(port).names(NameRule::Exact), SessionOptions::default()).await;
    let holds = hold_each(&backend, &names).await;
    let attempt = attempt(&backend, 10, "🚂");
    let (outcome, tokens, releases) = tokio::join!(
        backend.try_acquire(&attempt),
        join_all(holds[1..].iter().map(|hold| backend.mint(hold))),
        backend.release(&holds[..1]),
    );
    assert_eq!(outcome.map(drop).unwrap_err().kind(), ErrorKind::InvalidName);
    assert!(tokens.iter().all(Result::is_ok), "{tokens:?}");
    assert!(matches!(releases[..], [Ok(Released::Free { .. })]));
}

#[tokio::test]
async fn tokens_of_several_holds_share_a_round_trip_and_rise_after_the_table_is_dropped() {
    for port in server_ports() {
        let (table, names) = (unique("mints"), [(); 8].map(|()| unique("mint")));
        let proxy = Proxy::in_front_of(port).unwrap();
        let mysql = options(proxy.port()).token_table(&table).unwrap();
        let (_locks, backend) = connect(mysql, SessionOptions::default()).await;
        let holds = hold_each(&backend, &names).await;
        let mut admin = SqlSession::admin(port).await;
        let stored = |name| format!("SELECT token FROM `{table}` WHERE name='{name}'");

        for is_dropped in [false, true] {
            let mut last = Vec::new();
            for name in &names {
                last.push(admin.number(&stored(name)).await);
            }
            if is_dropped {
                admin.value(&format!("DROP TABLE `{table}`")).await;
            }
            let round_trips = RoundTrips::new(ROUND_TRIP);
            proxy.count_round_trips(&round_trips);
            let tokens = join_all(holds.iter().map(|hold| backend.mint(hold))).await;
            // A ping may come in between.
            assert!(is_dropped || round_trips.count() <= 3, "{}", round_trips.count());
            for ((name, token), last) in names.iter().zip(tokens).zip(last) {
                let token = token.unwrap();
                assert!(token > last && token == admin.number(&stored(name)).await, "{token} after {last}");
            }
        }
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn locked_token_table_fails_only_the_tokens_of_a_round_in_real_time() {
    for port in server_ports() {
        let (table, names) = (unique("locked"), [(); 8].map(|()| unique("locked")));
        let mut sessions = SessionOptions::default();
        // A statement waits 1 s for the table, so separate waits for all tokens would outlast the heartbeat.
        sessions.heartbeat = Duration::from_millis(3900);
        let (_locks, backend) = connect(options(port).token_table(&table).unwrap(), sessions).await;
        let holds = hold_each(&backend, &names).await;
        let mut admin = SqlSession::admin(port).await;
        admin.value(&format!("LOCK TABLES `{table}` WRITE")).await;

        let start = Instant::now();
        let release = async { (backend.release(&holds[..1]).await.remove(0), start.elapsed()) };
        let (tokens, (release, time)) =
            tokio::join!(join_all(holds[1..].iter().map(|hold| backend.mint(hold))), release);
        assert!(matches!(release, Ok(Released::Free { .. })) && time < Duration::from_millis(900), "{time:?}");
        for (name, token) in names[1..].iter().zip(tokens) {
            assert_eq!(token.unwrap_err().kind(), ErrorKind::Unavailable);
            assert!(admin.holder(name).await.is_some());
        }
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn leaders_of_several_elections_share_their_round_trips() {
    for port in server_ports() {
        let names = [(); 12].map(|()| unique("shard"));
        let candidate = locks(port);
        let mut leaderships = Vec::new();
        for name in names.iter().step_by(2) {
            leaderships.push(candidate.election(name).campaign(name).await.unwrap());
        }
        // This leader dies, and leaves its record behind.
        let dead = locks(port);
        leaderships.push(dead.election(&names[5]).campaign("dead").await.unwrap());
        let mut admin = SqlSession::admin(port).await;
        admin.kill_holder(&names[5]).await;
        until("its lock is free", async || admin.holder(&names[5]).await.is_none()).await;

        let proxy = Proxy::in_front_of(port).unwrap();
        let (follower, _) = connect(options(proxy.port()), SessionOptions::default()).await;
        let round_trips = RoundTrips::new(ROUND_TRIP);
        proxy.count_round_trips(&round_trips);
        let leaders = join_all(names.iter().map(async |name| follower.election(name).leader().await.unwrap())).await;
        for (nth, (leader, name)) in leaders.iter().zip(&names).enumerate() {
            assert_eq!(leader.as_ref().map(|leader| leader.value()), (nth % 2 == 0).then_some(name.as_str()));
        }
        assert!(round_trips.count() <= 6, "{}", round_trips.count());
    }
}

#[tokio::test]
async fn inspections_that_share_a_query_each_get_their_own_lock() {
    for port in server_ports() {
        let names = ["free", "fenced", "released", "awaited"].map(unique);
        // Other tests prune the default table.
        let table = unique("inspected");
        let mysql = options(port).token_table(&table).unwrap();
        let fenced = locks_with(mysql.clone()).mutex(&names[1]).fenced().unwrap().acquire().await.unwrap();
        let released = locks_with(mysql.clone()).mutex(&names[2]).fenced().unwrap().acquire().await.unwrap();
        let last_token = released.token();
        released.finish().await.unwrap();
        let _awaited = locks(port).mutex(&names[3]).acquire().await.unwrap();
        let mutex = locks(port).mutex(&names[3]);
        let waiter = tokio::spawn(async move { mutex.acquire().await });

        let (admin, _) = connect(mysql.user(ADMIN).password(ADMIN_PASSWORD), SessionOptions::default()).await;
        let inspect = async |name: &String| admin.inspect(name, Primitive::Mutex).await.unwrap();
        until("it waits", async || inspect(&names[3]).await.waiters == Some(1)).await;
        let found = join_all(names.iter().map(inspect)).await;
        let summary: Vec<_> = found.iter().map(|lock| (lock.holders.len(), lock.waiters, lock.token)).collect();
        let expected = [
            (0, Some(0), None),
            (1, Some(0), Some(fenced.token())),
            (0, Some(0), Some(last_token)),
            (1, Some(1), None),
        ];
        assert_eq!(summary, expected);
        assert_ne!(found[1].holders, found[3].holders);
        waiter.abort();
        SqlSession::admin(port).await.value(&format!("DROP TABLE `{table}`")).await;
    }
}
