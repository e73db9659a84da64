//! The task that acquires a lock for the first waiter in its queue. Each queue has at most one such task, and only
//! while it has waiters.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
use super::single_attempt::SingleAttempt;
use crate::backend::{Attempt, BackendError, Cause, Grant, Outcome, SHORT_OUTAGE, Watch, next_pause};
use crate::calls::admission::AttemptSlot;
use crate::calls::budget::{Call, CallKind, Queueing};
use crate::clock::{Sleep, Time};
use crate::engine::contention::Refusal;
use crate::engine::hold::ownership::send_grant;
use crate::engine::lock_queue::Waiter;
use crate::engine::queue::{Queue, TaskAction, Ticketed};
use crate::engine::release::wait_group::Pending;
use crate::engine::{LockQueue, Wait, closed_during_wait};
use crate::select::{Either, either, until};
use crate::{Error, ErrorKind, Result, Waiting};

/// The default of [`Tuning::min_poll_interval`](crate::backend::Tuning::min_poll_interval).
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A wait that fails again this soon after an outage is taken as rejected by the server.
const REJECTED_WITHIN: Duration = Duration::from_secs(1);

impl LockQueue {
    /// Changes the queue, then starts the acquire task if the change calls for one.
    pub(crate) fn update(self: &Arc<Self>, change: impl FnOnce(&mut Queue<Waiter>) -> TaskAction) {
        let action = change(&mut self.queue());
        self.apply(action);
    }

    /// Performs the action returned by a queue update. The caller must not hold the queue's mutex.
    pub(crate) fn apply(self: &Arc<Self>, action: TaskAction) {
        self.apply_with_slot(action, None);
    }

    /// Like [`Self::apply`]. A new task uses `slot` for its first request.
    pub(crate) fn apply_with_slot(self: &Arc<Self>, action: TaskAction, slot: Option<AttemptSlot>) {
        if action == TaskAction::Start {
            let task = AcquireTask { _pending: self.engine.releaser.begin(), lock_queue: self.clone(), ended: false };
            if let Err(error) = self.engine.spawn(task.run(slot)) {
                self.queue().task_died();
                self.fail_all_waiters(&error);
            }
        }
    }

