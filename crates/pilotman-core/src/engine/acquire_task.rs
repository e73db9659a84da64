//! The task that acquires a lock for the first waiter in its queue. Each queue has at most one such task, and only
//! while it has waiters.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
use super::budget::{Call, CallKind};
use super::lock_queue::Waiter;
use super::ownership::send_grant;
use super::select::{Either, either};
use super::wait_group::Pending;
use super::{LockQueue, Ownership};
use crate::backend::{Attempt, Grant, Outcome, SHORT_OUTAGE, Watch, next_pause};
use crate::clock::{Sleep, Time};
use crate::{Error, ErrorKind, Result, Waiting};

/// The default of [`Capabilities::min_poll_interval`](crate::Capabilities::min_poll_interval).
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A wait counts as established once it has run this long and has found the lock taken.
const ESTABLISHED_AFTER: Duration = Duration::from_millis(100);

/// Spawns the acquire task after the queue has returned `TaskAction::Start`.
pub(super) fn start(lock_queue: &Arc<LockQueue>) {
    let task =
        AcquireTask { _pending: lock_queue.engine.releaser.begin(), lock_queue: lock_queue.clone(), ended: false };
    if let Err(error) = lock_queue.engine.spawn(task.run()) {
        lock_queue.queue().task_died();
        lock_queue.fail_all_waiters(&error);
    }
}

/// Makes one attempt on the I/O thread for a caller that does not wait.
pub(super) async fn attempt_once(mut attempt_guard: AttemptGuard, mut waiter: Waiter) {
    let lock_queue = attempt_guard.lock_queue().clone();
    let answer = match attempt_guard.try_once(Some(&mut waiter)).await {
        Ok(None) => return,
        Ok(Some((Outcome::Granted(grant), sent))) => {
            attempt_guard.granted().and_then(|attempt| lock_queue.grant(attempt, grant, sent).map(Some))
        }
        Ok(Some((Outcome::Contended { .. }, _))) => {
            attempt_guard.disarm();
            Ok(None)
        }
        Err(error) => {
            attempt_guard.abandon(&error).await;
            Err(error)
        }
    };
    waiter.send(answer);
}

/// Makes an extra attempt while other tasks are already waiting. A grant normally goes to the first waiter. The
/// `caller`, if there is one, gets the grant in two cases: all waiters arrived after the caller, or the lock is being
/// left free for non-waiting attempts (a *free turn*).
pub(super) async fn attempt_behind_waiters(
    lock_queue: &Arc<LockQueue>,
    mut caller: Option<&mut Waiter>,
) -> Result<Option<Ownership>> {
    let arrived_at = caller.as_ref().map_or(Time::NEVER, |caller| caller.since);
    loop {
        let mut attempt = AttemptGuard::new(lock_queue, false);
        let (grant, sent) = match attempt.try_once(caller.as_deref_mut()).await {
            Ok(None) => return Ok(None),
            Ok(Some((Outcome::Granted(grant), sent))) => (grant, sent),
            Ok(Some((Outcome::Contended { .. }, _))) => {
                attempt.disarm();
                return Ok(None);
            }
            Err(error) => {
                attempt.abandon(&error).await;
                return Err(error);
            }
        };
        let attempt = attempt.granted()?;
        let is_first = lock_queue.queue().first_waiter().is_some_and(|waiter| waiter.since > arrived_at);
        let waiter = match is_first || lock_queue.engine.backend.is_left_free(&lock_queue.spec) {
            true => {
                lock_queue.queue().grant_ahead_of_waiters();
                None
            }
            false => lock_queue.queue().grant_ticketed(),
        };
        // The acquire task may no longer be needed.
        lock_queue.changed.notify_one();
        let ownership = lock_queue.grant(attempt, grant, sent);
        let Some(waiter) = waiter else { return ownership.map(Some) };
        let failure = ownership.as_ref().err().filter(|_| caller.is_some()).cloned();
        send_grant(lock_queue, waiter, ownership, sent);
        failure.map_or(Ok(()), Err)?;
        // An earlier waiter got the grant, but a shared lock may have room for the caller too.
        if caller.is_none() || lock_queue.is_held_here() {
            return Ok(None);
        }
    }
}

/// A running acquire task. If it panics or its runtime shuts down, its waiters get an error.
struct AcquireTask {
    lock_queue: Arc<LockQueue>,
    _pending: Pending,
    ended: bool,
}

/// The result of a *round*: one wait at the backend, under one attempt id.
enum Round {
    /// The grant, and when its request was sent.
    Granted(Grant, Time),
    /// Nobody needs the acquire task any longer.
    Unwanted,
}

