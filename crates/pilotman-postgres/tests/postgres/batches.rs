//! Tests the prepared statement that takes several locks and draws their tokens.

use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use pilotman_core::{ErrorKind, Guard, LockOptions, Locks, Result};
use pilotman_postgres::tokio_postgres::Client;
use pilotman_postgres::{Postgres, PostgresBackend};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use tokio::runtime::Handle;

use crate::common::{
    Server, TIMEOUT, assert_error, client, count_locks, eventually, locks, ms, options_for_port, session_options,
    unique, value,
};

const BATCH_SIZE: usize = 8;
/// The limit for a batch's waits is half of this.
const LONG_HEARTBEAT: Duration = Duration::from_secs(10);
/// Well above that limit, and below the time of two waits.
const ONE_LIMIT: Duration = Duration::from_millis(8500);

/// Returns a client that runs on the test's only thread, so that concurrent attempts reach its session together.
pub(crate) fn client_on_this_thread(postgres: Postgres) -> Locks {
    let options = LockOptions::default().operation_timeout(TIMEOUT);
    Locks::builder(PostgresBackend::new(postgres).unwrap()).options(options).runtime(Handle::current()).build()
}

/// Returns such a client, whose session has prepared the statement for a batch.
pub(crate) async fn warm_client(postgres: Postgres) -> Locks {
    let locks = client_on_this_thread(postgres);
    locks.check().await.unwrap();
    // The first batch checks the sequence, the next two are sent as text, and the fourth is prepared.
    for _ in 0..4 {
        tokens(&locks, &unique("warm")).await;
    }
    locks
}

/// Makes one attempt for each name at once. The flag says whether it wants a token.
async fn try_each(locks: &Locks, names: &[(String, bool)]) -> Vec<Result<Option<Guard>>> {
    let attempt = async |(name, wants_token): &(String, bool)| {
        let mut options = LockOptions::default().operation_timeout(TIMEOUT);
        options.token = *wants_token;
        locks.with_options(options).mutex(name).try_acquire().await
    };
    join_all(names.iter().map(attempt)).await
}

fn fenced_names(prefix: &str) -> Vec<(String, bool)> {
    (0..BATCH_SIZE).map(|nth| (format!("{prefix}:{nth}"), true)).collect()
}

/// Every other name wants a token.
fn mixed_names(prefix: &str, count: usize) -> Vec<(String, bool)> {
    (0..count).map(|nth| (format!("{prefix}:{nth}"), nth % 2 == 1)).collect()
}

/// Takes and releases a batch of locks, and returns their tokens from least to greatest.
async fn tokens(locks: &Locks, prefix: &str) -> Vec<u64> {
    let mut tokens = Vec::new();
    for attempt in try_each(locks, &fenced_names(prefix)).await {
        let guard = attempt.unwrap().unwrap();
        tokens.push(guard.token().unwrap());
        guard.finish().await.unwrap();
    }
    tokens.sort_unstable();
    tokens
}

/// Asserts that the next tokens differ, and are all above `last`. Returns the greatest.
async fn assert_tokens_above(locks: &Locks, prefix: &str, last: u64, after: &str) -> u64 {
    let tokens = tokens(locks, prefix).await;
    let is_rising = last < tokens[0] && tokens.is_sorted_by(|one, next| one < next);
    assert!(is_rising, "{tokens:?} follow {last}, after: {after}");
    tokens[BATCH_SIZE - 1]
}

/// A client on the shared server, with a sequence of its own.
struct Fixture {
    /// The name of the sequence, the application's name, and the prefix of the locks.
    name: String,
    options: Postgres,
    locks: Locks,
    admin: Client,
}

impl Fixture {
    async fn new(heartbeat: Duration) -> Self {
        let (server, name) = (Server::get(), unique("batch").replace('-', "_"));
        let sessions = session_options(|options| options.heartbeat = heartbeat);
        let options = server.options(&name).sessions(sessions).token_sequence(&name).unwrap();
        Self { locks: warm_client(options.clone()).await, admin: server.admin().await, options, name }
    }

