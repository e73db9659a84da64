//! Tests how attempts use and share sessions, on a simulated database.

use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use pilotman_core::backend::{Backend, BoxFuture, Environment, Extensions, Prepared};
use pilotman_core::clock::{Alarm, Clock, ManualClock, Time};
use pilotman_core::{
    Capabilities, Error, ErrorKind, Guard, HoldState, Lock, LockOptions, Locks, Result, Target, Waiting,
};
use pilotman_session::{Attempted, Driver, Granted, QueueTimer, Request, Session, SessionOptions, Sessions, Stop};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A lock name, which also tells the database how to answer.
#[derive(Clone)]
struct Name(String);

impl Request for Name {
    type Key = String;

    fn key(&self) -> &String {
        &self.0
    }

    fn can_join(&self, _: &Self) -> bool {
        self.0.ends_with("joins")
    }

    fn needs_token(&self) -> bool {
        self.0.starts_with("fenced")
    }
}

/// Grants every attempt, except on the names `elsewhere` and `hangs`. Answers a name that starts with `slow` only
/// when the test adds a permit to `slow_answers`. Grants `reply-lost` once, without a reply, and keeps its waiters
/// waiting. Refuses `fenced-hangs` after two attempts that hang. Ignores the first attempt on `silent-once`. Refuses
/// every other wait. Has lost `vanishes` by the time of its release. Closes a connection as it grants `closes`.
/// One session can have several holds only of a name that ends in `joins`.
#[derive(Debug)]
struct Database {
    logins: AtomicUsize,
    hung_statements: AtomicUsize,
    releases: AtomicUsize,
    slow_answers: Semaphore,
    shares_sessions: AtomicBool,
    /// Each login takes one permit.
    login_answers: Semaphore,
    /// Each ping takes one permit.
    ping_answers: Semaphore,
    /// Each permit closes one connection.
    closings: Semaphore,
}

/// Both the driver and its sessions.
#[derive(Debug, Clone)]
struct Client(Arc<Database>);

impl Driver for Client {
    type Session = Self;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<Self>> {
        self.0.logins.fetch_add(1, Ordering::SeqCst);
        Box::pin(async {
            self.0.login_answers.acquire().await.unwrap().forget();
            Ok(self.clone())
        })
    }

    fn shares_sessions(&self) -> bool {
        self.0.shares_sessions.load(Ordering::SeqCst)
    }
}

impl Session for Client {
    type Request = Name;
    type Cookie = ();

    async fn try_lock(&mut self, name: &Name, _: &[()]) -> Result<Attempted<()>> {
        if name.0.starts_with("slow") {
            self.0.slow_answers.acquire().await.unwrap().forget();
        }
        if name.0 == "closes" {
            self.0.closings.add_permits(1);
        }
        match name.0.as_str() {
            "elsewhere" => Ok(Attempted::Elsewhere),
            "reply-lost" if self.0.hung_statements.load(Ordering::SeqCst) > 0 => Ok(Attempted::Contended),
            "fenced-hangs" if self.0.hung_statements.load(Ordering::SeqCst) > 1 => Ok(Attempted::Contended),
            "silent-once" if self.0.hung_statements.load(Ordering::SeqCst) > 0 => {
                Ok(Attempted::Granted(Granted { cookie: (), token: None }))
            }
            "hangs" | "reply-lost" | "fenced-hangs" | "silent-once" => {
                self.0.hung_statements.fetch_add(1, Ordering::SeqCst);
                pending().await
            }
            _ => Ok(Attempted::Granted(Granted { cookie: (), token: name.needs_token().then_some(1) })),
        }
    }

    async fn lock(&mut self, name: &Name, _: Stop) -> Result<Option<Granted<()>>> {
        if name.0 == "reply-lost" {
            return pending().await;
        }
        Err(Error::misconfigured("refused for a test"))
    }

    async fn unlock(&mut self, holds: &[(Name, ())]) -> Result<Vec<bool>> {
        self.0.releases.fetch_add(holds.len(), Ordering::SeqCst);
        Ok(holds.iter().map(|(name, ())| name.0 != "vanishes").collect())
    }

    async fn mint(&mut self, _: &Name) -> Result<u64> {
        Err(Error::unsupported("no tokens"))
    }

    async fn ping(&mut self) -> Result<()> {
        self.0.ping_answers.acquire().await.unwrap().forget();
        Ok(())
    }

