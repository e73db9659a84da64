//! Turns a backend's grant into a hold, and schedules its expiry and renewal.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::backend::{Attempt, Grant, Holding, TokenPolicy, drift};
use crate::clock::Time;
use crate::engine::queue::Queue;
use crate::engine::{Hold, LockQueue, Ownership};
use crate::metrics::Stopwatch;
use crate::{Error, ErrorKind, Fencing, Result};

/// When to renew a lease that the backend granted for less time than was requested. A hold that ends sooner costs no
/// renewal.
const SHORTENED_LEASE_DELAY: Duration = Duration::from_millis(100);

impl LockQueue {
    /// Creates the hold for a granted attempt, whose request went out at `sent`. The caller must already have
    /// added this hold to the queue's hold count.
    pub(crate) fn grant(self: &Arc<Self>, attempt: Attempt, grant: Grant, sent: Time) -> Result<Ownership> {
        let engine = &self.engine;
        let options = &self.spec.options;
        let always_has_tokens = engine.capabilities.fencing == Fencing::Always;
        let needs_token = match TokenPolicy::of(options) {
            TokenPolicy::Required => true,
            TokenPolicy::IfFree => always_has_tokens,
            TokenPolicy::Declined => always_has_tokens && grant.token.is_some(),
        };

        // A grant is useless if its lease ran out on the way.
        let lease_start = grant.valid_from.unwrap_or(sent);
        let lease = self.spec.lease.map(|lease| grant.lease.unwrap_or(lease).min(lease));
        let deadline = lease.map_or(Time::NEVER, |lease| lease_start.after(lease).before(drift(lease)));
        let holding = Holding { attempt, state: grant.state };
        if lease.is_some() && engine.clock.now() >= deadline {
            // No caller has held the lock, so this is neither a loss nor a reason to call a wait contended.
            self.clean_up(Arc::new(holding));
            self.update(Queue::returned);
            engine.close_backend_if_unused();
            let error = Error::unavailable("the lease ran out before the backend's grant arrived");
            return Err(self.add_context(error.with_advice("use a longer lease")));
        }

        let hold = Arc::new(Hold::new(self.clone(), holding, deadline, needs_token));
        self.contention().hold_began();
        if engine.adapter.always_sends_events {
            engine.subscribe(&hold);
        }

        // From here on, an early return releases the hold.
        let ownership = Ownership::first(hold, grant.token, Stopwatch::start(&*engine.clock));
        if grant.token.is_none() && needs_token {
            return Err(
                self.add_context(Error::new(ErrorKind::Internal, "the backend granted a hold without its token"))
            );
        }

        // Start the timers: expiry, first renewal and hold limit.
        if let Some(lease) = lease {
            let hold = ownership.hold();
            let weak_hold: Weak<Hold> = Arc::downgrade(hold);
            engine.deadlines.watch(hold.id(), weak_hold, deadline);
            let is_shortened = Some(lease) < self.spec.lease;
            let delay = if is_shortened { SHORTENED_LEASE_DELAY.min(lease / 3) } else { lease / 3 };
            engine.renewer.schedule(hold, hold.lease.renewals_from(lease_start, sent).after(delay));
        }
        ownership.start_hold_limit();
        Ok(ownership)
    }

    /// Cancels the deadline, renewals and event subscription of a hold that has ended.
    pub(crate) fn unregister(&self, hold: &Hold) {
        if self.spec.lease.is_some() {
            self.engine.deadlines.forget(hold.id());
            self.engine.renewer.forget(hold);
        }
        if self.engine.adapter.always_sends_events || hold.observed.load(Ordering::Acquire) {
            self.engine.unsubscribe(hold);
        }
    }
}
