//! Tests that jobs and elections don't block themselves when a pooler or a role has no connection to spare.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use pilotman_core::Locks;
use pilotman_postgres::tokio_postgres::Client;
use pilotman_postgres::{Postgres, PostgresBackend, Scope};
use pilotman_testkit::proxy::{Proxy, Traffic, unframed};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};
use pilotman_testkit::wait::{until_async, with_timeout};
use tokio::sync::watch;

use crate::common::{TIMEOUT, client, locks, ms, options_for_port, session_options, value};
use crate::pooler::run_on_console;

/// PgBouncer's default for `default_pool_size`.
const POOL_SIZE: usize = 20;

async fn default_pooler(pooling: Pooling, server: &Cluster) -> PgBouncer {
    let pooler = PgBouncer::start(pooling, server).unwrap();
    run_on_console(&pooler, &format!("set default_pool_size={POOL_SIZE}")).await;
    pooler
}

/// Returns a client whose holds are transactions, and which has time for many logins on a busy machine.
fn in_transactions(options: Postgres) -> Locks {
    let sessions = session_options(|options| options.heartbeat = TIMEOUT);
    locks(options.scope(Scope::Transaction).connect_timeout(TIMEOUT).sessions(sessions))
}

/// Starts `count` jobs at once. Checks that each runs after its start is committed, and that twenty run side by side.
async fn run_jobs_together(server: &Cluster, replica: &Locks, count: usize) {
    let admin = client(server.port()).await;
    let started = watch::Sender::new(0);
    let run = async |nth| {
        let name = format!("job-{nth}-of-{count}");
        let revision = format!("select revision from pilotman_record where name='{name}'");
        let work = async |_| {
            assert_eq!(value(&admin, &revision).await.as_deref(), Some("0"), "the start is committed");
            started.send_modify(|started| *started += 1);
            started.subscribe().wait_for(|started| *started >= POOL_SIZE).await.unwrap();
            tokio::time::sleep(ms(200)).await;
        };
        assert!(!replica.mutex(&name).job().tick("tonight").run(work).await.unwrap().is_skipped());
        assert_ne!(value(&admin, &revision).await.unwrap(), "0", "the end is committed");
    };
    with_timeout("the jobs run", join_all((0..count).map(run))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_whose_transactions_fill_the_pooler_all_run() {
    let server = Cluster::start(&[]).unwrap();
    let pooler = default_pooler(Pooling::Transaction, &server).await;
    let replica = in_transactions(options_for_port(pooler.port()));
    run_jobs_together(&server, &replica, POOL_SIZE).await;
    run_jobs_together(&server, &replica, 50).await;
}

/// The first twenty runs outlast the default timeouts of the other jobs' attempts and logins.
#[tokio::test(flavor = "multi_thread")]
async fn jobs_beyond_the_pool_start_after_long_runs_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    let pooler = default_pooler(Pooling::Transaction, &server).await;
    let replica = Locks::new(PostgresBackend::new(options_for_port(pooler.port()).scope(Scope::Transaction)).unwrap());
    let end = tokio::time::Instant::now() + ms(12_000);
    let run = async |nth| {
        let job = replica.mutex(format!("job-{nth}")).job().tick("tonight");
        assert!(!job.run(|_| tokio::time::sleep_until(end)).await.unwrap().is_skipped());
    };
    with_timeout("the jobs run", join_all((0..100).map(run))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_whose_transactions_reach_the_limit_of_their_role_all_run() {
    let server = Cluster::start(&[]).unwrap();
    server.sql(&format!("create role service login password 'x' connection limit {POOL_SIZE}")).unwrap();
    server.sql("grant all on schema public to service").unwrap();
    let replica = in_transactions(options_for_port(server.port()).user("service").password("x"));
    run_jobs_together(&server, &replica, POOL_SIZE).await;
    run_jobs_together(&server, &replica, 50).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn candidates_whose_transactions_fill_the_pooler_all_lead() {
    let server = Cluster::start(&[]).unwrap();
    let pooler = default_pooler(Pooling::Transaction, &server).await;
    let replica = in_transactions(options_for_port(pooler.port()));
    let campaigns = (0..POOL_SIZE).map(async |nth| replica.election(format!("e{nth}")).campaign("here").await.unwrap());
    for leadership in with_timeout("the candidates lead", join_all(campaigns)).await {
        leadership.resign().await.unwrap();
    }
}

/// Takes all but one of a session pooler's connections, as other programs would.
async fn leave_one_connection(pooler: &PgBouncer) -> Vec<Client> {
    let mut others = Vec::new();
    for _ in 1..POOL_SIZE {
        let other = client(pooler.port()).await;
        value(&other, "select 1").await;
        others.push(other);
    }
    others
}

/// The client has default timeouts, because it must notice the silence before they end.
#[tokio::test(flavor = "multi_thread")]
async fn jobs_get_by_with_the_last_connection_of_a_session_pooler_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    let pooler = default_pooler(Pooling::Session, &server).await;
    let others = leave_one_connection(&pooler).await;
    let backend = Arc::new(PostgresBackend::new(options_for_port(pooler.port()).trust_pooler(true)).unwrap());
    let replica = Locks::builder_shared(backend.clone()).build();
    let held = replica.mutex("held").acquire().await.unwrap();
    run_jobs_together(&server, &replica, POOL_SIZE).await;

    // These calls aren't repeated after an error, and outlast the first login's connect-timeout.
    for _ in 0..12 {
        replica.check().await.unwrap();
        tokio::time::sleep(ms(600)).await;
    }
    assert_eq!(backend.open_sessions(), 1);

    drop(others);
    let has_grown = async || {
        replica.check().await.unwrap();
        backend.open_sessions() > 1
    };
    until_async("the pool grows again", has_grown).await;
    held.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_pooler_is_not_taken_for_a_full_one() {
    let server = Cluster::start(&[]).unwrap();
    let mut pooler = default_pooler(Pooling::Session, &server).await;
    let sessions = session_options(|options| options.heartbeat = TIMEOUT);
    let replica = locks(options_for_port(pooler.port()).trust_pooler(true).sessions(sessions));
    let _held = replica.mutex("held").acquire().await.unwrap();
    pooler.freeze().unwrap();
    let error = replica.check().await.unwrap_err();
    pooler.thaw().unwrap();
    assert!(error.to_string().contains("can't open a session on"), "{error}");
}

/// Starts a mock of Supavisor with one connection left. It refuses all further logins with this message.
fn supavisor(server: &Cluster, message: &str) -> Proxy {
    const PROTOCOL_VERSION: [u8; 4] = [0, 3, 0, 0];
    let fields = format!("SFATAL\0VFATAL\0CXX000\0M{message}\0\0");
    let refusal = [b"E", &(fields.len() as u32 + 4).to_be_bytes()[..], fields.as_bytes()].concat();
    let connections = AtomicUsize::new(0);
    let proxy = Proxy::rewriting(server.port(), unframed, move || {
        let is_full = connections.fetch_add(1, Ordering::SeqCst) > 0;
        let refusal = refusal.clone();
        move |traffic, client| {
            let Traffic::Request(bytes) = traffic else { return };
            if is_full && bytes.get(4..8) == Some(&PROTOCOL_VERSION) {
                bytes.clear();
                client.send(&refusal);
            }
        }
    });
    proxy.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn job_gets_by_with_the_last_connection_of_supavisor() {
    let server = Cluster::start(&[]).unwrap();
    for message in ["MaxClientsInSessionMode: max clients reached", "Max client connections reached"] {
        let pooler = supavisor(&server, message);
        let replica = locks(options_for_port(pooler.port()).trust_pooler(true));
        let held = replica.mutex("held").acquire().await.unwrap();
        let job = replica.mutex(message).job().tick("tonight");
        assert!(!with_timeout("the job runs", job.run(async |_| ())).await.unwrap().is_skipped());
        held.finish().await.unwrap();
    }
}