    fn is_usable(&self) -> bool {
        true
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        let database = self.0.clone();
        Box::pin(async move { database.closings.acquire().await.unwrap().forget() })
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    async fn end(self) {}
}

#[derive(Debug)]
struct Simulated {
    sessions: Sessions<Client>,
}

impl Backend for Simulated {
    fn kind(&self) -> &'static str {
        "simulated"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        (capabilities.mutex, capabilities.rw_lock, capabilities.waiting) = (true, true, Waiting::Queue);
        capabilities.semaphore = true;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.shared_reads = Some(&self.sessions);
        extensions
    }

    fn start(&self, environment: Environment) {
        self.sessions.start(environment);
    }

    fn prepare(&self, target: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(Name(target.name.to_string())))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.to_string())
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }

    pilotman_session::delegate_to_sessions!(Name);
}

/// Returns locks that run on the test's runtime, and whose time stands still until the test advances it.
fn simulate() -> (Locks, Arc<Database>, Arc<ManualClock>) {
    simulate_with_heartbeat(Duration::from_millis(100))
}

fn simulate_with_heartbeat(heartbeat: Duration) -> (Locks, Arc<Database>, Arc<ManualClock>) {
    let clock = ManualClock::new();
    let (locks, database) = simulate_on(clock.clone(), heartbeat);
    (locks, database, clock)
}

fn simulate_on(clock: Arc<dyn Clock>, heartbeat: Duration) -> (Locks, Arc<Database>) {
    let database = Database {
        logins: 0.into(),
        hung_statements: 0.into(),
        releases: 0.into(),
        slow_answers: Semaphore::new(0),
        shares_sessions: true.into(),
        login_answers: Semaphore::new(1000),
        ping_answers: Semaphore::new(1000),
        closings: Semaphore::new(0),
    };
    let database = Arc::new(database);
    let mut options = SessionOptions::default();
    options.heartbeat = heartbeat;
    let backend = Simulated { sessions: Sessions::new(Client(database.clone()), options).unwrap() };
    (Locks::builder(backend).clock(clock).runtime(tokio::runtime::Handle::current()).build(), database)
}

/// Lets the tasks of the test's runtime run.
async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn attempt_gives_up_after_three_useless_logins() {
    let (locks, database, _) = simulate();
    let error = tokio::time::timeout(TIMEOUT, locks.mutex("elsewhere").try_acquire()).await.unwrap().unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("read-only server"), "{error}");
    assert_eq!(database.logins.load(Ordering::SeqCst), 1 + 3, "the first session, and three more");
}

#[tokio::test]
async fn statement_that_hangs_is_retried_on_sessions_without_holds() {
    let (locks, database, clock) = simulate();
    // These reads can't share a session.
    let (mut reads, shared) = (Vec::new(), locks.rw_lock("shared"));
    for _ in 0..4 {
        reads.push(shared.try_read().await.unwrap().unwrap());
    }
    let waiter = tokio::spawn(async move { locks.mutex("hangs").acquire().await.map(drop) });
    for _ in 0..70 {
        settle().await;
        clock.advance(Duration::from_millis(10));
    }
    tokio::time::timeout(TIMEOUT, waiter).await.unwrap().unwrap().unwrap_err();
    assert_eq!(database.hung_statements.load(Ordering::SeqCst), 4);
    let lost = reads.iter().filter(|read| read.state() == HoldState::Lost).count();
    assert_eq!(lost, 2, "one session for the caller's own attempt, and one for the attempt before the wait");
}