    /// Locks the sequence, until the returned connection is dropped.
    async fn lock_sequence(&self) -> Client {
        let blocker = Server::get().admin().await;
        blocker.batch_execute(&format!("begin;alter sequence {} cache 1", self.name)).await.unwrap();
        blocker
    }

    /// Returns a column of the first of the client's entries in `pg_locks` that meets a condition, once there is one.
    async fn wait_for_entry(&self, column: &str, condition: &str) -> String {
        let sql = format!(
            "select {column} from pg_locks join pg_stat_activity using(pid) \
             where application_name='{}' and {condition}",
            self.name
        );
        eventually(condition, || async { value(&self.admin, &sql).await.is_some() }).await;
        value(&self.admin, &sql).await.unwrap()
    }

    /// Takes the advisory lock that protects the sequence, until the returned connection is dropped.
    async fn lock_sequence_key(&self, function: &str) -> Client {
        // A blocked draw shows the key.
        let blocker = self.lock_sequence().await;
        let read_key = async move {
            let arguments = "case objsubid when 1 then (classid::int8<<32|objid::int8)::text \
                             else classid::int4||','||objid::int4 end";
            let key = self.wait_for_entry(arguments, "locktype='advisory' and mode='ShareLock'").await;
            drop(blocker);
            key
        };
        let (_, key) = join(tokens(&self.locks, &self.name), read_key).await;
        let blocker = Server::get().admin().await;
        value(&blocker, &format!("select {function}({key})")).await;
        blocker
    }
}

#[tokio::test]
async fn only_grants_that_want_a_token_get_one() {
    let Fixture { name, options, admin, .. } = Fixture::new(TIMEOUT).await;
    // Short names have keys of two numbers.
    let mut names = mixed_names(&name, BATCH_SIZE);
    names[5].0 = format!("b{}", std::process::id());
    let rival = locks(options.clone().application_name("rival"));
    let _taken = rival.acquire_all([&names[2].0, &names[3].0]).await.unwrap();
    let locks = client_on_this_thread(options);

    // The rounds go from the slow path over text to the prepared statement.
    for _ in 0..4 {
        let guards: Vec<_> = try_each(&locks, &names).await.into_iter().map(Result::unwrap).collect();
        for (nth, (guard, (_, wants_token))) in guards.iter().zip(&names).enumerate() {
            let has_token = guard.as_ref().map(|guard| guard.token().is_some());
            assert_eq!(has_token, (![2, 3].contains(&nth)).then_some(*wants_token), "{nth}");
        }
        assert_eq!(count_locks(&admin, &name).await, 6);
        for guard in guards.into_iter().flatten() {
            guard.finish().await.unwrap();
        }
        assert_eq!(count_locks(&admin, &name).await, 0);
    }
}

#[tokio::test]
async fn tokens_rise_after_the_sequence_is_rewound_or_dropped() {
    let Fixture { name, locks, admin, .. } = Fixture::new(TIMEOUT).await;
    let mut last = assert_tokens_above(&locks, &name, 0, "the start").await;
    for change in [
        format!("alter sequence {name} restart with 5"),
        format!("drop sequence {name}"),
        format!("drop sequence {name};create sequence {name}"),
        // Half of the next batch draws repeats.
        format!("select setval('{name}',last_value-4) from {name}"),
        // Now the sequence is ahead of the clock, so only the client knows that it goes back.
        format!("select setval('{name}',last_value+3600000000) from {name}"),
        format!("select setval('{name}',last_value-1000) from {name}"),
    ] {
        admin.batch_execute(&change).await.unwrap();
        last = assert_tokens_above(&locks, &name, last, &change).await;
    }
}

/// The client hasn't seen the tokens that the restore takes back, so only the server's clock can tell.
#[tokio::test]
async fn tokens_rise_after_a_restore_into_the_running_server() {
    let Fixture { name, options, locks: running, admin } = Fixture::new(TIMEOUT).await;
    let backup = assert_tokens_above(&running, &name, 0, "the start").await;
    tokio::time::sleep(ms(1100)).await;
    let last = assert_tokens_above(&locks(options), &name, backup, "a quiet second").await;
    value(&admin, &format!("select setval('{name}',{backup})")).await;
    assert_tokens_above(&running, &name, last, "the restore").await;
}

