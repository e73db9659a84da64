//! Attempts on the I/O thread that don't wait: those of a caller, and *probes*, which are made for the waiters.

use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
use super::shared_refusal::Followed;
use crate::backend::Outcome;
use crate::calls::admission::AttemptSlot;
use crate::clock::Time;
use crate::engine::contention::Refusal;
use crate::engine::hold::ownership::send_grant;
use crate::engine::lock_queue::Waiter;
use crate::engine::{LockQueue, Ownership};
use crate::select::within;
use crate::{Error, Result};

/// The pause between attempts while a stray may have the lock. Some strays end without notice.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);
/// How often to look whether the request that keeps a refusal in doubt has been left unread.
const UNREAD_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The state of a call that doesn't wait.
pub(crate) enum SingleAttempt {
    /// Other tasks are asking, and [their refusal](super::shared_refusal) may answer this call too.
    Follow,
    Ask(AttemptGuard),
    /// The backend has refused, which may not prove a rival. A caller's own system call has no guard.
    Refused(Option<AttemptGuard>),
    Done(Option<Ownership>),
}

impl LockQueue {
    pub(super) fn begin_single_attempt(self: &Arc<Self>) -> SingleAttempt {
        if let Some(attempt) = AttemptGuard::reserve(self) {
            SingleAttempt::Ask(attempt)
        } else if self.contention().is_held_here() {
            SingleAttempt::Done(None)
        } else {
            // Another task is acquiring right now. That doesn't prove contention: the backend may be down.
            SingleAttempt::Follow
        }
    }

    /// Asks until the lock is granted or a refusal proves a rival. A `caller` gets one operation timeout for that.
    pub(crate) async fn conclude(
        self: &Arc<Self>,
        mut step: SingleAttempt,
        mut caller: Option<&mut Waiter>,
        mut slot: Option<AttemptSlot>,
    ) -> Result<Option<Ownership>> {
        let engine = &self.engine;
        let mut deadline = None;
        let since = caller.as_ref().map_or_else(|| engine.clock.now(), |caller| caller.since);
        let mut _lead = None;
        loop {
            let mut refused = match step {
                SingleAttempt::Done(answer) => return Ok(answer),
                SingleAttempt::Refused(refused) => refused,
                SingleAttempt::Follow => {
                    let Followed::Asks(lead) = self.follow(since, &mut slot).await? else { return Ok(None) };
                    _lead = lead;
                    step = SingleAttempt::Ask(AttemptGuard::new(self, false));
                    continue;
                }
                SingleAttempt::Ask(attempt) => {
                    step = self.ask(attempt, caller.as_deref_mut(), slot.take()).await?;
                    continue;
                }
            };

            // Refused. Wait until that proves a rival, or until no stray is left to spoil the next attempt.
            if let Some(attempt) = &mut refused {
                attempt.unreserve();
            }
            let deadline = *deadline.get_or_insert(engine.clock.now().after(self.spec.operation_timeout()));
            let has_rival = async {
                loop {
                    // Register before judging, or a stray that ends in between wouldn't wake this task.
                    let changed = self.name_state.changed.notified();
                    match self.contention().judge_refusal(refused.as_ref().map(AttemptGuard::id), since) {
                        Refusal::Rival => return true,
                        Refusal::AskAgain if !self.contention().has_stray(since) => return false,
                        Refusal::AskAgain => changed.await,
                        Refusal::NotYetKnown => {
                            self.expire_unread_requests();
                            within(&engine.clock, UNREAD_CHECK_INTERVAL, changed).await;
                        }
                    }
                }
            };
            if within(&engine.clock, ASK_AGAIN_AFTER.max(engine.pace.round_trip() * 4), has_rival).await == Some(true) {
                self.log_first_waiter();
                return Ok(None);
            }

            // Still in doubt: ask again, unless the caller's time is up.
            engine.check_open()?;
            let error = self.add_context(Error::unsettled());
            match caller {
                Some(_) if engine.clock.now() >= deadline => return Err(error),
                None if self.contention().failure_since(since).is_none() => self.contention().note_failure(error),
                _ => {}
            }
            step = SingleAttempt::Ask(AttemptGuard::new(self, false));
        }
    }

    /// Abandons the attempts on this name whose callers are late to read their answers. Each may be a grant, so it
    /// keeps all refusals in doubt. Its caller asks again when it is polled.
    fn expire_unread_requests(&self) {
        let requests = self.name_state.lock().open_requests();
        for id in requests {
            self.engine.request_deadlines.expire_if_unread(id);
        }
    }

    /// Makes one attempt. Without a reservation, a grant normally goes to the first waiter. The `caller` gets it in two
    /// cases: all waiters arrived later, or the lock is being left free for non-waiting attempts (a *free turn*).
    pub(crate) async fn ask(
        self: &Arc<Self>,
        mut attempt: AttemptGuard,
        mut caller: Option<&mut Waiter>,
        slot: Option<AttemptSlot>,
    ) -> Result<SingleAttempt> {
        let (grant, sent) = match attempt.try_once(caller.as_deref_mut(), slot).await {
            Ok(None) => return Ok(SingleAttempt::Done(None)),
            Ok(Some(Outcome::Granted(grant))) => (grant, attempt.sent()),
            Ok(Some(Outcome::Contended { .. })) => return Ok(SingleAttempt::Refused(Some(attempt))),
            Err(error) => {
                attempt.abandon(&error).await;
                return Err(error);
            }
        };

        // Granted. Decide who gets the hold.
        let is_reserved = attempt.reserved_ticket().is_some();
        let attempt = attempt.granted();
        let mut waiter = None;
        if !is_reserved {
            let arrived_at = caller.as_ref().map_or(Time::NEVER, |caller| caller.since);
            let is_first = self.queue().first_waiter().is_some_and(|waiter| waiter.since > arrived_at);
            if is_first || self.engine.is_left_free(&self.spec) {
                self.queue().grant_ahead_of_waiters();
            } else {
                waiter = self.queue().grant_ticketed();
            }
            // The acquire task may no longer be needed.
            self.changed.notify_one();
        }

        // Deliver it.
        let ownership = self.grant(attempt, grant, sent);
        let Some(waiter) = waiter else { return ownership.map(Some).map(SingleAttempt::Done) };
        let failure = ownership.as_ref().err().filter(|_| caller.is_some()).cloned();
        send_grant(self, waiter, ownership, sent);
        if let Some(error) = failure {
            return Err(error);
        }

        // An earlier waiter got the grant, but a shared lock may have room for the caller too.
        Ok(if caller.is_none() || self.contention().is_held_here() {
            SingleAttempt::Done(None)
        } else {
            SingleAttempt::Ask(AttemptGuard::new(self, false))
        })
    }

    /// Finds out whether the waiters have a rival. Does nothing if a probe is in flight.
    pub(crate) fn probe_in_background(self: &Arc<Self>) {
        if !self.contention().begin_probe() {
            return;
        }
        let probe = ProbeGuard(self.clone());
        let spawned = self.engine.spawn(async move {
            // A grant that no waiter took is dropped, which releases it.
            if let Err(error) =
                probe.0.conclude(SingleAttempt::Ask(AttemptGuard::new(&probe.0, false)), None, None).await
            {
                probe.0.contention().note_failure(error);
            }
        });
        if let Err(error) = spawned {
            self.contention().note_failure(self.add_context(error));
        }
    }
}

/// Ends the probe on drop.
struct ProbeGuard(Arc<LockQueue>);

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        self.0.contention().end_probe();
    }
}
