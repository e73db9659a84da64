//! Tests the requests that share a round trip: attempts on one lock, tokens, releases and lookups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Outcome, Released, Spec};
use pilotman_core::{ErrorKind, Guard, Lock, LockOptions, Locks, Name, Primitive, Result, Target};
use pilotman_postgres::{Postgres, PostgresBackend};
use pilotman_testkit::proxy::{Proxy, RoundTrips};
use pilotman_testkit::wait::until_async;

use crate::batches::client_on_this_thread;
use crate::common::{
    Server, TIMEOUT, assert_error, count_locks, locks, ms, options_for_port, session_options, unique, value,
};

/// Returns a client with one session, which all its attempts share.
async fn connect(postgres: Postgres) -> Locks {
    let locks = client_on_this_thread(postgres.sessions(session_options(|options| options.max_sessions = 1)));
    locks.check().await.unwrap();
    locks
}

/// Makes these attempts at once, and returns the grants.
async fn try_each(locks: impl IntoIterator<Item = Lock>) -> Vec<Guard> {
    let attempts = join_all(locks.into_iter().map(async |lock| lock.try_acquire().await.unwrap())).await;
    attempts.into_iter().flatten().collect()
}

fn permits(locks: &Locks, name: &str, limit: u32, count: usize) -> Vec<Lock> {
    vec![Lock::clone(&locks.semaphore(name, limit)); count]
}

/// The backend itself, whose requests the engine doesn't merge or reorder.
struct Direct {
    backend: Arc<PostgresBackend>,
    _engine: Locks,
}

impl Direct {
    async fn connect(postgres: Postgres, heartbeat: Duration) -> Self {
        let sessions = session_options(|options| (options.max_sessions, options.heartbeat) = (1, heartbeat));
        let backend = Arc::new(PostgresBackend::new(postgres.sessions(sessions)).unwrap());
        let engine = Locks::builder_shared(backend.clone()).runtime(tokio::runtime::Handle::current()).build();
        engine.check().await.unwrap();
        Self { backend, _engine: engine }
    }

    async fn try_acquire(&self, id: u128, name: &str, primitive: Primitive, token: bool) -> Result<Option<Held>> {
        let target = Target { name: Name::new(name).unwrap(), primitive };
        let mut options = LockOptions::default();
        options.token = token;
        let prepared = self.backend.prepare(&target, &options).unwrap();
        let spec = Arc::new(Spec { target, options, lease: None, prepared });
        let attempt = Attempt { id: AttemptId(id), spec, waits: false };
        let Outcome::Granted(grant) = self.backend.try_acquire(&attempt).await? else { return Ok(None) };
        Ok(Some(Held { token: grant.token, hold: Arc::new(Holding { attempt, state: grant.state }) }))
    }

    async fn fenced_mutexes(&self, prefix: &str) -> Vec<Held> {
        let hold = async |id| self.try_acquire(id, &format!("{prefix}:{id}"), Primitive::Mutex, true).await;
        join_all((0..8).map(hold)).await.into_iter().map(|held| held.unwrap().unwrap()).collect()
    }

    async fn mint_each(&self, holds: &[Held]) -> Vec<Result<u64>> {
        join_all(holds.iter().map(|held| self.backend.mint(&held.hold))).await
    }
}

struct Held {
    hold: Arc<Holding>,
    token: Option<u64>,
}

#[tokio::test]
async fn attempts_on_one_semaphore_share_a_round_trip_and_get_different_permits() {
    let (server, name) = (Server::get(), unique("permits"));
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let client = connect(options_for_port(proxy.port()).application_name(&name)).await;
    let _rival = locks(server.options("rival")).semaphore(&name, 10).acquire().await.unwrap();
    let mut guards = try_each(permits(&client, &name, 10, 3)).await;

    let round_trips = RoundTrips::new(ms(20));
    proxy.count_round_trips(&round_trips);
    guards.extend(try_each(permits(&client, &name, 10, 6)).await);
    assert!(round_trips.count() <= 2, "{}", round_trips.count());
    guards.swap_remove(1).finish().await.unwrap();
    guards.extend(try_each(permits(&client, &name, 10, 6)).await);

    let admin = server.admin().await;
    assert_eq!((guards.len(), count_locks(&admin, &name).await), (9, 9));
    for guard in guards {
        guard.finish().await.unwrap();
    }
    assert_eq!(count_locks(&admin, &name).await, 0);
}