#[tokio::test]
async fn tokens_rise_through_crashes() {
    let mut server = Cluster::start(&[]).unwrap();
    let mut last = 0;
    for _ in 0..3 {
        // A new client has seen none of the earlier tokens.
        let locks = warm_client(options_for_port(server.port())).await;
        last = assert_tokens_above(&locks, "m", last, "a crash").await;
        server.kill().unwrap();
        server.restart().unwrap();
    }
}

/// To every statement but a raise, the clock is an hour ahead.
const CLOCK_THAT_GOES_BACK: &str = "alter function pg_catalog.clock_timestamp rename to real_clock;\
    create function pg_catalog.clock_timestamp() returns timestamptz language sql as \
    $$select real_clock()+case when current_query() like '%setval%' then '0'::interval else '1 hour' end$$";

#[tokio::test]
async fn raise_does_not_follow_a_clock_that_is_set_back() {
    let server = Cluster::start(&[]).unwrap();
    let locks = locks(options_for_port(server.port()));
    tokens(&locks, "m").await;
    let admin = client(server.port()).await;
    // Another client's token, half an hour ahead.
    let sql = "select setval('pilotman_fencing_token',last_value+1800000000) from pilotman_fencing_token";
    let last = value(&admin, sql).await.unwrap().parse().unwrap();
    admin.batch_execute(CLOCK_THAT_GOES_BACK).await.unwrap();
    // A prepared statement would keep the real clock.
    let guard = locks.rw_lock("m").reader().fenced().unwrap().acquire().await.unwrap();
    assert!(guard.token() > last, "{} after {last}", guard.token());
}

#[tokio::test]
async fn full_lock_table_loses_no_hold_and_leaves_none_behind() {
    let server = Cluster::start(&["max_locks_per_transaction=10", "max_connections=10"]).unwrap();
    let locks = warm_client(options_for_port(server.port()).application_name("full")).await;
    let bystander = locks.mutex("bystander").acquire().await.unwrap();
    let (admin, filler) = (client(server.port()).await, client(server.port()).await);
    filler.batch_execute("select pg_advisory_lock(i) from generate_series(1,1000000) i").await.unwrap_err();
    value(&filler, "select pg_advisory_unlock(i) from generate_series(1,10) i").await;

    let attempts = try_each(&locks, &mixed_names("invoice", 64)).await;
    let (guards, errors): (Vec<_>, Vec<_>) = attempts.into_iter().partition(Result::is_ok);
    assert!(!guards.is_empty() && !errors.is_empty(), "{} grants", guards.len());
    for error in errors {
        assert_error(&error.unwrap_err(), ErrorKind::Unavailable, &["no room"]);
    }
    for guard in guards {
        guard.unwrap().expect("nobody else has the lock").finish().await.unwrap();
    }
    value(&filler, "select pg_advisory_unlock_all()").await;
    assert_eq!(count_locks(&admin, "full").await, 1);
    bystander.finish().await.unwrap();
}

#[tokio::test]
async fn locked_sequence_fails_only_the_attempts_that_need_a_number_in_real_time() {
    let fixture = Fixture::new(LONG_HEARTBEAT).await;
    let Fixture { name, options, locks: client, admin } = &fixture;
    let names = mixed_names(name, BATCH_SIZE);
    let bystander = client.mutex(name).acquire().await.unwrap();
    let _taken = locks(options.clone().application_name("rival")).mutex(&names[3].0).acquire().await.unwrap();
    let _blocker = fixture.lock_sequence().await;

    let start = Instant::now();
    let attempts = try_each(client, &names).await;
    assert!(start.elapsed() < ONE_LIMIT, "the retries have waited again: {:?}", start.elapsed());
    for (nth, (attempt, (_, wants_token))) in attempts.iter().zip(&names).enumerate() {
        let expected = if nth == 3 {
            Ok(false)
        } else if *wants_token {
            Err(ErrorKind::Unavailable)
        } else {
            Ok(true)
        };
        assert_eq!(attempt.as_ref().map(Option::is_some).map_err(|error| error.kind()), expected, "{nth}");
    }
    for guard in attempts.into_iter().flatten().flatten() {
        guard.finish().await.unwrap();
    }
    assert_eq!(count_locks(admin, name).await, 1);
    bystander.finish().await.unwrap();
}

