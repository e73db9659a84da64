//! Tests that fencing tokens keep increasing when the server loses sequence values.

use std::sync::Arc;

use futures_util::future::join_all;
use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Outcome, Severity, Spec};
use pilotman_core::{ErrorKind, LockOptions, Locks, Name, Primitive, Target};
use pilotman_postgres::{PostgresBackend, Scope};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::postgres::Postgres as Cluster;

use crate::common::{
    Server, TIMEOUT, assert_error, client, count_locks, eventually, locks, ms, options_for_port, session_options,
    unique, value, within,
};

async fn token(locks: &Locks, name: &str) -> u64 {
    let guard = within("a token", TIMEOUT, locks.mutex(name).fenced().unwrap().acquire()).await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

/// The server doesn't flush a sequence's value to disk before the transaction ends, so a crash can lose the value.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_server_crashes() {
    let mut server = Cluster::start(&[]).unwrap();
    for scope in [Scope::Session, Scope::Transaction] {
        let mut last = token(&locks(options_for_port(server.port()).scope(scope)), "m").await;
        for _ in 0..2 {
            let holder = locks(options_for_port(server.port()).scope(scope));
            let mut held = Vec::new();
            for nth in 0..3 {
                held.push(holder.mutex(format!("m{nth}")).fenced().unwrap().acquire().await.unwrap());
            }
            let tokens: Vec<_> = held.iter().map(|guard| guard.token()).collect();
            assert!(tokens.is_sorted() && tokens[0] > last, "{tokens:?} after {last}");
            server.kill().unwrap();
            server.restart().unwrap();
            // A new client has seen none of these tokens.
            let next = token(&locks(options_for_port(server.port()).scope(scope)), "m").await;
            assert!(next > tokens[2], "{next} after {tokens:?}, {scope:?}");
            last = next;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_or_reset_sequence_is_repaired() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    for scope in [Scope::Session, Scope::Transaction] {
        let locks = locks(options_for_port(server.port()).scope(scope));
        let mut last = token(&locks, "m").await;
        for change in [
            "drop sequence pilotman_fencing_token",
            "alter sequence pilotman_fencing_token restart with 5",
            "drop sequence pilotman_fencing_token;create sequence pilotman_fencing_token",
        ] {
            admin.batch_execute(change).await.unwrap();
            let next = token(&locks, "m").await;
            assert!(next > last, "{next} after {last}: {change}, {scope:?}");
            last = next;
        }
        let findings = locks.diagnose().await.unwrap();
        assert!(findings.iter().any(|finding| finding.to_string().contains("lost fencing tokens")), "{findings:?}");
        // The repair also works while another lock is held.
        let guard = locks.mutex("kept").acquire().await.unwrap();
        admin.batch_execute("drop sequence pilotman_fencing_token").await.unwrap();
        assert!(token(&locks, "m").await > last);
        guard.release().await.unwrap();
    }
}

/// After a failover, the numbers of a sequence that nobody raises can start again.
#[tokio::test(flavor = "multi_thread")]
async fn sequence_that_cannot_be_raised_gives_no_tokens() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    for scope in [Scope::Session, Scope::Transaction] {
        for (kind, rights) in [("bigint", "usage"), ("integer", "usage, update")] {
            let sql = format!("create sequence tokens as {kind};grant {rights} on sequence tokens to plain");
            admin.batch_execute(&sql).await.unwrap();
            let options = options_for_port(server.port()).user("plain").password("x").scope(scope);
            let locks = locks(options.token_sequence("public.tokens").unwrap());
            let error = locks.mutex("m").fenced().unwrap().acquire().await.map(drop).unwrap_err();
            assert_error(&error, ErrorKind::Misconfigured, &["can repeat"]);
            let left = value(&admin, "select 1 from pg_locks where locktype='advisory'").await;
            assert_eq!(left, None, "the lock is held without its token");
            locks.mutex("m").acquire().await.unwrap().release().await.unwrap();

            let findings = locks.diagnose().await.unwrap();
            let found = findings.iter().find(|finding| finding.about == "tokens").unwrap();
            assert_eq!((found.severity, found.advice.as_deref()), (Severity::Problem, error.advice()));
            let way_out = error.advice().unwrap().replace("run: ", "").replace("this role", "plain");
            admin.batch_execute(&way_out).await.unwrap();
            assert!(token(&locks, "m").await > 1 << 50, "the token follows the clock, without a restart");
            admin.batch_execute("drop sequence tokens").await.unwrap();
        }
    }
}

/// Tokens keep increasing when this version shares the sequence with an older version that only calls `nextval`.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_mixed_client_versions() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create sequence pilotman_fencing_token start 1000").await.unwrap();
    let old_client_token =
        || async { value(&admin, "select nextval('pilotman_fencing_token')").await.unwrap().parse::<u64>().unwrap() };
    let mut last = old_client_token().await;
    for scope in [Scope::Session, Scope::Transaction].repeat(3) {
        let ours = token(&locks(options_for_port(server.port()).scope(scope)), "m").await;
        assert!(ours > last, "{ours} after {last}");
        last = old_client_token().await;
        assert!(last > ours, "{last} after {ours}");
    }
}

