//! Asks the backend on behalf of the first waiter of a slot. Per slot there is one acquire task at most, and none while
//! nobody waits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
use super::queue::TaskAction;
use super::select::{Either, either, within};
use super::slot::Waiter;
use super::under_way::Pending;
use super::{Hold, Ownership, Slot};
use crate::backend::{Attempt, Grant, Outcome, Watch, next_pause, operation_limit};
use crate::clock::{Sleep, Time};
use crate::{Error, ErrorKind, Result, Waiting};

/// The first pause between attempts where waiting is polling.
const POLL_FIRST: Duration = Duration::from_millis(10);
/// A wait that was under way outlasts an outage of this length: the restart of a server, say.
const SHORT_OUTAGE: Duration = Duration::from_secs(5);
/// A wait that fails before this time was not under way yet.
const BEGUN: Duration = Duration::from_millis(100);

/// Starts the acquire task of a slot whose queue said so.
pub(super) fn start(slot: &Arc<Slot>) {
    let task = AcquireTask { _pending: slot.engine.releaser.begin(), slot: slot.clone(), ended: false };
    if let Err(error) = slot.engine.spawn(task.run()) {
        slot.queue().task_died();
        slot.refuse(&error);
    }
}

/// To be called when a reservation led to nothing.
pub(super) fn after_reservation(slot: &Arc<Slot>) {
    let task = slot.queue().unreserve();
    if task == TaskAction::Start {
        start(slot);
    }
}