#[tokio::test]
async fn simultaneous_attempts_with_different_limits_each_keep_their_own() {
    let (server, name) = (Server::get(), unique("limits"));
    let client = connect(server.options(&name)).await;
    let guards = try_each([permits(&client, &name, 5, 3), permits(&client, &name, 2, 3)].concat()).await;
    assert_eq!((guards.len(), count_locks(&server.admin().await, &name).await), (3, 3));
}

#[tokio::test]
async fn batch_releases_the_permits_that_exceed_its_limit() {
    let (server, name) = (Server::get(), unique("excess"));
    let mut rivals = try_each(permits(&connect(server.options("rival")).await, &name, 6, 6)).await;
    // The two that remain are above the limit of the next client.
    for guard in rivals.drain(..4) {
        guard.finish().await.unwrap();
    }
    let guards = try_each(permits(&connect(server.options(&name)).await, &name, 4, 4)).await;
    assert_eq!((guards.len(), count_locks(&server.admin().await, &name).await), (2, 2));
}

#[tokio::test]
async fn reads_of_one_batch_each_hold_the_lock_and_overtake_no_writer() {
    let (server, name) = (Server::get(), unique("reads"));
    let client = Direct::connect(server.options(&name).token_sequence(name.replace('-', "_")).unwrap(), TIMEOUT).await;
    let read = async |id: u128| client.try_acquire(id, &name, Primitive::Read, id % 2 == 1).await.unwrap();
    let mut reads: Vec<_> = join_all((0..4).map(read)).await.into_iter().map(Option::unwrap).collect();
    reads.extend(join_all((4..8).map(read)).await.into_iter().map(Option::unwrap));
    let has_token: Vec<_> = reads.iter().map(|read| read.token.is_some()).collect();
    assert_eq!(has_token, [false, true].repeat(4));
    assert!(reads.iter().filter_map(|read| read.token).is_sorted_by(|one, next| one < next));

    let rival = locks(server.options("writer"));
    let lock = rival.rw_lock(&name);
    let writer = tokio::spawn(async move { lock.write().await.unwrap() });
    let waiters = async || rival.inspect(&name, Primitive::Write).await.unwrap().waiters;
    until_async("the writer waits", async || waiters().await == Some(1)).await;
    assert!(join_all((8..12).map(read)).await.iter().all(Option::is_none));

    let admin = server.admin().await;
    for read in reads {
        assert_eq!(count_locks(&admin, &name).await, 1);
        client.backend.release(&[read.hold]).await.remove(0).unwrap();
    }
    writer.await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn unsuitable_sequence_fails_only_the_fenced_attempts_on_a_lock() {
    let (server, name) = (Server::get(), unique("cached").replace('-', "_"));
    let admin = server.admin().await;
    admin.batch_execute(&format!("create sequence {name} cache 20")).await.unwrap();
    let client = Direct::connect(server.options(&name).token_sequence(&name).unwrap(), TIMEOUT).await;
    let permit = Primitive::Permit(2.try_into().unwrap());
    let attempts = join_all((0..4).map(|id| client.try_acquire(id, &name, permit, id % 2 == 0))).await;
    let results = attempts.into_iter().map(|attempt| attempt.map(|held| held.is_some()).map_err(|error| error.kind()));
    assert_eq!(Vec::from_iter(results), [Err(ErrorKind::Misconfigured), Ok(true)].repeat(2));
    assert_eq!(count_locks(&admin, &name).await, 2);
}

#[tokio::test]
async fn tokens_of_several_holds_rise_after_the_sequence_is_rewound_or_dropped() {
    let (server, name) = (Server::get(), unique("mints").replace('-', "_"));
    let client = Direct::connect(server.options(&name).token_sequence(&name).unwrap(), TIMEOUT).await;
    let holds = client.fenced_mutexes(&name).await;
    let mut last = holds.iter().filter_map(|held| held.token).max().unwrap();
    let admin = server.admin().await;
    for change in [
        "select 1".to_owned(),
        format!("alter sequence {name} restart with 5"),
        format!("drop sequence {name}"),
        // Now the sequence is ahead of the clock, so only the client knows that it goes back.
        format!("select setval('{name}',last_value+3600000000) from {name}"),
        format!("select setval('{name}',last_value-4) from {name}"),
    ] {
        value(&admin, &change).await;
        let mut tokens: Vec<_> = client.mint_each(&holds).await.into_iter().map(Result::unwrap).collect();
        tokens.sort_unstable();
        assert!(last < tokens[0] && tokens.is_sorted_by(|one, next| one < next), "{tokens:?} after {last}: {change}");
        last = tokens[tokens.len() - 1];
    }
}

/// With a limit for each, the waits of the tokens and the attempts would outlast the heartbeat.
#[tokio::test]
async fn locked_sequence_fails_only_the_parts_of_a_round_that_need_it_in_real_time() {
    const HEARTBEAT: Duration = Duration::from_secs(6);
    let (server, name) = (Server::get(), unique("blocked").replace('-', "_"));
    let client = Direct::connect(server.options(&name).token_sequence(&name).unwrap(), HEARTBEAT).await;
    // After these batches, the session has prepared its statement for fenced attempts.
    for _ in 0..4 {
        let holds: Vec<_> = client.fenced_mutexes(&name).await.into_iter().map(|held| held.hold).collect();
        assert!(client.backend.release(&holds).await.iter().all(Result::is_ok));
    }
    let mut holds = client.fenced_mutexes(&name).await;
    let released = [holds.remove(0).hold];
    let blocker = server.admin().await;
    blocker.batch_execute(&format!("begin;alter sequence {name} cache 1")).await.unwrap();

    let start = Instant::now();
    let attempt = async |id, token| client.try_acquire(id, &format!("{name}:{id}"), Primitive::Mutex, token).await;
    let release = async { (client.backend.release(&released).await.remove(0), start.elapsed()) };
    let (tokens, fenced, plain, (release, release_time)) =
        tokio::join!(client.mint_each(&holds), attempt(10, true), attempt(11, false), release);
    assert!(start.elapsed() < HEARTBEAT * 5 / 6, "{:?}", start.elapsed());
    assert!(matches!(release, Ok(Released::Free { .. })) && release_time < HEARTBEAT / 3, "{release_time:?}");
    for error in tokens.into_iter().map(Result::unwrap_err).chain([fenced.map(drop).unwrap_err()]) {
        assert_error(&error, ErrorKind::Unavailable, &["lock timeout"]);
    }
    assert!(plain.unwrap().is_some());
    assert_eq!(count_locks(&blocker, &name).await, 8);
}

#[tokio::test]
async fn one_round_trip_carries_releases_a_check_tokens_and_attempts() {
    let (server, name) = (Server::get(), unique("round").replace('-', "_"));
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let options = options_for_port(proxy.port()).application_name(&name).token_sequence(&name).unwrap();
    let client = Direct::connect(options, TIMEOUT).await;
    let mut holds = client.fenced_mutexes(&name).await;
    let permit = Primitive::Permit(1.try_into().unwrap());
    let old_permit = client.try_acquire(10, &name, permit, false).await.unwrap().unwrap();
    let released = [holds.remove(0).hold, old_permit.hold];
    // Far ahead of the clock, the sequence needs no raise.
    let admin = server.admin().await;
    value(&admin, &format!("select setval('{name}',last_value+3600000000) from {name}")).await;

    let round_trips = RoundTrips::new(ms(20));
    proxy.count_round_trips(&round_trips);
    let (new_permit, mutex, tokens, check, releases) = tokio::join!(
        client.try_acquire(11, &name, permit, false),
        client.try_acquire(12, &name, Primitive::Mutex, true),
        client.mint_each(&holds),
        client.backend.extensions().shared_reads.unwrap().confirm(&holds[0].hold),
        client.backend.release(&released),
    );
    assert_eq!(round_trips.count(), 1);
    assert!(new_permit.unwrap().is_some(), "the attempt has overtaken the release");
    assert!(mutex.unwrap().unwrap().token.is_some() && tokens.iter().all(Result::is_ok) && check.is_ok());
    assert!(releases.iter().all(|release| matches!(release, Ok(Released::Free { .. }))));
    assert_eq!(count_locks(&admin, &name).await, 9);
}

#[tokio::test]
async fn leaders_of_several_elections_share_their_round_trips() {
    let server = Server::get();
    let names = [(); 12].map(|()| unique("shard"));
    let candidate = locks(server.options("leader"));
    let mut leaderships = Vec::new();
    for name in names.iter().step_by(2) {
        leaderships.push(candidate.election(name).campaign(name).await.unwrap());
    }
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let follower = connect(options_for_port(proxy.port())).await;

    let round_trips = RoundTrips::new(ms(20));
    proxy.count_round_trips(&round_trips);
    let leaders = join_all(names.iter().map(async |name| follower.election(name).leader().await.unwrap())).await;
    for (nth, (leader, name)) in leaders.iter().zip(&names).enumerate() {
        assert_eq!(leader.as_ref().map(|leader| leader.value()), (nth % 2 == 0).then_some(name.as_str()));
    }
    assert!(round_trips.count() <= 6, "{}", round_trips.count());
}
