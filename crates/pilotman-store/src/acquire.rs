//! Takes a lock, or waits for it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{Attempt, BackendError, Budget, Effect, Grant, Outcome, next_pause, within};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use crate::change::Start;
use crate::contender::{Contender, PollOutcome, Role};
use crate::lock::Lock;
use crate::lock_record::Stamp;
use crate::operation::ChangeKind;
use crate::queue::GRACE_MS;
use crate::requests::allow_another_timeout;
use crate::retries::CONFLICT_TIMEOUTS;
use crate::{Object, Store, locked};

/// The pauses of a waiter whose watch has ended without a change.
const WATCH_RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A watch delivers one change at a time, so one that comes this soon may have others behind it. The limit can't follow
/// the round trip, because a store under load takes many times as long to start a watch.
const BACKLOG_TIME: Duration = Duration::from_millis(GRACE_MS / 2);

impl<S: Store> Lock<S> {
    pub(crate) async fn try_acquire(self: &Arc<Self>, attempt: &Attempt) -> Result<Outcome> {
        self.requests.store.check_exclusion()?;
        self.attempt_began.notify_waiters();
        let contender = Arc::new(Mutex::new(Contender::new(self, attempt, Role::single())));
        loop {
            match self.poll(&contender, None).await? {
                PollOutcome::Granted(grant) => return Ok(Outcome::Granted(grant)),
                PollOutcome::Taken { until, .. } => {
                    // The record has changed since any write of the attempt, so none can still be applied.
                    self.own_attempts.settle(&[attempt.id]);
                    return Ok(Outcome::Contended { retry_after: Some(until.since(self.requests.now())) });
                }
                PollOutcome::Deferred(until)
                    if until.since(locked(&contender).began) > attempt.spec.operation_timeout() * CONFLICT_TIMEOUTS =>
                {
                    return Err(Error::crowded().with_effect(Effect::none_if(locked(&contender).writes.is_empty())));
                }
                PollOutcome::Deferred(until) => {
                    Budget::current().allow_pause(until.since(self.requests.now()));
                    Sleep::until(self.requests.environment().clock.clone(), until).await;
                }
                PollOutcome::Rewritten(sent) => self.compare_clocks(&contender, sent).await?,
                PollOutcome::Queued => unreachable!("only a waiter joins the queue"),
            }
        }
    }

    pub(crate) async fn wait(self: &Arc<Self>, attempt: &Attempt) -> Result<Grant> {
        self.requests.store.check_exclusion()?;
        let environment = self.requests.environment();
        let (shortest, longest) = self.requests.settings.poll.unwrap_or(WATCH_RETRY);
        let longest = attempt.spec.options.retry.unwrap_or(longest);
        let contender = Arc::new(Mutex::new(Contender::new(self, attempt, Role::waiter())));
        let mut pushed = None;
        let mut pause = shortest;
        let mut watched_for = Duration::ZERO;
        loop {
            let may_be_behind = pushed.is_some() && watched_for < BACKLOG_TIME;
            let (version, until, interval, spare_time) = match self.poll(&contender, pushed.take()).await? {
                PollOutcome::Granted(grant) => return Ok(grant),
                PollOutcome::Taken { version, until, interval, spare_time } => (version, until, interval, spare_time),
                PollOutcome::Queued => {
                    locked(&contender).note_queued();
                    continue;
                }
                PollOutcome::Rewritten(sent) => {
                    self.compare_clocks(&contender, sent).await?;
                    continue;
                }
                PollOutcome::Deferred(resumes) => {
                    environment.events.crowded(attempt.id);
                    // An attempt may be the engine's probe for a new caller, which has less time.
                    within(&environment.clock, resumes.since(self.requests.now()), self.attempt_began.notified()).await;
                    continue;
                }
            };
            locked(&contender).writes.clear();
            if may_be_behind {
                // A waiter that fell behind would miss its turn, so it reads. Until then it spares the store.
                let resumes = self.requests.now().after(spare_time.min(BACKLOG_TIME));
                Sleep::until(environment.clock.clone(), until.min(resumes)).await;
                continue;
            }
            if let Some(version) = version.filter(|_| self.requests.settings.poll.is_none()) {
                let changed = self.requests.store.changed(&self.key, &version);
                let now = self.requests.now();
                match within(&environment.clock, until.since(now), changed).await {
                    Some(Ok(object)) => {
                        pushed = object;
                        watched_for = self.requests.now().since(now);
                    }
                    Some(Err(error)) => logs::debug!(%error, key = self.key, "can't watch the lock; polling it"),
                    None => {}
                }
            }
            if pushed.is_none() {
                pause = match interval.map(|interval| interval.min(longest)) {
                    Some(interval) => next_pause(environment.random.next(), interval, interval / 2, interval),
                    None => next_pause(environment.random.next(), pause, shortest, longest),
                };
                Sleep::until(environment.clock.clone(), until.min(self.requests.now().after(pause))).await;
            }
        }
    }

    /// Makes one [change](crate::change) of the record. It starts from `pushed` if a watch has just delivered that.
    async fn poll(
        &self,
        contender: &Arc<Mutex<Contender<S>>>,
        pushed: Option<Object<S::Version>>,
    ) -> Result<PollOutcome<S::Version>> {
        let id = locked(contender).attempt.id;
        let waits = locked(contender).waits();
        let has_written = !locked(contender).writes.is_empty();
        let has_polled = std::mem::replace(&mut locked(contender).has_polled, true);
        // The poll may wait behind this process's other changes. That is no reason for the engine to probe.
        if waits {
            self.requests.environment().events.asking(id);
        }
        let kind = if waits { ChangeKind::Wait } else { ChangeKind::Attempt };
        // A peek saves time only if the lock is free. Otherwise a get must follow.
        let expects_free_lock = !has_polled && !self.may_have_a_crowd();
        let start = match pushed {
            Some(object) => Start::Pushed(object),
            None if expects_free_lock && self.requests.settings.can_peek => Start::Peek,
            None => Start::LastSeen,
        };
        let contender = contender.clone();
        let outcome = self.apply(kind, start, move |draft| locked(&contender).decide(draft)).await;
        if let Ok(PollOutcome::Granted(_)) = outcome {
            self.own_attempts.note_grant(id);
        }
        outcome.map_err(|error| if has_written { error.with_effect(Effect::Unknown) } else { error })
    }

    /// Reads the record that the attempt has written after the store's time `sent`.
    async fn compare_clocks(&self, contender: &Mutex<Contender<S>>, sent: Stamp) -> Result<()> {
        let Self { requests, key, .. } = self;
        allow_another_timeout();
        let snapshot = requests.get(key).await;
        let snapshot =
            snapshot.map_err(|error| error.with_effect(Effect::none_if(locked(contender).writes.is_empty())))?;
        requests.store_clock.compare(sent, &snapshot, requests.now());
        locked(contender).has_compared_clocks = true;
        allow_another_timeout();
        Ok(())
    }
}
