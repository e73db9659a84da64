//! The holders and waiters of one lock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::oneshot;

use crate::Primitive;
use crate::backend::{Attempt, AttemptId, Environment, Grant, Holder, Inspection, Outcome};
use crate::clock::Time;

/// Holders and waiters.
#[derive(Default)]
pub(super) struct State {
    holders: Vec<Holding>,
    /// Boxed to save memory: most held locks have no waiters.
    queue: Option<Box<WaitQueue>>,
}

/// The waiters of a lock.
#[derive(Default)]
struct WaitQueue {
    waiting: VecDeque<Waiter>,
    /// A pending upgrade, which takes priority over all waiters.
    upgrading: Option<(AttemptId, oneshot::Sender<()>)>,
}

struct Holding {
    id: AttemptId,
    primitive: Primitive,
    expires: Time,
    token: u64,
    since: SystemTime,
    environment: Arc<Environment>,
}

struct Waiter {
    attempt: Attempt,
    environment: Arc<Environment>,
    grant_sender: oneshot::Sender<Grant>,
}

impl WaitQueue {
    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.upgrading.is_none()
    }
}

/// The token counter and the current time.
#[derive(Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) tokens: &'a AtomicU64,
    pub(super) now: Time,
    /// The time from which a new lease counts.
    pub(super) lease_start: Time,
}

/// A lock's state, borrowed for one operation.
pub(super) struct LockEntry<'a> {
    pub(super) state: &'a mut State,
    pub(super) context: Context<'a>,
}

impl State {
    pub(super) fn is_idle(&self) -> bool {
        self.holders.is_empty() && self.queue.as_ref().is_none_or(|queue| queue.is_empty())
    }

    fn upgrading(&self) -> Option<AttemptId> {
        self.queue.as_ref()?.upgrading.as_ref().map(|(id, _)| *id)
    }

    fn waiter_count(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.waiting.len())
    }

    fn queue(&mut self) -> &mut WaitQueue {
        self.queue.get_or_insert_default()
    }

    fn holder(&mut self, id: AttemptId) -> Option<&mut Holding> {
        self.holders.iter_mut().find(|holder| holder.id == id)
    }

    /// Returns whether a new hold of this primitive is compatible with the current ones.
    fn admits(&self, primitive: Primitive) -> bool {
        let all = |allowed: fn(Primitive) -> bool| self.holders.iter().all(|holder| allowed(holder.primitive));
        match primitive {
            Primitive::Mutex | Primitive::Write => self.holders.is_empty(),
            Primitive::Read => all(|other| other != Primitive::Write) && self.upgrading().is_none(),
            Primitive::UpgradeableRead => all(|other| other == Primitive::Read),
            Primitive::Permit(permits) => self.holders.len() < permits.get() as usize,
        }
    }
}