/// Lets a batch wait 4 s for `first_blocker`, and then for a locked sequence. It must fail after 5 s in all. With a
/// limit for each wait it would take 9 s, and a first wait that is a little longer would end the session.
async fn assert_waits_share_a_limit(fixture: &Fixture, first_blocker: Client) {
    let Fixture { name, locks, admin, .. } = fixture;
    let bystander = locks.mutex(name).acquire().await.unwrap();
    let start = Instant::now();
    let attempts = async { (try_each(locks, &fenced_names(name)).await, start.elapsed()) };
    let next_blocker = async {
        fixture.wait_for_entry("1", "not granted").await;
        let end_first_wait = async {
            tokio::time::sleep(ms(4000).saturating_sub(start.elapsed())).await;
            drop(first_blocker);
        };
        join(fixture.lock_sequence(), end_first_wait).await
    };

    let ((attempts, time), _blocker) = join(attempts, next_blocker).await;
    for attempt in attempts {
        assert_error(&attempt.unwrap_err(), ErrorKind::Unavailable, &["lock timeout"]);
    }
    assert!(time < ONE_LIMIT, "{time:?}");
    assert_eq!(count_locks(admin, name).await, 1);
    bystander.finish().await.unwrap();
}

#[tokio::test]
async fn both_waits_of_a_draw_share_a_limit_in_real_time() {
    let fixture = Fixture::new(LONG_HEARTBEAT).await;
    assert_waits_share_a_limit(&fixture, fixture.lock_sequence_key("pg_advisory_lock").await).await;
}

#[tokio::test]
async fn both_waits_of_a_raise_share_a_limit_in_real_time() {
    let fixture = Fixture::new(LONG_HEARTBEAT).await;
    let blocker = fixture.lock_sequence_key("pg_advisory_lock_shared").await;
    tokio::time::sleep(ms(1100)).await;
    assert_waits_share_a_limit(&fixture, blocker).await;
}

/// After its wait, the draw finds that the sequence lags behind the clock.
#[tokio::test]
async fn draw_and_raises_share_a_limit_in_real_time() {
    let fixture = Fixture::new(LONG_HEARTBEAT).await;
    assert_waits_share_a_limit(&fixture, fixture.lock_sequence().await).await;
}

#[tokio::test]
async fn attempt_after_a_batch_has_a_limit_of_its_own_in_real_time() {
    const HEARTBEAT: Duration = Duration::from_secs(5);
    let fixture = Fixture::new(HEARTBEAT).await;
    let Fixture { name, options, .. } = &fixture;
    let clients = [(); 2].map(|()| client_on_this_thread(options.clone()));
    // A client's first batch goes one by one. Its second is one statement, and raises the sequence after the pause.
    for client in &clients {
        client.check().await.unwrap();
        tokens(client, name).await;
    }
    tokio::time::sleep(ms(1100)).await;
    tokens(&clients[1], name).await;
    tokio::time::sleep(HEARTBEAT / 2).await;

    for client in &clients {
        let blocker = fixture.lock_sequence().await;
        let unblock = async move {
            tokio::time::sleep(ms(300)).await;
            drop(blocker);
        };
        let mutex = client.mutex(name).fenced().unwrap();
        let (attempt, ()) = join(mutex.try_acquire(), unblock).await;
        attempt.unwrap().unwrap().finish().await.unwrap();
    }
}

#[tokio::test]
async fn answer_with_too_few_rows_grants_nothing() {
    let server = Cluster::start(&[]).unwrap();
    let locks = locks(options_for_port(server.port()));
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().finish().await.unwrap();
    for kind in ["int8", "int4", "bool"] {
        let sql =
            format!("create function pg_catalog.unnest({kind}[]) returns setof {kind} language plpgsql as 'begin end'");
        server.sql(&sql).unwrap();
    }
    let error = locks.mutex("m").fenced().unwrap().try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["no result"]);
}
