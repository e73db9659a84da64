//! Tests that concurrent attempts of one client get separate sessions or transactions.

use pilotman_core::Locks;
use pilotman_postgres::{PostgresBackend, Scope};
use pilotman_testkit::servers::postgres::Postgres as Cluster;

use crate::common::{Server, client, locks, ms, options_for_port, session_options, unique, value};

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
