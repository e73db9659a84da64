//! Turns a hold into one long lease that outlives its process. Any process can then renew or end that lease.
//!
//! The hold gets a new id. So a renewal that is still on its way can't shorten the lease, and the id, which others will
//! see, reveals nothing about this process's other holds.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::{Attempt, AttemptId, BackendError, BoxFuture, Effect, Holding, Purpose, Released};
use crate::clock::Sleep;
use crate::engine::release::releaser::Delay;
use crate::engine::{LockQueue, Ownership};
use crate::error::spell_duration;
use crate::{Error, LossReason, Primitive, Release, Result};

const LONGEST_LEASE: Duration = Duration::from_secs(7 * 24 * 60 * 60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const WITHOUT_DETACH: &str =
    "use `run`, or Redis, Kubernetes, MongoDB, S3, Azure with locking=etag, or PostgreSQL or MySQL with scope=lease";

/// Releases the long lease unless the caller has received its id.
struct LeaseGuard {
    lock_queue: Arc<LockQueue>,
    lease: Option<Arc<Holding>>,
    _delay: Delay,
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.lock_queue.clean_up(lease);
        }
    }
}

impl Ownership {
    pub(crate) async fn detach(self, duration: Duration) -> Result<AttemptId> {
        let hold = self.hold().clone();
        let lock_queue = hold.lock_queue().clone();
        let engine = hold.engine().clone();
        engine.check_not_forked()?;
        lock_queue.check_detach(Some(duration))?;
        // Their check wouldn't find the hold under its new id.
        hold.former_owners_answered().await;

        // The lease moves to a new id. Until the caller has that id, the guard is responsible for it.
        hold.disable_hand_off();
        engine.renewer.forget(&hold);
        let id = AttemptId(u128::from(engine.random.next()) << 64 | u128::from(engine.random.next()));
        let _delay = engine.delay(engine.delay_exit());
        let guard = LeaseGuard { lock_queue: lock_queue.clone(), lease: Some(lock_queue.holding_of(id)), _delay };

        let detach = async move {
            let backend = hold.engine().backend.extensions().require_detach()?;
            let request = || backend.detach(hold.holding(), id, duration);
            let error = match lock_queue.repeat_in_outage(request).await {
                (Ok(true), _) => {
                    self.forget();
                    return Ok(guard);
                }
                (Ok(false), _) => Error::lost(LossReason::Gone),
                (Err(error), false) => error,
                (Err(error), true) => error
                    .with_effect(Effect::Unknown)
                    .with_advice("the lock may stay held for the whole time; check its status, and force its release"),
            };
            // Release the old id before the guard releases the new one. In the other order, a late request could move
            // the lease in between, and both releases would miss it. A failure has been logged.
            let _ = self.end().answer().await;
            Err(lock_queue.add_context(error))
        };

        engine.call_backend(detach).await?.lease = None;
        Ok(id)
    }
}

impl LockQueue {
    pub(crate) fn check_detach(&self, duration: Option<Duration>) -> Result<()> {
        let capabilities = &self.engine.capabilities;
        let shortest = capabilities.lease.map_or(Duration::ZERO, |bounds| bounds.min);
        Err(self.add_context(match duration {
            _ if !capabilities.detach => Error::unsupported("this backend can't keep a lock without a process")
                .with_advice(self.engine.tuning.way_out.unwrap_or(WITHOUT_DETACH)),
            _ if self.spec.target.primitive != Primitive::Mutex => Error::unsupported("only a mutex can be detached"),
            Some(duration) if !(shortest..=LONGEST_LEASE).contains(&duration) => {
                let [lease, min, max] = [duration, shortest, LONGEST_LEASE].map(spell_duration);
                Error::misconfigured(format!("a lease of {lease} is outside the allowed range of {min} to {max}"))
            }
            Some(duration) if self.spec.options.hold_at_most.is_some_and(|limit| limit < duration) => {
                Error::misconfigured(format!("a lease of {} is longer than hold-at-most", spell_duration(duration)))
            }
            _ => return Ok(()),
        }))
    }

    pub(crate) async fn release_detached(self: &Arc<Self>, id: AttemptId) -> Result<Release> {
        self.engine.check_open()?;
        self.check_detach(None)?;
        let lock_queue = self.clone();
        let lease = self.holding_of(id);
        let release = async move {
            let backend = lock_queue.engine.backend.extensions().require_detach()?;
            match lock_queue.repeat_in_outage(|| backend.release_detached(&lease)).await {
                (Ok(Released::Gone(reason)), false) => Ok(Release::AlreadyLost(reason)),
                // A request whose reply was lost may be the reason why the hold is gone.
                (Ok(_), _) => Ok(Release::Released),
                (Err(error), is_uncertain) => {
                    Err(lock_queue.add_context(error.with_effect(Effect::none_if(!is_uncertain))))
                }
            }
        };
        self.engine.call_backend(release).await
    }

    pub(crate) async fn renew_detached(self: &Arc<Self>, id: AttemptId, duration: Duration) -> Result<()> {
        self.engine.check_open()?;
        self.check_detach(Some(duration))?;
        let lock_queue = self.clone();
        let lease = self.holding_of(id);
        let renew = async move {
            let backend = lock_queue.engine.backend.extensions().require_detach()?;
            let request = || backend.renew_detached(&lease, duration);
            let error = match lock_queue.repeat_in_outage(request).await {
                (Ok(true), _) => return Ok(()),
                (Ok(false), _) => Error::lost(LossReason::Gone),
                (Err(error), is_uncertain) => error.with_effect(Effect::none_if(!is_uncertain)),
            };
            Err(lock_queue.add_context(error))
        };
        self.engine.call_backend(renew).await
    }

    fn holding_of(&self, id: AttemptId) -> Arc<Holding> {
        Arc::new(Holding { attempt: Attempt { id, spec: self.spec.clone(), waits: false }, state: None })
    }

    /// Repeats a request during a short outage or a failover. Also returns whether a failed one may have taken effect.
    async fn repeat_in_outage<'a, T: Send>(
        &self,
        request: impl Fn() -> BoxFuture<'a, Result<T>> + Send,
    ) -> (Result<T>, bool) {
        let engine = &self.engine;
        let mut failing_since = None;
        let mut is_uncertain = false;
        loop {
            let ready = if let Some(ready) = engine.backend.ready(Purpose::Hold) { ready.await } else { Ok(()) };
            let error = match ready {
                Ok(()) => match engine.with_timeout(&self.spec, request()).await {
                    Ok(reply) => return (Ok(reply), is_uncertain),
                    Err(error) => error,
                },
                Err(error) => error.with_effect(Effect::None),
            };
            is_uncertain |= !error.has_no_effect();
            let since = *failing_since.get_or_insert(engine.clock.now());
            if !engine.is_passing_outage(&error, since).await {
                return (Err(error), is_uncertain);
            }
            Sleep::new(engine.clock.clone(), RETRY_INTERVAL).await;
        }
    }
}