/// Replaces `setval` with a function that waits for the advisory lock with key 1. Before it waits, the function moves
/// the sequence close to the new value, as other clients would during a long stall.
const STALLING_SETVAL: &str = "alter function pg_catalog.setval(regclass,int8) rename to real_setval;\
    create function pg_catalog.setval(regclass,int8) returns int8 language sql as \
    'select real_setval($1,$2-1);select pg_advisory_xact_lock_shared(1);select real_setval($1,$2)'";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts its own server"]
async fn stalled_setval_repeats_no_token() {
    keep_defaults();
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute(STALLING_SETVAL).await.unwrap();
    let blocked = async || value(&admin, "select count(*) from pg_locks where not granted").await.unwrap();
    for scope in [Scope::Session, Scope::Transaction] {
        let options = options_for_port(server.port())
            .scope(scope)
            .sessions(session_options(|options| options.heartbeat = TIMEOUT));
        let (running, new) = (locks(options.clone()), locks(options));
        token(&running, "m").await;
        value(&admin, "select pg_advisory_lock(1)").await;
        let stalled = tokio::spawn(async move { token(&new, "other").await });
        eventually("setval stalls", || async { blocked().await == "1" }).await;
        let drawn = tokio::spawn(async move { [token(&running, "m").await, token(&running, "m").await] });
        eventually("the draws finish or block", || async { drawn.is_finished() || blocked().await == "2" }).await;
        value(&admin, "select pg_advisory_unlock(1)").await;
        let (stalled, [first, second]) = (stalled.await.unwrap(), drawn.await.unwrap());
        let next = value(&admin, "select nextval('pilotman_fencing_token')").await.unwrap().parse().unwrap();
        let tokens = [stalled, first, second, next];
        assert!(tokens.is_sorted_by(|one, other| one < other), "{tokens:?}, {scope:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for half a heartbeat"]
async fn holds_survive_a_locked_sequence() {
    keep_defaults();
    let server = Cluster::start(&[]).unwrap();
    let (admin, locks) = (client(server.port()).await, locks(options_for_port(server.port())));
    let guard = locks.mutex("kept").fenced().unwrap().acquire().await.unwrap();
    admin.batch_execute("begin;alter sequence pilotman_fencing_token cache 1").await.unwrap();
    let error = locks.mutex("m").fenced().unwrap().try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &[]);
    // Longer than a heartbeat.
    tokio::time::sleep(ms(6000)).await;
    guard.ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits out a short outage"]
async fn wait_fails_and_frees_the_lock_if_the_sequence_stays_locked() {
    keep_defaults();
    let server = Cluster::start(&[]).unwrap();
    let (admin, blocker) = (client(server.port()).await, client(server.port()).await);
    let [holder, waiter] = [(); 2].map(|()| locks(options_for_port(server.port())));
    let guard = holder.mutex("m").fenced().unwrap().acquire().await.unwrap();
    let fenced = waiter.mutex("m").fenced().unwrap();
    let wait = tokio::spawn(async move { fenced.acquire().await.map(drop) });
    let advisory = "select 1 from pg_locks where locktype='advisory'";
    let waiting = format!("{advisory} and not granted");
    eventually("the wait begins", || async { value(&admin, &waiting).await.is_some() }).await;
    blocker.batch_execute("begin;alter sequence pilotman_fencing_token cache 1").await.unwrap();
    guard.release().await.unwrap();
    assert_error(&within("the wait ends", TIMEOUT, wait).await.unwrap().unwrap_err(), ErrorKind::Unavailable, &[]);
    eventually("the lock is free", || async { value(&admin, advisory).await.is_none() }).await;
}

/// The server runs pipelined attempts one by one, so their waits for the sequence must not add up to a heartbeat.
#[tokio::test(flavor = "multi_thread")]
async fn holds_survive_many_token_requests_on_a_locked_sequence_under_load() {
    let (server, sequence) = (Server::get(), unique("locked").replace('-', "_"));
    let sessions = session_options(|options| (options.max_sessions, options.heartbeat) = (1, ms(3000)));
    let locks = locks(server.options("locked").sessions(sessions).token_sequence(&sequence).unwrap());
    let guard = locks.mutex(&sequence).fenced().unwrap().acquire().await.unwrap();
    let mutexes: Vec<_> = (0..8).map(|nth| locks.mutex(format!("{sequence}{nth}")).fenced().unwrap()).collect();
    let admin = server.admin().await;
    admin.batch_execute(&format!("begin;alter sequence {sequence} cache 1")).await.unwrap();
    for attempt in join_all(mutexes.iter().map(|mutex| mutex.try_acquire())).await {
        assert_error(&attempt.unwrap_err(), ErrorKind::Unavailable, &[]);
    }
    // This attempt runs after the others, in the same session.
    let _later = within("a lock without a token", TIMEOUT, locks.mutex(unique("later")).acquire()).await.unwrap();
    guard.ensure_held().unwrap();
    admin.batch_execute("rollback").await.unwrap();
    for acquired in within("tokens", TIMEOUT, join_all(mutexes.iter().map(|mutex| mutex.acquire()))).await {
        assert!(acquired.unwrap().token() > guard.token());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sequence_in_a_missing_schema_is_a_misconfiguration() {
    let server = Server::get();
    let locks = locks(server.options("schema").token_sequence("nowhere.tokens").unwrap());
    let error = locks.mutex("m").fenced().unwrap().try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["nowhere"]);
}

/// `pg_restore` sets the sequence back without ending a session.
#[tokio::test(flavor = "multi_thread")]
async fn tokens_increase_across_a_restore_into_the_running_server() {
    let server = Server::get();
    let admin = server.admin().await;
    for scope in [Scope::Session, Scope::Transaction] {
        let sequence = unique("restored").replace('-', "_");
        let connect = || locks(server.options("restore").scope(scope).token_sequence(&sequence).unwrap());
        let running = connect();
        let backup = token(&running, &sequence).await;
        tokio::time::sleep(ms(1100)).await;
        let later = token(&connect(), &sequence).await;
        value(&admin, &format!("select setval('\"{sequence}\"',{backup})")).await;
        let next = token(&running, &sequence).await;
        assert!(next > later, "{next} after {later}, {scope:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_sequence_is_refused_and_leaves_no_lock() {
    let (server, name) = (Server::get(), unique("sequence"));
    let admin = server.admin().await;
    for (nth, definition) in
        ["minvalue -10 start -10", "increment -1 minvalue 0 maxvalue 9 start 9", "cache 20", "maxvalue 9 cycle"]
            .iter()
            .enumerate()
    {
        let sequence = format!("public.s{}_{nth}", std::process::id());
        admin.batch_execute(&format!("create sequence {sequence} {definition}")).await.unwrap();
        let locks = locks(server.options(&name).token_sequence(&sequence).unwrap());
        let error = locks.mutex(&name).fenced().unwrap().try_acquire().await.unwrap_err();
        assert!(error.to_string().contains("cache of 1"), "{definition}: {error}");
        eventually("nothing is left", || async { count_locks(&admin, &name).await == 0 }).await;
        admin.batch_execute(&format!("drop sequence {sequence}")).await.unwrap();
    }
}

/// No program can stop between a grant and the tokens of its sharers, so this test calls the backend itself.
#[tokio::test(flavor = "multi_thread")]
async fn readers_of_a_shared_hold_get_no_tokens_from_a_sequence_that_has_gone_back() {
    let server = Cluster::start(&[]).unwrap();
    let backend = Arc::new(PostgresBackend::new(options_for_port(server.port())).unwrap());
    let _engine = Locks::builder_shared(backend.clone()).runtime(tokio::runtime::Handle::current()).build();
    let target = Target { name: Name::new("catalogue").unwrap(), primitive: Primitive::Read };
    let mut options = LockOptions::default();
    options.token = true;
    let prepared = backend.prepare(&target, &options).unwrap();
    let spec = Arc::new(Spec { target, options, lease: None, prepared });
    let attempt = Attempt { id: AttemptId(1), spec, waits: false };
    let Outcome::Granted(grant) = backend.try_acquire(&attempt).await.unwrap() else { panic!("the lock is free") };
    let (first, hold) = (grant.token.unwrap(), Holding { attempt, state: grant.state });

    let shared_reads = backend.extensions().shared_reads.unwrap();
    assert_eq!(shared_reads.mint_several(&hold, 3).await.unwrap(), [first + 1, first + 2, first + 3]);
    let admin = client(server.port()).await;
    for change in ["alter sequence pilotman_fencing_token restart with 5", "drop sequence pilotman_fencing_token"] {
        admin.batch_execute(change).await.unwrap();
        assert_eq!(shared_reads.mint_several(&hold, 3).await.unwrap(), [0; 0], "{change}");
    }
}
