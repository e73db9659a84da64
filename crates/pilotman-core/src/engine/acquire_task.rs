//! Asks the backend on behalf of the first waiter of a lock queue. Per lock queue there is one acquire task at most, and none while
//! nobody waits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
use super::lock_queue::Waiter;
use super::select::{Either, either};
use super::under_way::Pending;
use super::{LockQueue, Ownership};
use crate::backend::{Attempt, Grant, Outcome, Watch, next_pause, operation_limit};
use crate::clock::{Sleep, Time};
use crate::{Error, ErrorKind, Result, Waiting};

/// The first pause between attempts where waiting is polling.
const POLL_FIRST: Duration = Duration::from_millis(10);
/// A wait that was under way outlasts an outage of this length: the restart of a server, say.
const SHORT_OUTAGE: Duration = Duration::from_secs(5);
/// A wait that fails before this time was not under way yet.
const BEGUN: Duration = Duration::from_millis(100);

/// Starts the acquire task of a lock queue whose queue said so.
pub(super) fn start(lock_queue: &Arc<LockQueue>) {
    let task =
        AcquireTask { _pending: lock_queue.engine.releaser.begin(), lock_queue: lock_queue.clone(), ended: false };
    if let Err(error) = lock_queue.engine.spawn(task.run()) {
        lock_queue.queue().task_died();
        lock_queue.refuse(&error);
    }
}

/// One attempt on the I/O thread for a caller that does not wait.
pub(super) async fn attempt_once(mut open: AttemptGuard, waiter: Waiter) {
    let lock_queue = open.lock_queue().clone();
    let answer = match open.ask().await {
        Ok((Outcome::Granted(grant), sent)) => {
            open.granted().and_then(|attempt| lock_queue.grant(attempt, grant, sent).map(Some))
        }
        Ok((Outcome::Contended { .. }, _)) => {
            open.settled();
            Ok(None)
        }
        Err(error) => {
            open.abandon(&error).await;
            Err(error)
        }
    };
    waiter.send(answer);
}

/// One attempt of a process whose waiters ask the backend already. If it is granted something, the first of them gets it;
/// if none is left, the caller does.
pub(super) async fn attempt_behind(lock_queue: &Arc<LockQueue>) -> Result<Option<Ownership>> {
    let mut attempt = AttemptGuard::new(lock_queue, false);
    let (grant, sent) = match attempt.ask().await {
        Ok((Outcome::Granted(grant), sent)) => (grant, sent),
        Ok((Outcome::Contended { .. }, _)) => {
            attempt.settled();
            return Ok(None);
        }
        Err(error) => {
            attempt.abandon(&error).await;
            return Err(error);
        }
    };
    let attempt = attempt.granted()?;
    let waiter = match lock_queue.engine.backend.is_left_free(&lock_queue.spec) {
        true => {
            lock_queue.queue().grant_past();
            None
        }
        false => lock_queue.queue().grant(),
    };
    // The acquire task may no longer be wanted.
    lock_queue.changed.notify_one();
    let ownership = lock_queue.grant(attempt, grant, sent);
    match waiter {
        Some(waiter) => {
            waiter.send(ownership.map(Some));
            Ok(None)
        }
        None => ownership.map(Some),
    }
}

/// An acquire task that is running. If it ends out of turn (a panic, a runtime that is shut down), its waiters are told.
struct AcquireTask {
    lock_queue: Arc<LockQueue>,
    _pending: Pending,
    ended: bool,
}

/// How one wait for the backend ended.
enum Round {
    Granted(Grant, Time),
    /// Nobody needs the acquire task any longer.
    Unwanted,
}

impl AcquireTask {
    async fn run(mut self) {
        let clock = self.lock_queue.engine.clock.clone();
        let began = clock.now();
        let (mut pause, mut outlasts_until) = (POLL_FIRST, Time::ZERO);
        loop {
            if !self.lock_queue.queue().needs_task() {
                self.ended = true;
                return;
            }
            if let Some(until) = self.lock_queue.yields_until(&*clock) {
                Sleep::until(clock.clone(), until).await;
            }
            let round_began = clock.now();
            // Whatever way the round ends but by a grant, what the attempt may have been granted is given back, and its
            // place in a queue or at a gate.
            let mut attempt = AttemptGuard::new(&self.lock_queue, true);
            let round = match self.lock_queue.engine.capabilities.waiting {
                Waiting::Queue => self.enqueue(attempt.get()).await.inspect_err(|_| attempt.answered()),
                Waiting::Watch | Waiting::Poll => self.repeat(&mut attempt).await,
            };
            match round {
                Ok(Round::Granted(grant, sent)) => match attempt.granted() {
                    Ok(attempt) => self.deliver(attempt, grant, sent),
                    Err(error) => self.lock_queue.refuse(&error),
                },
                Ok(Round::Unwanted) => {}
                Err(error) => {
                    let now = clock.now();
                    // The server has ended the wait, its session or itself: to those who wait, that is all one.
                    if now.since(round_began) >= BEGUN && self.lock_queue.is_contended_since(began) {
                        outlasts_until = now.after(SHORT_OUTAGE);
                    }
                    let until = if self.lock_queue.waits_out(&error) { Time::NEVER } else { outlasts_until };
                    match error.is_outage() && now < until {
                        true => self.outlast(attempt, until, &mut pause).await,
                        false => self.fail(attempt, &error, round_began).await,
                    }
                }
            }
        }
    }