    /// Returns a waiter to its position in the queue, after the hold that was meant for it has failed.
    pub(crate) fn requeue(self: &Arc<Self>, waiter: Ticketed<Waiter>) {
        // Check under the mutex. A waiter that leaves, and `close`, set their flags before they change the queue. After
        // an earlier check, either could do both, and the waiter would be put back with nobody left to remove it.
        let mut queue = self.queue();
        if waiter.1.answer.is_closed() || self.engine.is_closed() {
            drop(queue);
            return waiter.1.send(Err(self.add_context(closed_during_wait())));
        }
        if self.engine.clock.now() >= waiter.1.expires {
            drop(queue);
            return waiter.1.send(Ok(None));
        }
        let action = queue.put_back(waiter);
        drop(queue);
        self.apply(action);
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
    /// The wait may hold the lock without knowing it.
    MustAbandon,
}

/// What the acquire task knows about the latest outage.
#[derive(Default)]
struct Outage {
    /// When its first error came.
    began: Option<Time>,
    /// Until when the wait goes on even if no server answers.
    retry_until: Time,
    /// When a grant was given back to a read-only server, unless a writable one has answered since.
    demoted_at: Option<Time>,
    /// Whether the wait has warned that it reaches only the old primary.
    has_warned: bool,
}

impl AcquireTask {
    /// The rare paths are boxed, because each waiting lock keeps one of these futures.
    async fn run(mut self, mut slot: Option<AttemptSlot>) {
        let clock = self.lock_queue.engine.clock.clone();
        let mut outage = Outage::default();
        let mut resumed = None;
        loop {
            if !self.lock_queue.queue().needs_task() {
                self.ended = true;
                return self.lock_queue.name_state.changed.notify_waiters();
            }
            if let Some(until) = self.lock_queue.yields_until(&*clock) {
                slot = None;
                // The waiters may leave during the pause, so check again whether the task is needed.
                either(pin!(Sleep::until(clock.clone(), until)), pin!(self.lock_queue.changed.notified())).await;
                continue;
            }

            // Get a slot. After a wait for one, the checks above are out of date.
            let round_began = clock.now();
            let since = self.lock_queue.queue().first_waiter().map_or(round_began, |waiter| waiter.since);
            if slot.is_none() {
                slot = self.lock_queue.admission().try_admit(since, round_began);
            }
            if slot.is_none() && self.lock_queue.engine.admission.is_some() {
                slot = Box::pin(self.wait_for_slot(since, &mut outage)).await;
                continue;
            }

            // Unless the round ends in a grant, the `AttemptGuard` abandons the attempt. That removes whatever the
            // attempt has left at the backend: a hold, a queue entry, or a helper lock taken in order to wait.
            let mut attempt = AttemptGuard::new(&self.lock_queue, true);
            let round = match self.lock_queue.engine.capabilities.waiting {
                Waiting::Queue => {
                    let round = self.enqueue(attempt.get(), slot.take()).await;
                    if let Err(error) = &round {
                        attempt.restart_timeout();
                        if !error.has_no_effect() {
                            attempt.begin_request(true);
                        }
                    }
                    round
                }
                Waiting::Watch | Waiting::Poll => Box::pin(self.watch_or_poll(&mut attempt, slot.take())).await,
            };

            // Deliver the grant, or decide whether the wait goes on.
            match round {
                Ok(Round::Granted(grant, sent)) => self.deliver(attempt.granted(), grant, sent),
                Ok(Round::Unwanted) => {}
                Ok(Round::MustAbandon) => {
                    attempt.begin_request(true);
                    drop(attempt);
                    Box::pin(self.poll(Duration::ZERO, &mut outage)).await;
                }
                Err(error) if Box::pin(self.keeps_waiting_after(&error, &mut outage)).await => {
                    let is_rejected = resumed.is_some_and(|resumed| clock.now().since(resumed) < REJECTED_WITHIN);
                    attempt.abandon_in_background(&error);
                    Box::pin(self.poll(if is_rejected { SHORT_OUTAGE } else { Duration::ZERO }, &mut outage)).await;
                    resumed = Some(clock.now());
                }
                Err(error) => Box::pin(self.fail(attempt, &error, round_began)).await,
            }
        }
    }

    /// Waits in the first waiter's place. Returns `None` if the waiters have left or failed, or the server is silent.
    async fn wait_for_slot(&self, since: Time, outage: &mut Outage) -> Option<AttemptSlot> {
        let error = match self.while_needed(self.lock_queue.admission().admit(since, Wait::Forever, false)).await? {
            Ok(slot) => return slot,
            Err(error) => error,
        };
        if !self.keeps_waiting_after(&error, outage).await {
            self.lock_queue.fail_all_waiters(&error);
        }
        None
    }