/// The short heartbeat ends the silent session during the call, and the attempt is repeated on another one.
#[tokio::test]
async fn own_grant_without_a_reply_is_not_contention() {
    let mut wrong = Vec::new();
    for (heartbeat, limit) in [(1, 0), (1, 3), (5, 3)] {
        // With an open session, the first attempt runs in the caller's task.
        for is_open in [false, true] {
            let (locks, _, clock) = simulate_with_heartbeat(Duration::from_secs(heartbeat));
            if is_open {
                locks.mutex("other").acquire().await.unwrap().release().await.unwrap();
            }
            let mutex = locks.mutex("reply-lost");
            let call = tokio::spawn(async move { mutex.try_acquire_for(Duration::from_secs(limit)).await });
            for _ in 0..310 {
                settle().await;
                clock.advance(Duration::from_millis(10));
            }
            let result = tokio::time::timeout(TIMEOUT, call).await.unwrap().unwrap();
            if !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable) {
                wrong.push((heartbeat, limit, is_open, result));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[tokio::test]
async fn attempt_whose_token_hangs_fails_and_names_the_token_table() {
    // With an open session, the first attempt runs in the caller's task, and the engine repeats it.
    for (is_open, hung_statements) in [(false, 1), (true, 2)] {
        let (locks, database, clock) = simulate();
        if is_open {
            locks.mutex("fenced").acquire().await.unwrap().release().await.unwrap();
        }
        let call = tokio::spawn(async move { locks.mutex("fenced-hangs").try_acquire().await.map(drop) });
        for _ in 0..310 {
            settle().await;
            clock.advance(Duration::from_millis(10));
        }
        let error = tokio::time::timeout(TIMEOUT, call).await.unwrap().unwrap().unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("token table"), "{error}");
        assert_eq!(database.hung_statements.load(Ordering::SeqCst), hung_statements);
    }
}

#[tokio::test]
async fn wait_outlasts_one_silent_connection() {
    for (shares_sessions, is_open) in [(false, false), (false, true), (true, false), (true, true)] {
        let (locks, database, clock) = simulate();
        database.shares_sessions.store(shares_sessions, Ordering::SeqCst);
        if is_open {
            locks.mutex("other").acquire().await.unwrap().release().await.unwrap();
        }
        let call = tokio::spawn(async move { locks.mutex("silent-once").acquire().await.map(drop) });
        for _ in 0..50 {
            settle().await;
            clock.advance(Duration::from_millis(10));
        }
        let result = tokio::time::timeout(TIMEOUT, call).await.unwrap().unwrap();
        assert!(result.is_ok(), "shares sessions: {shares_sessions}, open: {is_open}: {result:?}");
        assert_eq!(database.hung_statements.load(Ordering::SeqCst), 1);
    }
}

#[tokio::test]
async fn release_overtakes_queued_attempts() {
    let (locks, database, _) = simulate();
    let guard = locks.mutex("held").try_acquire().await.unwrap().unwrap();
    let attempt = |index| {
        let mutex = locks.mutex(format!("slow-{index}"));
        tokio::spawn(async move { mutex.try_acquire().await })
    };
    let attempts: Vec<_> = (0..4).map(attempt).collect();
    settle().await;
    let release = tokio::spawn(guard.release());
    settle().await;
    database.slow_answers.add_permits(1);
    settle().await;
    assert_eq!(attempts.iter().filter(|attempt| attempt.is_finished()).count(), 1);
    assert!(release.is_finished(), "the release should wait only for the statement that was running");
    assert!(matches!(release.await.unwrap(), Ok(pilotman_core::Release::Released)));
}

#[tokio::test]
async fn release_overtakes_queued_attempts_after_one_is_abandoned() {
    let (locks, database, _) = simulate();
    let guard = locks.mutex("held").try_acquire().await.unwrap().unwrap();
    let attempt = |index| {
        let mutex = locks.mutex(format!("slow-{index}"));
        tokio::spawn(async move { mutex.try_acquire().await })
    };
    let attempts: Vec<_> = (0..4).map(attempt).collect();
    settle().await;
    attempts[3].abort();
    settle().await;
    let release = tokio::spawn(guard.release());
    settle().await;
    database.slow_answers.add_permits(1);
    settle().await;
    assert!(release.is_finished(), "the release should wait only for the statement that was running");
}

#[tokio::test]
async fn abandoned_grant_is_released_ahead_of_queued_attempts() {
    let (locks, database, _) = simulate();
    let _guard = locks.mutex("held").try_acquire().await.unwrap().unwrap();
    let attempt = |index| {
        let mutex = locks.mutex(format!("slow-{index}"));
        tokio::spawn(async move { mutex.try_acquire().await })
    };
    let attempts: Vec<_> = (0..4).map(attempt).collect();
    settle().await;
    attempts[0].abort();
    settle().await;
    database.slow_answers.add_permits(1);
    settle().await;
    assert_eq!(database.releases.load(Ordering::SeqCst), 1);
}

/// In a line, the later logins on a slow network would outlast the operation timeout.
#[tokio::test]
async fn holds_that_need_their_own_sessions_log_in_side_by_side() {
    let max_sessions = SessionOptions::default().max_sessions;
    for count in [7, max_sessions + 5] {
        let (locks, database, _) = simulate();
        database.shares_sessions.store(false, Ordering::SeqCst);
        database.login_answers.forget_permits(usize::MAX);
        let attempt = |index| {
            let mutex = locks.mutex(format!("free-{index}"));
            tokio::spawn(async move { mutex.try_acquire().await })
        };
        let (attempts, sessions) = ((0..count).map(attempt).collect::<Vec<_>>(), count.min(max_sessions));
        for (expected_logins, answers) in [(1, 1), (sessions, count)] {
            settle().await;
            assert_eq!(database.logins.load(Ordering::SeqCst), expected_logins);
            database.login_answers.add_permits(answers);
        }
        let mut guards = Vec::new();
        for attempt in attempts {
            guards.extend(tokio::time::timeout(TIMEOUT, attempt).await.unwrap().unwrap().ok().flatten());
        }
        assert_eq!((guards.len(), database.logins.load(Ordering::SeqCst)), (sessions, sessions));
    }
}

#[tokio::test]
async fn silent_session_keeps_its_holds_for_nearly_two_heartbeats_unless_they_are_long() {
    for (heartbeat, lost_after_millis) in [(1, 1950), (5, 9750), (6, 9750), (15, 24_000)] {
        let (locks, database, clock) = simulate_with_heartbeat(Duration::from_secs(heartbeat));
        database.ping_answers.forget_permits(usize::MAX);
        let guard = locks.mutex("held").acquire().await.unwrap();
        let millis = millis_until_lost(&guard, &clock, drop).await;
        assert_eq!(millis, lost_after_millis, "with a heartbeat of {heartbeat} s");
    }
}

/// Returns after how many milliseconds the guard loses its lock. `at` is called for each step of the clock.
async fn millis_until_lost(guard: &Guard, clock: &ManualClock, mut at: impl FnMut(u64)) -> u64 {
    let mut millis = 0;
    while guard.state() == HoldState::Held && millis < 60_000 {
        clock.advance(Duration::from_millis(50));
        millis += 50;
        at(millis);
        settle().await;
    }
    millis
}

#[tokio::test]
async fn silence_counts_from_the_last_request_that_was_answered() {
    let (locks, database, clock) = simulate_with_heartbeat(Duration::from_secs(5));
    database.ping_answers.forget_permits(usize::MAX);
    let guard = locks.mutex("held").acquire().await.unwrap();
    // The first ping goes out after 2.5 s.
    let answer_late = |millis| database.ping_answers.add_permits(usize::from(millis == 3000));
    assert_eq!(millis_until_lost(&guard, &clock, answer_late).await, 2500 + 9750);
}

#[tokio::test]
async fn ping_gets_no_extra_time_while_a_release_waits() {
    let (locks, database, clock) = simulate_with_heartbeat(Duration::from_secs(5));
    database.ping_answers.forget_permits(usize::MAX);
    let guard = locks.mutex("held").acquire().await.unwrap();
    let mut other = locks.mutex("other").try_acquire().await.unwrap();
    let release = |millis| drop(other.take_if(|_| millis == 3000));
    assert_eq!(millis_until_lost(&guard, &clock, release).await, 2500 + 5500);
}

#[tokio::test]
async fn release_reports_a_lock_that_the_server_no_longer_had() {
    let (locks, ..) = simulate();
    let kept = locks.mutex("held").acquire().await.unwrap();
    let vanished = locks.mutex("vanishes").acquire().await.unwrap();
    let (kept, vanished) = tokio::join!(kept.finish(), vanished.finish());
    kept.unwrap();
    assert_eq!(vanished.expect_err("the loss went unnoticed").kind(), ErrorKind::Lost);
}

/// The holder only waits for the loss. Asking for the guard's state would reveal it too.
#[tokio::test]
async fn session_that_ends_before_its_holder_listens_is_reported() {
    let (locks, ..) = simulate();
    let guard = locks.mutex("closes").try_acquire().await.unwrap().unwrap();
    settle().await;
    let loss = tokio::spawn(guard.lost());
    settle().await;
    assert!(loss.is_finished(), "the holder wasn't told");
}

#[tokio::test]
async fn end_of_a_session_is_reported_to_all_its_holders() {
    let (locks, database, _) = simulate();
    let mut guards = Vec::new();
    for name in ["a", "b", "c"] {
        guards.push(locks.mutex(name).try_acquire().await.unwrap().unwrap());
    }
    let losses: Vec<_> = guards.iter().map(|guard| tokio::spawn(guard.lost())).collect();
    settle().await;
    assert_eq!(database.logins.load(Ordering::SeqCst), 1);
    database.closings.add_permits(1);
    settle().await;
    assert!(losses.iter().all(tokio::task::JoinHandle::is_finished), "a holder wasn't told");
}

/// Starts callers of a lock whose name is `slow-joins`, on an open session.
async fn start_crowd(locks: &Locks, lock: &Lock, size: usize) -> Vec<JoinHandle<Guard>> {
    locks.mutex("other").acquire().await.unwrap().finish().await.unwrap();
    let mut crowd = Vec::new();
    for lock in vec![lock.clone(); size] {
        crowd.push(tokio::spawn(async move { lock.acquire().await.unwrap() }));
        settle().await;
    }
    crowd
}

/// Answers this many slow attempts, one after another.
async fn answer(database: &Database, attempts: usize) {
    for _ in 0..attempts {
        database.slow_answers.add_permits(1);
        settle().await;
    }
}

#[tokio::test]
async fn crowd_of_readers_joins_the_lock_queue_and_shares_a_grant() {
    for (size, served) in [(8, 3), (20, 20)] {
        let (locks, database, _) = simulate();
        let crowd = start_crowd(&locks, locks.rw_lock("slow-joins").reader(), size).await;
        answer(&database, 3).await;
        assert_eq!(crowd.iter().filter(|reader| reader.is_finished()).count(), served);
    }
}

#[tokio::test]
async fn crowd_at_a_semaphore_hands_its_permits_off_in_order() {
    let (locks, database, _) = simulate();
    let crowd = start_crowd(&locks, &locks.semaphore("slow-joins", 100), 12).await;
    answer(&database, 1).await;
    for caller in crowd {
        assert!(caller.is_finished());
        drop(caller.await.unwrap());
        settle().await;
    }
}

#[tokio::test]
async fn check_of_a_shared_hold_asks_the_server_and_goes_before_attempts() {
    let (locks, database, _) = simulate();
    let mut crowd = start_crowd(&locks, locks.rw_lock("slow-joins").reader(), 20).await;
    answer(&database, 3).await;
    let sharer = crowd.pop().unwrap().await.unwrap();
    let _attempts = ["slow-1", "slow-2"].map(|name| {
        let mutex = locks.mutex(name);
        tokio::spawn(async move { mutex.try_acquire().await })
    });
    settle().await;

    database.ping_answers.forget_permits(usize::MAX);
    let release = tokio::spawn(sharer.finish());
    settle().await;
    answer(&database, 1).await;
    assert!(!release.is_finished(), "the server hasn't answered");
    database.ping_answers.add_permits(1);
    settle().await;
    assert!(release.is_finished(), "the check waits behind an attempt");
    release.await.unwrap().unwrap();
}

/// The test's runtime runs no task while the clock advances, as if a driver's line had met a blocked log.
#[tokio::test]
async fn holder_is_told_if_the_task_of_its_session_no_longer_runs() {
    for (heartbeat, lost_after) in [(1, 10), (5, 10), (15, 30)] {
        let (locks, database, clock) = simulate_with_heartbeat(Duration::from_secs(heartbeat));
        let guard = locks.mutex("held").acquire().await.unwrap();
        let mut lost = std::pin::pin!(guard.lost());
        let mut context = Context::from_waker(Waker::noop());
        let mut seconds = 0;
        while lost.as_mut().poll(&mut context).is_pending() && seconds < 60 {
            clock.advance(Duration::from_secs(1));
            seconds += 1;
        }
        assert_eq!(seconds, lost_after, "with a heartbeat of {heartbeat} s");

        // The session must end too, or the server would keep its lock.
        let sessions = Arc::strong_count(&database);
        settle().await;
        assert!(Arc::strong_count(&database) < sessions);
    }
}

/// A clock whose alarms can fire late, as they do when a suspended process resumes.
#[derive(Debug)]
struct Suspendable {
    inner: Arc<ManualClock>,
    resumed_at: AtomicU64,
}

impl Clock for Suspendable {
    fn now(&self) -> Time {
        self.inner.now().max(Time::from_nanos(self.resumed_at.load(Ordering::SeqCst)))
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        self.inner.arm(at, waker)
    }

    fn disarm(&self, alarm: Alarm) {
        self.inner.disarm(alarm);
    }
}

#[tokio::test]
async fn suspended_process_keeps_a_session_that_still_answers() {
    let clock = Arc::new(Suspendable { inner: ManualClock::new(), resumed_at: 0.into() });
    let (locks, _) = simulate_on(clock.clone(), Duration::from_secs(5));
    let guard = locks.mutex("held").acquire().await.unwrap();
    for suspensions in [&[9][..], &[10], &[600], &[5, 600]] {
        for suspension in suspensions.iter().copied().map(Duration::from_secs) {
            clock.resumed_at.store(clock.now().after(suspension).as_nanos(), Ordering::SeqCst);
            clock.inner.advance(suspension);
        }
        assert_eq!(millis_until_lost(&guard, &clock.inner, drop).await, 60_000, "after {suspensions:?} s");
    }
}