impl LockEntry<'_> {
    fn grant(&mut self, attempt: &Attempt, environment: Arc<Environment>) -> Grant {
        let token = self.next_token();
        let expires = attempt.spec.lease.map_or(Time::NEVER, |lease| self.context.lease_start.after(lease));
        // Most locks have a single holder, so don't over-allocate.
        if self.state.holders.is_empty() {
            self.state.holders.reserve_exact(1);
        }
        self.state.holders.push(Holding {
            id: attempt.id,
            primitive: attempt.spec.target.primitive,
            expires,
            token,
            since: SystemTime::now(),
            environment,
        });
        Grant { token: Some(token), valid_from: Some(self.context.lease_start), ..Grant::default() }
    }

    fn next_token(&self) -> u64 {
        self.context.tokens.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Removes expired holds, then grants the lock to as many waiters as possible.
    pub(super) fn expire_and_grant(&mut self) {
        let now = self.context.now;
        self.state.holders.retain(|holder| holder.expires > now);
        if let Some(id) = self.state.upgrading() {
            let is_only_holder = self.state.holders.iter().all(|holder| holder.id == id);
            if !self.holds(id) {
                self.state.queue().upgrading = None;
            } else if is_only_holder {
                self.become_writer(id);
                if let Some((_, upgrade_sender)) = self.state.queue().upgrading.take() {
                    // If the upgrade was just cancelled, the hold remains a write lock until its release.
                    let _ = upgrade_sender.send(());
                }
            }
        }
        while let Some(waiter) = self.next_admitted() {
            let Waiter { attempt, environment, grant_sender } = waiter;
            let grant = self.grant(&attempt, environment);
            if grant_sender.send(grant).is_err() {
                self.state.holders.retain(|holder| holder.id != attempt.id);
            }
        }
        if self.state.queue.as_ref().is_some_and(|queue| queue.is_empty()) {
            self.state.queue = None;
        }
    }

    /// Removes and returns the first waiter if it can acquire the lock now.
    fn next_admitted(&mut self) -> Option<Waiter> {
        let queue = self.state.queue.as_mut()?;
        while queue.waiting.front().is_some_and(|first| first.grant_sender.is_closed()) {
            queue.waiting.pop_front();
        }
        let primitive = queue.waiting.front()?.attempt.spec.target.primitive;
        if !self.state.admits(primitive) {
            return None;
        }
        self.state.queue().waiting.pop_front()
    }

    fn become_writer(&mut self, id: AttemptId) {
        if let Some(holder) = self.state.holder(id) {
            holder.primitive = Primitive::Write;
        }
    }

    /// Tries once to acquire the lock, without overtaking waiters.
    pub(super) fn try_acquire(&mut self, attempt: &Attempt, environment: &Arc<Environment>) -> Outcome {
        if let Some(holder) = self.state.holder(attempt.id) {
            let grant = Grant { token: Some(holder.token), ..Grant::default() };
            return Outcome::Granted(grant);
        }
        if self.state.waiter_count() == 0 && self.state.admits(attempt.spec.target.primitive) {
            return Outcome::Granted(self.grant(attempt, environment.clone()));
        }
        let expiry = self.next_expiry();
        let retry_after = (expiry != Time::NEVER).then(|| expiry.since(self.context.now));
        Outcome::Contended { retry_after }
    }

    /// Acquires the lock, or joins the queue and returns a receiver for the grant.
    pub(super) fn enqueue(
        &mut self,
        attempt: &Attempt,
        environment: &Arc<Environment>,
    ) -> Result<Grant, oneshot::Receiver<Grant>> {
        if let Outcome::Granted(grant) = self.try_acquire(attempt, environment) {
            return Ok(grant);
        }
        let (grant_sender, receiver) = oneshot::channel();
        self.state.queue().waiting.push_back(Waiter {
            attempt: attempt.clone(),
            environment: environment.clone(),
            grant_sender,
        });
        Err(receiver)
    }

    pub(super) fn abandon(&mut self, id: AttemptId) {
        if let Some(queue) = &mut self.state.queue {
            queue.waiting.retain(|waiter| waiter.attempt.id != id);
        }
        self.release(id);
    }

    pub(super) fn holds(&self, id: AttemptId) -> bool {
        self.state.holders.iter().any(|holder| holder.id == id)
    }

    /// Removes a hold, and returns whether it existed.
    pub(super) fn release(&mut self, id: AttemptId) -> bool {
        let before = self.state.holders.len();
        self.state.holders.retain(|holder| holder.id != id);
        self.state.holders.len() < before
    }

    pub(super) fn detach(&mut self, old: AttemptId, new: AttemptId, lease: Duration) -> bool {
        if let Some(holder) = self.state.holder(old) {
            // Not `lease_start`: no holder renews this lease, so it runs out under test locks too.
            holder.id = new;
            holder.expires = self.context.now.after(lease);
        }
        self.holds(new)
    }

    pub(super) fn renew(&mut self, attempt: &Attempt) -> bool {
        let Some(holder) = self.state.holder(attempt.id) else { return false };
        holder.expires = attempt.spec.lease.map_or(Time::NEVER, |lease| self.context.lease_start.after(lease));
        true
    }

    /// Gives a hold a new fencing token. Returns `None` if there is no such hold.
    pub(super) fn mint(&mut self, id: AttemptId) -> Option<u64> {
        let token = self.next_token();
        self.state.holder(id)?.token = token;
        Some(token)
    }

    /// Requests an upgrade. Returns `None` if there is no such holder.
    pub(super) fn upgrade(&mut self, id: AttemptId) -> Option<oneshot::Receiver<()>> {
        self.state.holder(id)?;
        let (upgrade_sender, receiver) = oneshot::channel();
        self.state.queue().upgrading = Some((id, upgrade_sender));
        Some(receiver)
    }

    /// Upgrades a hold if it is the only one, and returns whether it was upgraded. Returns `None` if there is no such
    /// hold.
    pub(super) fn try_upgrade(&mut self, id: AttemptId) -> Option<bool> {
        self.state.holder(id)?;
        let is_only_holder = self.state.holders.len() == 1;
        if is_only_holder {
            self.become_writer(id);
        }
        Some(is_only_holder)
    }

    pub(super) fn withdraw_upgrade(&mut self, id: AttemptId) {
        if self.state.upgrading() == Some(id) {
            self.state.queue().upgrading = None;
        }
    }

    /// Returns when the next lease expires.
    pub(super) fn next_expiry(&self) -> Time {
        self.state.holders.iter().map(|holder| holder.expires).min().unwrap_or(Time::NEVER)
    }

    /// Returns the earliest time at which an expiry can let this waiter in. The waiters ahead of it count too, because
    /// they can become holders without waking it.
    pub(super) fn next_expiry_ahead_of(&self, id: AttemptId) -> Time {
        let attempts = self.state.queue.iter().flat_map(|queue| &queue.waiting).map(|waiter| &waiter.attempt);
        let leases = attempts.take_while(|attempt| attempt.id != id).filter_map(|attempt| attempt.spec.lease);
        leases.map(|lease| self.context.lease_start.after(lease)).fold(self.next_expiry(), Time::min)
    }

    pub(super) fn inspect(&self, name: &str, now: Time) -> Inspection {
        Inspection {
            name: Some(name.to_owned()),
            physical: name.to_owned(),
            holders: self.state.holders.iter().map(|holder| holder.describe(now)).collect(),
            waiters: Some(self.state.waiter_count()),
            token: self.state.holders.iter().map(|holder| holder.token).max(),
        }
    }

    /// Removes the selected holders. Returns their descriptions and the handles needed to notify them.
    pub(super) fn evict(
        &mut self,
        now: Time,
        is_selected: impl Fn(&Holder) -> bool,
    ) -> Vec<(Holder, Arc<Environment>, AttemptId)> {
        let evicted = self.state.holders.extract_if(.., |holder| is_selected(&holder.describe(now)));
        evicted.map(|holder| (holder.describe(now), holder.environment, holder.id)).collect()
    }
}

impl Holding {
    fn describe(&self, now: Time) -> Holder {
        Holder {
            owner: crate::labels::join(
                &format!("pid {} ({:?})", std::process::id(), self.id),
                self.environment.labels.as_str(),
                usize::MAX,
            ),
            primitive: Some(self.primitive.as_str()),
            since: Some(self.since),
            remaining: (self.expires != Time::NEVER).then(|| self.expires.since(now)),
            token: Some(self.token),
            pid: Some(std::process::id()),
            host: Some(crate::backend::host_name()),
            owner_id: Some(self.id.public()),
            ..Holder::default()
        }
    }
}