    /// Records an error, and returns whether the wait goes on. Every wait survives a failover, and one that has seen a
    /// rival also survives a short outage. Outages include a wait that the server cancelled or rejected, a killed
    /// session and a server shutdown.
    async fn keeps_waiting_after(&self, error: &Error, outage: &mut Outage) -> bool {
        let lock_queue = &self.lock_queue;
        let now = lock_queue.engine.clock.now();
        let waits_since = lock_queue.queue().first_waiter().map_or(now, |waiter| waiter.since);
        let has_seen_rival = lock_queue.contention().note_outage(error.clone(), waits_since);
        if has_seen_rival {
            outage.retry_until = now.after(SHORT_OUTAGE);
            outage.demoted_at = None;
            outage.has_warned = false;
        }
        if error.known_cause() == Some(Cause::Demoted) {
            outage.demoted_at = Some(now);
            lock_queue.report_demotion(error);
        }
        // A waiter that has had its turn knows that the address is right, so only its timeout ends the wait for a
        // primary. To a later caller, a read-only server is a wrong configuration.
        let has_had_turn = outage.demoted_at.is_some_and(|demoted_at| demoted_at >= waits_since);
        if has_had_turn && (error.is_read_only() || error.is_outage()) {
            return true;
        }
        if error.is_old_primary() && lock_queue.should_retry(error) && !outage.has_warned {
            outage.has_warned = true;
            lock_queue.report_demotion(error);
        }

        let began = match outage.began {
            Some(began) if began >= waits_since && !has_seen_rival => began,
            _ => now,
        };
        outage.began = Some(began);
        let is_short = error.is_outage() && now < outage.retry_until;
        is_short || lock_queue.should_retry(error) || lock_queue.engine.is_failing_over(error, began).await
    }

    /// Makes attempts for at least `period`, and until they show a rival, so that the wait can resume.
    async fn poll(&self, period: Duration, outage: &mut Outage) {
        let lock_queue = &self.lock_queue;
        let clock = &self.lock_queue.engine.clock;
        let began = clock.now();
        let mut pause = self.min_poll_interval();
        // A failed probe doesn't end the wait, and can hold the lock while it fails. So one probe after another could
        // keep these attempts from ever meeting the error.
        let mut may_probe = true;
        loop {
            pause = self.next_pause(pause);
            either(pin!(Sleep::new(clock.clone(), pause)), pin!(lock_queue.changed.notified())).await;
            if !self.needs_grant() {
                return;
            }

            match lock_queue.ask(AttemptGuard::new(lock_queue, false), None, None).await {
                Ok(SingleAttempt::Refused(attempt)) => {
                    if lock_queue.contention().judge_refusal(attempt.as_ref().map(AttemptGuard::id), began)
                        != Refusal::Rival
                        && std::mem::take(&mut may_probe)
                    {
                        lock_queue.probe_in_background();
                    }
                    if clock.now() >= began.after(period) && lock_queue.contention().was_contended_since(began) {
                        return;
                    }
                }
                // A grant that no waiter took is dropped, which releases it.
                Ok(_) => return,
                Err(error) if self.keeps_waiting_after(&error, outage).await => may_probe = true,
                Err(error) => return lock_queue.fail_all_waiters(&error),
            }
        }
    }

