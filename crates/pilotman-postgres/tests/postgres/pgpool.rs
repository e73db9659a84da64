//! Tests locks behind Pgpool-II, with a primary and a standby.

use futures_util::future::join_all;
use pilotman_core::{HoldState, Primitive, Release};
use pilotman_postgres::{Postgres, PostgresKey, Wait, lock_on, unlock_on};
use pilotman_testkit::needs::PGPOOL;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, Pgpool, Postgres as Cluster};
use pilotman_testkit::{harness, servers};

use crate::common::{TIMEOUT, client, eventually, locks, ms, options_for_port, session_options, within};

/// The list from Pgpool's manual. With it, the advisory lock functions count as reads.
const WRITE_FUNCTIONS: &str = "write_function_list = 'nextval,setval,lastval,currval'";

/// Pgpool announces the server process of its last node. If that is the primary, it doesn't look like a pooler.
#[derive(Clone, Copy, PartialEq)]
enum LastNode {
    Primary,
    Standby,
}

const SETUPS: [(LastNode, &str); 3] = [
    (LastNode::Primary, "scope=session"),
    (LastNode::Standby, "pooler=session"),
    (LastNode::Standby, "scope=transaction"),
];

struct Servers {
    pgpool: Pgpool,
    standby: Cluster,
    primary: Cluster,
}

impl Servers {
    /// Starts a Pgpool that sends all reads to the standby. Skips the test if Pgpool is not installed.
    fn start(last_node: LastNode) -> Option<Self> {
        servers::program(&PGPOOL).inspect_err(|error| harness::skip(&error.to_string())).ok()?;
        let primary = Cluster::start(&[]).unwrap();
        let standby = primary.standby(&["log_statement=all"]).unwrap();
        let (nodes, weights) = match last_node {
            LastNode::Primary => ([&standby, &primary], "backend_weight0 = 1\nbackend_weight1 = 0"),
            LastNode::Standby => ([&primary, &standby], "backend_weight0 = 0\nbackend_weight1 = 1"),
        };
        let pgpool = Pgpool::start(&nodes, &[weights, WRITE_FUNCTIONS]).unwrap();
        Some(Self { pgpool, standby, primary })
    }

    fn options(&self, option: &str) -> Postgres {
        let port = self.pgpool.port();
        Postgres::from_url(&format!("postgres://{LOCKER}:{PASSWORD}@127.0.0.1:{port}/{DATABASE}?{option}")).unwrap()
    }

    fn locks_on_primary(&self) -> usize {
        self.primary.sql("select count(*) from pg_locks where locktype='advisory'").unwrap().trim().parse().unwrap()
    }

    fn assert_standby_got_no_lock(&self) {
        let log = std::fs::read_to_string(self.standby.log()).unwrap();
        assert!(!log.contains("advisory"), "{log}");
    }

    async fn assert_primary_is_kept(&self) {
        // Pgpool needs a moment to react to the end of a session.
        tokio::time::sleep(ms(1000)).await;
        let log = std::fs::read_to_string(self.pgpool.log()).unwrap();
        assert!(!log.contains("degenerat"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts Pgpool-II and its servers three times"]
async fn locks_are_taken_on_the_primary() {
    for (last_node, option) in SETUPS {
        let Some(servers) = Servers::start(last_node) else { return };
        let pooled = locks(servers.options(option));
        // Frequent statements are prepared, and simultaneous ones are batched.
        for count in [1, 4].repeat(40) {
            let mutexes: Vec<_> = (0..count).map(|nth| pooled.mutex(format!("m{nth}"))).collect();
            for guard in join_all(mutexes.iter().map(|mutex| mutex.acquire())).await {
                assert_eq!(guard.unwrap().release().await.unwrap(), Release::Released, "{option}");
            }
        }
        pooled.rw_lock("rw").read().await.unwrap().finish().await.unwrap();
        pooled.semaphore("s", 2).acquire().await.unwrap().finish().await.unwrap();
        servers.assert_standby_got_no_lock();
        pooled.mutex("job").job().at_least(ms(1)).run(async |_| ()).await.map(drop).unwrap();

        let rival = locks(options_for_port(servers.primary.port())).mutex("m").acquire().await.unwrap();
        let mutex = pooled.mutex("m");
        assert!(mutex.try_acquire_for(ms(1500)).await.unwrap().is_none(), "{option}");
        let waiter = tokio::spawn(async move { mutex.acquire().await?.finish().await });
        tokio::time::sleep(ms(300)).await;
        rival.finish().await.unwrap();
        within("the waiter gets the lock", TIMEOUT, waiter).await.unwrap().unwrap();
        eventually("no lock is left", || async { servers.locks_on_primary() == 0 }).await;
        servers.assert_standby_got_no_lock();
        servers.assert_primary_is_kept().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts Pgpool-II and its servers"]
async fn locks_on_the_users_connection_are_taken_on_the_primary() {
    let Some(servers) = Servers::start(LastNode::Standby) else { return };
    let connection = client(servers.pgpool.port()).await;
    for wait in [Wait::No, Wait::For(TIMEOUT)] {
        assert!(lock_on(&connection, PostgresKey::Big(1), wait).await.unwrap());
        assert_eq!(servers.locks_on_primary(), 1);
        assert!(unlock_on(&connection, PostgresKey::Big(1)).await.unwrap());
    }
    servers.assert_standby_got_no_lock();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts Pgpool-II and its servers three times"]
async fn forced_release_keeps_the_primary() {
    for (last_node, option) in SETUPS.into_iter().rev() {
        let Some(servers) = Servers::start(last_node) else { return };
        let [first, second, bystander, breaker] = [(); 4].map(|()| locks(servers.options(option)));
        let readers = [first.rw_lock("l").read().await.unwrap(), second.rw_lock("l").read().await.unwrap()];
        let other = bystander.mutex("other").acquire().await.unwrap();
        let broken = breaker.force_release("l", Primitive::Write).await;
        servers.assert_primary_is_kept().await;
        assert_eq!(broken.unwrap().len(), 2, "{option}");
        for reader in readers {
            within("the loss is reported", TIMEOUT, reader.lost()).await;
        }
        assert_eq!(other.state(), HoldState::Held, "{option}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts Pgpool-II and its servers"]
async fn cleanup_of_a_silent_session_keeps_the_primary() {
    let Some(servers) = Servers::start(LastNode::Primary) else { return };
    let proxy = Proxy::in_front_of(servers.pgpool.port()).unwrap();
    let silent =
        locks(options_for_port(proxy.port()).sessions(session_options(|options| options.heartbeat = ms(2000))));
    let guard = silent.mutex("m").acquire().await.unwrap();
    proxy.stall_existing();
    within("the loss is reported", TIMEOUT, guard.lost()).await;
    eventually("the session is ended", || async { servers.locks_on_primary() == 0 }).await;
    servers.assert_primary_is_kept().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: needs Pgpool-II"]
async fn doctor_takes_pgpool_and_its_primary_for_one_server() {
    let Some(servers) = Servers::start(LastNode::Standby) else { return };
    for option in ["pooler=session", "scope=lease"] {
        assert_eq!(crate::hosts::about_hosts(&[servers.pgpool.port(), servers.primary.port()], option).await, []);
    }
}