impl AcquireTask {
    async fn run(mut self) {
        let clock = self.lock_queue.engine.clock.clone();
        let began = clock.now();
        // The wait may be established already, behind a holder of this process whose hold the outage has just ended.
        let waits_since = self.lock_queue.queue().first_waiter().map_or(began, |waiter| waiter.since);
        let is_established =
            began.since(waits_since) >= ESTABLISHED_AFTER && self.lock_queue.was_contended_since(waits_since);
        let mut retry_until = if is_established { began.after(SHORT_OUTAGE) } else { Time::ZERO };
        let mut pause = self.min_poll_interval();
        loop {
            if !self.lock_queue.queue().needs_task() {
                self.ended = true;
                return;
            }
            if let Some(until) = self.lock_queue.yields_until(&*clock) {
                // The waiters may leave during the pause, so check again whether the task is needed.
                either(pin!(Sleep::until(clock.clone(), until)), pin!(self.lock_queue.changed.notified())).await;
                continue;
            }
            let round_began = clock.now();
            // Unless the round ends in a grant, the `AttemptGuard` abandons the attempt. That removes whatever the
            // attempt has left at the backend: a hold, a queue entry, or a helper lock taken in order to wait.
            let mut attempt = AttemptGuard::new(&self.lock_queue, true);
            let round = match self.lock_queue.engine.capabilities.waiting {
                Waiting::Queue => self.enqueue(attempt.get()).await.inspect_err(|error| {
                    attempt.restart_timeout();
                    if !error.has_no_effect() {
                        attempt.begin_request();
                    }
                }),
                Waiting::Watch | Waiting::Poll => self.watch_or_poll(&mut attempt).await,
            };
            match round {
                Ok(Round::Granted(grant, sent)) => match attempt.granted() {
                    Ok(attempt) => self.deliver(attempt, grant, sent),
                    Err(error) => self.lock_queue.fail_all_waiters(&error),
                },
                Ok(Round::Unwanted) => {}
                Err(error) => {
                    let now = clock.now();
                    // An established wait survives a short outage. Outages include a wait that the server cancelled, a
                    // killed session and a server shutdown.
                    if now.since(round_began) >= ESTABLISHED_AFTER && self.lock_queue.is_contended_since(began) {
                        retry_until = now.after(SHORT_OUTAGE);
                    }
                    let until = if self.lock_queue.should_retry(&error) { Time::NEVER } else { retry_until };
                    match error.is_outage() && now < until {
                        true => {
                            self.lock_queue.note_failure(error.clone());
                            attempt.abandon_in_background(&error);
                            self.wait_out_outage(until, &mut pause).await;
                        }
                        false => self.fail(attempt, &error, round_began).await,
                    }
                }
            }
        }
    }

    /// Retries until the backend replies, so that the wait can resume. Fails all waiters once `until` has passed.
    async fn wait_out_outage(&self, until: Time, pause: &mut Duration) {
        let (lock_queue, clock) = (&self.lock_queue, &self.lock_queue.engine.clock);
        loop {
            *pause = self.next_pause(*pause);
            either(pin!(Sleep::new(clock.clone(), *pause)), pin!(lock_queue.changed.notified())).await;
            if !self.needs_grant() {
                return;
            }
            match attempt_behind_waiters(lock_queue, None).await {
                // The call returns a hold only if no waiter took the grant. Drop such a hold to release it.
                Ok(unwanted) => return drop(unwanted),
                Err(error) if error.is_outage() && clock.now() < until => lock_queue.note_failure(error),
                Err(error) => return lock_queue.fail_all_waiters(&error),
            }
        }
    }

    /// Abandons the attempt, then sends `error` to the waiters. Waiters that arrived while the attempt was already
    /// failing stay queued and get a new attempt.
    async fn fail(&self, attempt: AttemptGuard, error: &Error, round_began: Time) {
        let engine = &self.lock_queue.engine;
        // Assume that the failing request was sent one request timeout ago, but not before the round began.
        let failing_since = engine.clock.now().before(self.lock_queue.spec.operation_timeout()).max(round_began);
        let waiters = self.lock_queue.queue().drain_while(|waiter| waiter.since <= failing_since);
        match error.has_no_effect() {
            // The attempt got no hold, but might still have a queue entry or a helper lock at the backend.
            true => attempt.abandon_in_background(error),
            false => attempt.abandon(error).await,
        }
        self.lock_queue.fail_waiters(waiters, error);
    }