/// One attempt on the I/O thread for a caller that does not wait.
pub(super) async fn attempt_once(mut open: AttemptGuard, waiter: Waiter) {
    let slot = open.slot().clone();
    let answer = match open.ask().await {
        Ok((Outcome::Granted(grant), sent)) => {
            open.granted().and_then(|attempt| Hold::take(&slot, attempt, grant, sent).map(Some))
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
pub(super) async fn attempt_behind(slot: &Arc<Slot>) -> Result<Option<Ownership>> {
    let mut attempt = AttemptGuard::new(slot, false);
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
    let waiter = match slot.engine.backend.is_left_free(&slot.spec) {
        true => {
            slot.queue().grant_past();
            None
        }
        false => slot.queue().grant(),
    };
    // The acquire task may no longer be wanted.
    slot.changed.notify_one();
    let ownership = Hold::take(slot, attempt, grant, sent);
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
    slot: Arc<Slot>,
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
        let clock = self.slot.engine.clock.clone();
        let began = clock.now();
        let (mut pause, mut outlasts_until) = (POLL_FIRST, Time::ZERO);
        loop {
            if !self.slot.queue().needs_task() {
                self.ended = true;
                return;
            }
            if let Some(until) = self.slot.yields_until(&*clock) {
                Sleep::until(clock.clone(), until).await;
            }
            let round_began = clock.now();
            // Whatever way the round ends but by a grant, what the attempt may have been granted is given back, and its
            // place in a queue or at a gate.
            let mut attempt = AttemptGuard::new(&self.slot, true);
            let round = match self.slot.engine.capabilities.waiting {
                Waiting::Queue => self.enqueue(attempt.get()).await.inspect_err(|_| attempt.answered()),
                Waiting::Watch | Waiting::Poll => self.repeat(&mut attempt).await,
            };
            match round {
                Ok(Round::Granted(grant, sent)) => match attempt.granted() {
                    Ok(attempt) => self.deliver(attempt, grant, sent),
                    Err(error) => self.slot.refuse(&error),
                },
                Ok(Round::Unwanted) => {}
                Err(error) => {
                    let now = clock.now();
                    // The server has ended the wait, its session or itself: to those who wait, that is all one.
                    if now.since(round_began) >= BEGUN && self.slot.is_contended_since(began) {
                        outlasts_until = now.after(SHORT_OUTAGE);
                    }
                    let until = if self.slot.waits_out(&error) { Time::NEVER } else { outlasts_until };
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
        let (slot, clock) = (&self.slot, &self.slot.engine.clock);
        loop {
            *pause = self.next_pause(*pause);
            either(pin!(Sleep::new(clock.clone(), *pause)), pin!(slot.changed.notified())).await;
            if !self.wanted() {
                return;
            }
            match attempt_behind(slot).await {
                // It gives itself back: those who wanted the lock have left.
                Ok(unwanted) => return drop(unwanted),
                Err(error) if error.is_outage() && clock.now() < until => slot.note_failure(error),
                Err(error) => return slot.refuse(&error),
            }
        }
    }

    /// Tells those who wait why nobody can, once what the attempt may have been granted is released. For who came when it was already
    /// failing, another one is made.
    async fn fail(&self, attempt: AttemptGuard, error: &Error, began: Time) {
        let engine = &self.slot.engine;
        let failing_since = engine.clock.now().before(operation_limit(self.slot.spec.lease)).max(began);
        let waiters = self.slot.queue().drain_while(|waiter| waiter.since <= failing_since);
        match error.has_no_effect() {
            // There may be a place in a queue or at a gate.
            true => drop(attempt),
            false => attempt.abandon(error).await,
        }
        self.slot.answer(waiters, error);
    }

    fn deliver(&self, attempt: Attempt, grant: Grant, sent: Time) {
        let waiter = self.slot.queue().grant();
        let answer = Hold::take(&self.slot, attempt, grant, sent).map(Some);
        match waiter {
            Some(waiter) => waiter.send(answer),
            None => drop(answer),
        }
    }

    /// Whether somebody still waits and may get another hold.
    fn wanted(&self) -> bool {
        self.slot.queue().wanted()
    }

    async fn enqueue(&self, attempt: &Attempt) -> Result<Round> {
        let slot = &self.slot;
        let engine = &slot.engine;
        let _reports = engine.report_contention_to(slot, attempt.id);
        let sent = engine.clock.now();
        let mut granted = pin!(engine.backend.enqueue(attempt));
        loop {
            match either(granted.as_mut(), pin!(slot.changed.notified())).await {
                Either::First(granted) => return granted.map(|grant| Round::Granted(grant, sent)),
                Either::Second(()) if self.wanted() => {}
                Either::Second(()) => return Ok(Round::Unwanted),
            }
        }
    }

    /// Attempt after attempt, when the watch says so or after a pause.
    async fn repeat(&self, attempt: &mut AttemptGuard) -> Result<Round> {
        let slot = &self.slot;
        let engine = &slot.engine;
        // A local attempt has just been made; a remote one is worth making before anything is set up to wait.
        let mut watch = match engine.backend.local() {
            Some(_) => self.watch(attempt.get()).await?,
            None => None,
        };
        let watches = engine.capabilities.waiting == Waiting::Watch;
        let mut is_logged = engine.backend.local().is_some();
        let mut pause = POLL_FIRST;
        loop {
            let retry_after = match attempt.ask().await? {
                (Outcome::Granted(grant), sent) => return Ok(Round::Granted(grant, sent)),
                (Outcome::Contended { retry_after }, _) => retry_after,
            };
            if !std::mem::replace(&mut is_logged, true) {
                slot.log_waiting();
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
                match either(woken, pin!(slot.changed.notified())).await {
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
        if self.slot.engine.capabilities.waiting != Waiting::Watch {
            return Ok(None);
        }
        let limit = operation_limit(self.slot.spec.lease);
        let watch = within(&self.slot.engine.clock, limit, self.slot.engine.backend.watch(attempt)).await;
        watch
            .unwrap_or_else(|| Err(Error::unavailable(format!("the backend did not start a watch within {limit:?}"))))
            .map(Some)
    }

    fn next_pause(&self, last: Duration) -> Duration {
        next_pause(self.slot.engine.random.next(), last, POLL_FIRST, self.slot.longest_pause())
    }
}

impl Drop for AcquireTask {
    fn drop(&mut self) {
        if !self.ended {
            self.slot.queue().task_died();
            let error = if std::thread::panicking() {
                Error::new(ErrorKind::Internal, "the backend panicked")
            } else {
                Error::new(ErrorKind::Closed, "the runtime that drives the backend has ended")
            };
            self.slot.refuse(&error);
        }
    }
}