    /// Abandons the attempt, then sends `error` to the waiters. Waiters that arrived while the attempt was already
    /// failing stay queued and get a new attempt.
    async fn fail(&self, attempt: AttemptGuard, error: &Error, round_began: Time) {
        let engine = &self.lock_queue.engine;
        self.lock_queue.admission().report_silence(error);
        // Assume that the failing request was sent one request timeout ago, but not before the round began.
        let failing_since = engine.clock.now().before(self.lock_queue.spec.operation_timeout()).max(round_began);
        let waiters = self.lock_queue.queue().drain_while(|waiter| waiter.since <= failing_since);
        if error.has_no_effect() {
            // The attempt got no hold, but might still have a queue entry or a helper lock at the backend.
            attempt.abandon_in_background(error);
        } else {
            attempt.abandon(error).await;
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

    async fn enqueue(&self, attempt: &Attempt, slot: Option<AttemptSlot>) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        let queueing = Queueing::in_order(lock_queue.patience());
        let call = Call::queueing(&engine.pace, CallKind::Unlimited, attempt.spec.operation_timeout(), queueing);
        // A backend can go on waiting without a report, as for a free session or the end of a quarantine.
        let mut slot_lapses = if slot.is_some() { call.deadline() } else { Time::NEVER };
        let _slot = call.occupy(slot);

        // Wait for the grant. Wake up in between to send probes, and to give the slot back.
        let _wait = lock_queue.begin_wait(attempt.id, &call);
        let sent = engine.clock.now();
        let mut granted = pin!(self.while_needed(call.scope(engine.backend.enqueue(attempt))));
        let interval = engine.tuning.wait_probe_interval.unwrap_or(Duration::MAX);
        let mut next_probe = sent.after(interval);
        let granted = loop {
            if let Some(granted) = until(&engine.clock, || next_probe.min(slot_lapses), granted.as_mut()).await {
                break granted;
            }
            let now = engine.clock.now();
            if now >= next_probe {
                lock_queue.probe_in_background();
                next_probe = now.after(interval);
            } else if now < call.deadline() && call.has_slot() {
                slot_lapses = call.deadline();
            } else {
                call.free_slot(false);
                slot_lapses = Time::NEVER;
            }
        };

        // The wait has ended. Only one that met no rival shows how fast the server is.
        call.free_slot(matches!(granted, Some(Ok(_))));
        let Some(grant) = granted.transpose()? else {
            return Ok(if lock_queue.contention().must_abandon_wait() { Round::MustAbandon } else { Round::Unwanted });
        };
        if !lock_queue.contention().was_contended_since(sent) {
            call.measure();
        }
        Ok(Round::Granted(grant, sent))
    }

    /// Runs `work` until no grant is needed any more, or the wait must be abandoned.
    async fn while_needed<F: Future>(&self, work: F) -> Option<F::Output> {
        let mut work = pin!(work);
        loop {
            match either(work.as_mut(), pin!(self.lock_queue.changed.notified())).await {
                Either::First(done) => return Some(done),
                Either::Second(()) if self.needs_grant() && !self.lock_queue.contention().must_abandon_wait() => {}
                Either::Second(()) => return None,
            }
        }
    }

    /// Repeats the attempt each time the watch fires or the poll interval elapses.
    async fn watch_or_poll(&self, attempt: &mut AttemptGuard, mut slot: Option<AttemptSlot>) -> Result<Round> {
        let lock_queue = &self.lock_queue;
        let engine = &lock_queue.engine;
        // With a local backend, the caller has just tried and failed, so watch right away. With a remote backend, try
        // once before paying for a watch.
        let mut watch = if engine.adapter.waiters_have_tried { self.watch(attempt.get()).await? } else { None };
        let can_watch = engine.capabilities.waiting == Waiting::Watch;
        let mut pause = self.min_poll_interval();

        loop {
            let retry_after = match attempt.try_once(None, slot.take()).await? {
                None => return Ok(Round::Unwanted),
                Some(Outcome::Granted(grant)) => return Ok(Round::Granted(grant, attempt.sent())),
                Some(Outcome::Contended { retry_after }) => retry_after,
            };
            lock_queue.contention().judge_refusal(Some(attempt.id()), Time::ZERO);
            lock_queue.log_first_waiter();

            // Try again right after creating a watch. If the holder left between the refusal and the start of the
            // watch, it wouldn't fire, and the waiters would sleep beside a free lock.
            if can_watch && watch.is_none() {
                watch = self.watch(attempt.get()).await?;
                continue;
            }

            // Sleep until the lock may be free.
            let until = match &watch {
                Some(_) => retry_after.map_or(Time::NEVER, |after| engine.clock.now().after(after)),
                None => {
                    pause = self.next_pause(pause);
                    engine.clock.now().after(retry_after.map_or(pause, |after| pause.min(after)))
                }
            };
            let changed = async {
                match &mut watch {
                    Some(watch) => watch.changed().await,
                    None => pending().await,
                }
            };
            let timer = Sleep::until(engine.clock.clone(), until);
            if self.while_needed(either(pin!(changed), pin!(timer))).await.is_none() || !self.needs_grant() {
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
        self.lock_queue.engine.tuning.min_poll_interval.unwrap_or(MIN_POLL_INTERVAL)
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
