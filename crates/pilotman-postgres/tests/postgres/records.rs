//! Tests that records and `leader()` don't hold each other up, and that a record is safe in a hold's transaction.

use std::time::Instant;

use futures_util::future::{join, join_all};
use pilotman_core::{ErrorKind, JobState, Locks, Primitive};
use pilotman_postgres::tokio_postgres::Client;
use pilotman_postgres::{Postgres, PostgresBackend, Scope};
use pilotman_testkit::proxy::{Proxy, RoundTrips};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use pilotman_testkit::wait::{until, until_async, with_timeout};
use tokio::sync::Barrier;

use crate::common::{
    Server, TIMEOUT, assert_error, client, locks, ms, options_for_port, session_options, unique, value,
};

/// Returns a proxy that adds 10 ms to each round trip.
fn distant(server: &Server) -> Proxy {
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    proxy.delay(ms(5), ms(5));
    proxy
}

/// Returns options with which a blocked statement outlasts the test.
fn patient(server: &Cluster) -> Postgres {
    options_for_port(server.port()).sessions(session_options(|options| options.heartbeat = TIMEOUT * 20))
}

async fn lock_all_records(server: &Cluster) -> Client {
    let operator = client(server.port()).await;
    operator.batch_execute("begin;select from pilotman_record for update").await.unwrap();
    operator
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_takes_two_round_trips() {
    let (server, name) = (Server::get(), unique("round-trips"));
    let _leadership = locks(server.options("leader")).election(&name).campaign("here").await.unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let follower = locks(options_for_port(proxy.port()));
    follower.check().await.unwrap();

    let round_trips = RoundTrips::new(ms(20));
    proxy.count_round_trips(&round_trips);
    assert_eq!(follower.election(&name).leader().await.unwrap().unwrap().value(), "here");
    assert_eq!(round_trips.count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_keeps_up_with_sixty_calls_a_second_under_load_in_real_time() {
    let (server, name) = (Server::get(), unique("sixty"));
    let _leadership = locks(server.options("leader")).election(&name).campaign("here").await.unwrap();
    let proxy = distant(&server);
    let election = Locks::new(PostgresBackend::new(options_for_port(proxy.port())).unwrap()).election(&name);
    election.leader().await.unwrap();

    let call = async |nth: u64| {
        tokio::time::sleep(ms(nth * 1000 / 60)).await;
        let began = Instant::now();
        assert_eq!(election.leader().await.unwrap().unwrap().value(), "here");
        began.elapsed()
    };
    let mut times = join_all((0..300).map(call)).await;
    times.sort();
    let median = times[times.len() / 2];
    println!("median: {median:?}");
    assert!(median < ms(300), "the calls pile up");
}

/// Makes bursts of calls until a new client has opened `expected` sessions, and checks that it opens no more.
#[allow(clippy::future_not_send, reason = "it runs on the thread of its test")]
async fn assert_sessions(server: &Server, expected: usize, call: impl AsyncFn(&Locks)) {
    let proxy = distant(server);
    let follower = locks(options_for_port(proxy.port()));
    let sessions_after_burst = async || {
        join_all((0..40).map(|_| call(&follower))).await;
        proxy.connections()
    };
    until_async("the pool has grown", async || sessions_after_burst().await >= expected).await;
    assert_eq!(sessions_after_burst().await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_leader_and_inspections_grow_to_four_sessions() {
    let (server, name) = (Server::get(), unique("grow"));
    let holder = locks(server.options("holder"));
    let leadership = holder.election(&name).campaign("here").await.unwrap();
    assert_sessions(&server, 4, async |locks| drop(locks.election(&name).leader().await.unwrap())).await;
    assert_sessions(&server, 4, async |locks| drop(locks.inspect(&name, Primitive::Mutex).await.unwrap())).await;
    leadership.resign().await.unwrap();

    // To tell that a run is still going on, a job inspects its lock too.
    let step = Barrier::new(2);
    let job = holder.mutex(&name).job().tick("1");
    let run = job.run(async |_| {
        step.wait().await;
        step.wait().await;
    });
    let read_state = async |locks: &Locks| {
        assert_eq!(locks.mutex(&name).job().status().await.unwrap().last_run.unwrap().state, JobState::Running);
    };
    let watch = async {
        step.wait().await;
        assert_sessions(&server, 2, read_state).await;
        step.wait().await;
    };
    assert!(!join(run, watch).await.0.unwrap().is_skipped());
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_with_locked_rows_let_others_pass_and_run_later() {
    let server = Cluster::start(&["log_statement=mod"]).unwrap();
    let replica = locks(patient(&server));
    // With another hold on their session, the jobs queue for the sessions of records.
    let _held = replica.mutex("held").acquire().await.unwrap();
    let run = |name: &str, tick: &str| {
        let job = replica.mutex(name).job().tick(tick);
        tokio::spawn(async move { assert!(!job.run(async |_| ()).await.unwrap().is_skipped()) })
    };
    let names = ["a", "b", "c"];
    for name in names {
        run(name, "1").await.unwrap();
    }

    let operator = lock_all_records(&server).await;
    let writes = || std::fs::read_to_string(server.log()).unwrap().matches("insert into").count();
    let earlier_writes = writes();
    let blocked = names.map(|name| run(name, "2"));
    until("the writes are blocked", || writes() >= earlier_writes + 2).await;
    with_timeout("another job runs", run("other", "2")).await.unwrap();
    assert!(blocked.iter().all(|run| !run.is_finished()));

    drop(operator);
    for run in blocked {
        with_timeout("the blocked job runs", run).await.unwrap();
    }
}

/// Unlike a job, a leader doesn't repeat a write that has failed.
#[tokio::test(flavor = "multi_thread")]
async fn blocked_write_is_repeated_until_its_row_is_free() {
    for scope in [Scope::Session, Scope::Transaction] {
        let server = Cluster::start(&[]).unwrap();
        let election = locks(patient(&server).scope(scope)).election("e");
        let leadership = election.campaign("first").await.unwrap();
        let operator = lock_all_records(&server).await;
        let unlock = async {
            let tries = || std::fs::read_to_string(server.log()).unwrap().matches("due to lock timeout").count();
            until("the write is repeated", || tries() >= 2).await;
            drop(operator);
        };
        join(leadership.proclaim("second"), unlock).await.0.unwrap();
        assert_eq!(election.leader().await.unwrap().unwrap().value(), "second");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn records_in_the_transaction_of_a_hold_leave_only_its_lock() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let options = options_for_port(server.port()).scope(Scope::Transaction).application_name("holder");
    let replica = locks(options.sessions(session_options(|options| options.max_sessions = 1)));
    // A transaction id or a snapshot would stop `VACUUM`, and a lock on the table would stop its maintenance.
    let kept = "select string_agg(concat(locktype,backend_xid,backend_xmin),',') from pg_locks \
                join pg_stat_activity using(pid) where application_name='holder' and locktype<>'virtualxid'";
    let keeps_only_its_lock = async || value(&admin, kept).await.as_deref() == Some("advisory");

    let leadership = replica.election("e").campaign("first").await.unwrap();
    until_async("a write leaves nothing", keeps_only_its_lock).await;
    assert!(replica.mutex("e").job().last_run().await.unwrap().is_none());
    until_async("a read leaves nothing", keeps_only_its_lock).await;

    let operator = lock_all_records(&server).await;
    let error = leadership.proclaim("second").await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["end the transaction that has locked"]);
    assert!(error.has_no_effect(), "{error}");
    until_async("a failure leaves nothing", keeps_only_its_lock).await;

    drop(operator);
    leadership.resign().await.unwrap();
    assert_eq!(value(&admin, kept).await, None);
}
