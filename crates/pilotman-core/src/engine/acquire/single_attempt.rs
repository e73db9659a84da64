//! Attempts on the I/O thread that don't wait: those of a caller, and *probes*, which are made for the waiters.

use std::sync::Arc;
use std::time::Duration;

use super::attempt::AttemptGuard;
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

/// The state of a call that doesn't wait.
pub(crate) enum Step {
    Ask(AttemptGuard),
    /// The backend has refused, which may not prove a rival. A caller's own system call has no guard.
    Refused(Option<AttemptGuard>),
    Done(Option<Ownership>),
}

impl LockQueue {
    /// Asks until the lock is granted or a refusal proves a rival. A `caller` gets one operation timeout for that.
    pub(crate) async fn conclude(
        self: &Arc<Self>,
        mut step: Step,
        mut caller: Option<&mut Waiter>,
        mut slot: Option<AttemptSlot>,
    ) -> Result<Option<Ownership>> {
        let engine = &self.engine;
        let mut deadline = None;
        let since = caller.as_ref().map_or_else(|| engine.clock.now(), |caller| caller.since);
        loop {
            let mut refused = match step {
                Step::Done(answer) => return Ok(answer),
                Step::Refused(refused) => refused,
                Step::Ask(attempt) => {
                    step = self.ask(attempt, caller.as_deref_mut(), slot.take()).await?;
                    continue;
                }
            };
            refused.iter_mut().for_each(AttemptGuard::unreserve);
            let deadline = *deadline.get_or_insert(engine.clock.now().after(self.spec.operation_timeout()));
            let has_rival = async {
                loop {
                    let changed = self.contention.changed.notified();
                    match self.judge_refusal(refused.as_ref().map(AttemptGuard::id), since) {
                        Refusal::Rival => return true,
                        Refusal::AskAgain if !self.has_stray(since) => return false,
                        Refusal::AskAgain | Refusal::NotYetKnown => changed.await,
                    }
                }
            };
            if within(&engine.clock, ASK_AGAIN_AFTER.max(engine.pace.round_trip() * 4), has_rival).await == Some(true) {
                self.log_first_waiter();
                return Ok(None);
            }
            engine.check_open()?;
            let error = self.add_context(Error::unsettled());
            match caller {
                Some(_) if engine.clock.now() >= deadline => return Err(error),
                None if self.failure_since(since).is_none() => self.note_failure(error),
                _ => {}
            }
            step = Step::Ask(AttemptGuard::new(self, false));
        }
    }

    /// Makes one attempt. Without a reservation, a grant normally goes to the first waiter. The `caller` gets it in two
    /// cases: all waiters arrived later, or the lock is being left free for non-waiting attempts (a *free turn*).
    pub(crate) async fn ask(
        self: &Arc<Self>,
        mut attempt: AttemptGuard,
        mut caller: Option<&mut Waiter>,
        slot: Option<AttemptSlot>,
    ) -> Result<Step> {
        let (grant, sent) = match attempt.try_once(caller.as_deref_mut(), slot).await {
            Ok(None) => return Ok(Step::Done(None)),
            Ok(Some(Outcome::Granted(grant))) => (grant, attempt.sent()),
            Ok(Some(Outcome::Contended { .. })) => return Ok(Step::Refused(Some(attempt))),
            Err(error) => {
                attempt.abandon(&error).await;
                return Err(error);
            }
        };
        let is_reserved = attempt.reserved_ticket().is_some();
        let attempt = attempt.granted();
        let mut waiter = None;
        if !is_reserved {
            let arrived_at = caller.as_ref().map_or(Time::NEVER, |caller| caller.since);
            let is_first = self.queue().first_waiter().is_some_and(|waiter| waiter.since > arrived_at);
            if is_first || self.engine.backend.is_left_free(&self.spec) {
                self.queue().grant_ahead_of_waiters();
            } else {
                waiter = self.queue().grant_ticketed();
            }
            // The acquire task may no longer be needed.
            self.changed.notify_one();
        }
        let ownership = self.grant(attempt, grant, sent);
        let Some(waiter) = waiter else { return ownership.map(Some).map(Step::Done) };
        let failure = ownership.as_ref().err().filter(|_| caller.is_some()).cloned();
        send_grant(self, waiter, ownership, sent);
        failure.map_or(Ok(()), Err)?;
        // An earlier waiter got the grant, but a shared lock may have room for the caller too.
        Ok(if caller.is_none() || self.is_held_here() {
            Step::Done(None)
        } else {
            Step::Ask(AttemptGuard::new(self, false))
        })
    }

    /// Finds out whether the waiters have a rival. Does nothing if a probe is in flight.
    pub(crate) fn probe_in_background(self: &Arc<Self>) {
        if self.with_state(|lock| std::mem::replace(&mut lock.is_probing, true)) {
            return;
        }
        let probe = ProbeGuard(self.clone());
        let spawned = self.engine.spawn(async move {
            // A grant that no waiter took is dropped, which releases it.
            if let Err(error) = probe.0.conclude(Step::Ask(AttemptGuard::new(&probe.0, false)), None, None).await {
                probe.0.note_failure(error);
            }
        });
        if let Err(error) = spawned {
            self.note_failure(self.add_context(error));
        }
    }
}

/// Clears `is_probing` on drop.
struct ProbeGuard(Arc<LockQueue>);

impl Drop for ProbeGuard {
    fn drop(&mut self) {
        self.0.with_state(|lock| lock.is_probing = false);
    }
}