    /// Passes a grant to the first waiter, or releases it if no waiter is left.
    fn deliver(&self, attempt: Attempt, grant: Grant, sent: Time) {
        let waiter = self.lock_queue.queue().grant_ticketed();
        let answer = self.lock_queue.grant(attempt, grant, sent);
        match waiter {
            Some(waiter) => send_grant(&self.lock_queue, waiter, answer, sent),
            None => drop(answer),
        }
    }

    /// Returns whether a waiter is left and this process has room for another hold.
    fn needs_grant(&self) -> bool {
        self.lock_queue.queue().needs_grant()
    }

    async fn enqueue(&self, attempt: &Attempt) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        let call = Call::new(&engine.pace, CallKind::Unlimited, attempt.spec.operation_timeout());
        let _reports = engine.report_contention_to(lock_queue, attempt.id, &call);
        let sent = engine.clock.now();
        let mut granted = pin!(call.scope(engine.backend.enqueue(attempt)));
        loop {
            match either(granted.as_mut(), pin!(lock_queue.changed.notified())).await {
                Either::First(granted) => {
                    let grant = granted?;
                    if !lock_queue.was_contended_since(sent) {
                        call.measure();
                    }
                    return Ok(Round::Granted(grant, sent));
                }
                Either::Second(()) if self.needs_grant() => {}
                Either::Second(()) => return Ok(Round::Unwanted),
            }
        }
    }

    /// Repeats the attempt each time the watch fires or the poll interval elapses.
    async fn watch_or_poll(&self, attempt: &mut AttemptGuard) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        // With a local backend, the caller has just tried and failed, so watch right away. With a remote backend, try
        // once before paying for a watch.
        let mut watch = if engine.adapter.waiters_have_tried { self.watch(attempt.get()).await? } else { None };
        let can_watch = engine.capabilities.waiting == Waiting::Watch;
        let mut pause = self.min_poll_interval();
        loop {
            let retry_after = match attempt.try_once(None).await? {
                None => return Ok(Round::Unwanted),
                Some((Outcome::Granted(grant), sent)) => return Ok(Round::Granted(grant, sent)),
                Some((Outcome::Contended { retry_after }, _)) => retry_after,
            };
            lock_queue.log_first_waiter();
            // A new watch misses earlier changes, so try again right after creating it.
            if can_watch && watch.is_none() {
                watch = self.watch(attempt.get()).await?;
                continue;
            }
            let until = match &watch {
                Some(_) => retry_after.map_or(Time::NEVER, |after| engine.clock.now().after(after)),
                None => {
                    pause = self.next_pause(pause);
                    engine.clock.now().after(retry_after.map_or(pause, |after| pause.min(after)))
                }
            };
            let mut timer = pin!(Sleep::until(engine.clock.clone(), until));
            loop {
                let changed = async {
                    match &mut watch {
                        Some(watch) => watch.changed().await,
                        None => std::future::pending().await,
                    }
                };
                let woken = pin!(async {
                    either(pin!(changed), timer.as_mut()).await;
                });
                match either(woken, pin!(lock_queue.changed.notified())).await {
                    Either::First(()) => break,
                    Either::Second(()) if self.needs_grant() => {}
                    Either::Second(()) => return Ok(Round::Unwanted),
                }
            }
            if !self.needs_grant() {
                return Ok(Round::Unwanted);
            }
        }
    }

    async fn watch(&self, attempt: &Attempt) -> Result<Option<Box<dyn Watch>>> {
        if self.lock_queue.engine.capabilities.waiting != Waiting::Watch {
            return Ok(None);
        }
        let engine = &self.lock_queue.engine;
        engine.with_timeout(&attempt.spec, engine.backend.watch(attempt)).await.map(Some)
    }

    fn min_poll_interval(&self) -> Duration {
        self.lock_queue.engine.capabilities.min_poll_interval.unwrap_or(MIN_POLL_INTERVAL)
    }

    fn next_pause(&self, last: Duration) -> Duration {
        let random = self.lock_queue.engine.random.next();
        next_pause(random, last, self.min_poll_interval(), self.lock_queue.max_poll_interval())
    }
}

impl Drop for AcquireTask {
    fn drop(&mut self) {
        if !self.ended {
            self.lock_queue.queue().task_died();
            let error = if std::thread::panicking() {
                Error::new(ErrorKind::Internal, "the backend panicked")
            } else {
                Error::new(ErrorKind::Closed, "the backend's runtime has shut down")
            };
            self.lock_queue.fail_all_waiters(&error);
        }
    }
}