    /// Asks again until the backend answers; then the wait begins anew. If it doesn't answer by then, the wait has failed.
    async fn outlast(&self, failed: AttemptGuard, until: Time, pause: &mut Duration) {
        // What it was granted, and its place in a queue, is released in the background.
        drop(failed);
        let (lock_queue, clock) = (&self.lock_queue, &self.lock_queue.engine.clock);
        loop {
            *pause = self.next_pause(*pause);
            either(pin!(Sleep::new(clock.clone(), *pause)), pin!(lock_queue.changed.notified())).await;
            if !self.wanted() {
                return;
            }
            match attempt_behind(lock_queue).await {
                // It gives itself back: those who wanted the lock have left.
                Ok(unwanted) => return drop(unwanted),
                Err(error) if error.is_outage() && clock.now() < until => lock_queue.note_failure(error),
                Err(error) => return lock_queue.refuse(&error),
            }
        }
    }

    /// Tells those who wait why nobody can, once what the attempt may have been granted is released. For who came when it was already
    /// failing, another one is made.
    async fn fail(&self, attempt: AttemptGuard, error: &Error, began: Time) {
        let engine = &self.lock_queue.engine;
        let failing_since = engine.clock.now().before(operation_limit(self.lock_queue.spec.lease)).max(began);
        let waiters = self.lock_queue.queue().drain_while(|waiter| waiter.since <= failing_since);
        match error.has_no_effect() {
            // There may be a place in a queue or at a gate.
            true => drop(attempt),
            false => attempt.abandon(error).await,
        }
        self.lock_queue.answer(waiters, error);
    }

    fn deliver(&self, attempt: Attempt, grant: Grant, sent: Time) {
        let waiter = self.lock_queue.queue().grant();
        let answer = self.lock_queue.grant(attempt, grant, sent).map(Some);
        match waiter {
            Some(waiter) => waiter.send(answer),
            None => drop(answer),
        }
    }

    /// Whether somebody still waits and may get another hold.
    fn wanted(&self) -> bool {
        self.lock_queue.queue().wanted()
    }

    async fn enqueue(&self, attempt: &Attempt) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        let _reports = engine.report_contention_to(lock_queue, attempt.id);
        let sent = engine.clock.now();
        let mut granted = pin!(engine.backend.enqueue(attempt));
        loop {
            match either(granted.as_mut(), pin!(lock_queue.changed.notified())).await {
                Either::First(granted) => return granted.map(|grant| Round::Granted(grant, sent)),
                Either::Second(()) if self.wanted() => {}
                Either::Second(()) => return Ok(Round::Unwanted),
            }
        }
    }

    /// Attempt after attempt, when the watch says so or after a pause.
    async fn repeat(&self, attempt: &mut AttemptGuard) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        // A local attempt has just been made; a remote one is worth making before anything is set up to wait.
        let mut watch = if engine.is_local { self.watch(attempt.get()).await? } else { None };
        let watches = engine.capabilities.waiting == Waiting::Watch;
        let mut is_logged = engine.is_local;
        let mut pause = POLL_FIRST;
        loop {
            let retry_after = match attempt.ask().await? {
                (Outcome::Granted(grant), sent) => return Ok(Round::Granted(grant, sent)),
                (Outcome::Contended { retry_after }, _) => retry_after,
            };
            if !std::mem::replace(&mut is_logged, true) {
                lock_queue.log_waiting();
            }
            // What changed before the watch was there is not told by it.
            if watches && watch.is_none() {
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
                    Either::Second(()) if self.wanted() => {}
                    Either::Second(()) => return Ok(Round::Unwanted),
                }
            }
            if !self.wanted() {
                return Ok(Round::Unwanted);
            }
        }
    }

    async fn watch(&self, attempt: &Attempt) -> Result<Option<Box<dyn Watch>>> {
        if self.lock_queue.engine.capabilities.waiting != Waiting::Watch {
            return Ok(None);
        }
        let engine = &self.lock_queue.engine;
        engine.bounded(&attempt.spec, engine.backend.watch(attempt)).await.map(Some)
    }

    fn next_pause(&self, last: Duration) -> Duration {
        next_pause(self.lock_queue.engine.random.next(), last, POLL_FIRST, self.lock_queue.longest_pause())
    }
}

impl Drop for AcquireTask {
    fn drop(&mut self) {
        if !self.ended {
            self.lock_queue.queue().task_died();
            let error = if std::thread::panicking() {
                Error::new(ErrorKind::Internal, "the backend panicked")
            } else {
                Error::new(ErrorKind::Closed, "the runtime that drives the backend has ended")
            };
            self.lock_queue.refuse(&error);
        }
    }
}
