//! All application locks of a server.

use std::collections::{BTreeMap, HashMap};

use super::deadlock::{self, Graph};
use super::queue::{Queue, Waiter};
use super::{Key, Mode, Owner};

/// The id of a queued request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The immediate result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The lock was granted.
    Granted,
    /// The request was queued.
    Waits(Ticket),
    /// The lock is busy, and the caller chose not to wait.
    Refused,
}

/// The status of a queued request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// The request is still queued.
    Still,
    /// The lock was granted.
    Granted,
    /// The request was chosen as a deadlock victim.
    Victim,
}

/// The owner doesn't hold that lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotHeld;

/// One row of the table: a hold or a waiting request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The lock's key.
    pub key: Key,
    /// The holder or waiter.
    pub owner: Owner,
    /// The mode that is held, or that a waiter would hold.
    pub mode: Mode,
    /// `true` for a hold, `false` for a waiting request.
    pub granted: bool,
    /// Whether the owner waits for a stronger mode than it holds. The existing hold is a separate row.
    pub converts: bool,
}

/// All application locks of a server.
#[derive(Debug, Default)]
pub struct Table {
    queues: BTreeMap<Key, Queue>,
    last_ticket: u64,
    /// The results of finished waits, kept until they are collected.
    decided: HashMap<Ticket, Waiting>,
    /// The sessions whose waits have ended, and that the caller must still wake.
    woken: Vec<i32>,
}

impl Table {
    /// Requests a lock. If the owner already holds the lock, a grant increments its reference count, and the mode
    /// becomes the union of the held and the requested mode.
    pub fn ask(&mut self, owner: Owner, key: &Key, mode: Mode, may_wait: bool) -> RequestOutcome {
        let queue = self.queues.entry(key.clone()).or_default();
        let held = queue.held(owner).map(|holder| holder.mode);
        let converts = held.is_some();
        let wanted = held.map_or(mode, |held| held.union(mode));
        if queue.can_grant(owner, wanted, converts, &queue.waiters) {
            queue.grant(owner, wanted);
            return RequestOutcome::Granted;
        }
        if !may_wait {
            return RequestOutcome::Refused;
        }
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        queue.wait(Waiter { ticket, owner, mode: wanted, converts });
        RequestOutcome::Waits(ticket)
    }

    /// Whether `owner` would get the lock without waiting.
    pub fn would_grant(&self, owner: Owner, key: &Key, mode: Mode) -> bool {
        let Some(queue) = self.queues.get(key) else { return true };
        let held = queue.held(owner).map(|holder| holder.mode);
        let wanted = held.map_or(mode, |held| held.union(mode));
        queue.can_grant(owner, wanted, held.is_some(), &queue.waiters)
    }

    /// Returns the status of a queued request.
    pub fn status(&self, ticket: Ticket) -> Waiting {
        self.decided.get(&ticket).copied().unwrap_or(Waiting::Still)
    }

    /// Ends a wait, and returns the status that it had until then. A lock that has already been granted stays held.
    pub fn end_wait(&mut self, key: &Key, ticket: Ticket) -> Waiting {
        if let Some(decided) = self.decided.remove(&ticket) {
            return decided;
        }
        if let Some(queue) = self.queues.get_mut(key) {
            queue.waiters.retain(|waiter| waiter.ticket != ticket);
        }
        self.serve(key);
        Waiting::Still
    }

    /// Decrements the reference count of a hold, and releases the lock at zero.
    ///
    /// # Errors
    ///
    /// Fails if the owner doesn't hold the lock.
    pub fn release(&mut self, owner: Owner, key: &Key) -> Result<(), NotHeld> {
        let queue = self.queues.get_mut(key).ok_or(NotHeld)?;
        let index = queue.holders.iter().position(|holder| holder.owner == owner).ok_or(NotHeld)?;
        let holder = &mut queue.holders[index];
        holder.count -= 1;
        if holder.count == 0 {
            queue.holders.remove(index);
            self.serve(key);
        }
        Ok(())
    }

    /// Removes the holds and waits of all owners that match `should_remove`.
    pub fn forget(&mut self, should_remove: impl Fn(Owner) -> bool) {
        let keys: Vec<Key> = self.queues.keys().cloned().collect();
        for key in keys {
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.holders.retain(|holder| !should_remove(holder.owner));
            queue.waiters.retain(|waiter| !should_remove(waiter.owner));
            self.serve(&key);
        }
    }

    /// Returns the mode that the owner holds.
    pub fn mode(&self, owner: Owner, key: &Key) -> Option<Mode> {
        self.queues.get(key)?.held(owner).map(|holder| holder.mode)
    }

    /// Returns the reference count of the owner's hold.
    pub fn count(&self, owner: Owner, key: &Key) -> u32 {
        self.queues.get(key).and_then(|queue| queue.held(owner)).map_or(0, |holder| holder.count)
    }

    /// Returns the sessions whose waits have ended since the last call.
    pub fn take_woken(&mut self) -> Vec<i32> {
        std::mem::take(&mut self.woken)
    }

    /// Resolves all deadlocks and returns the victims' session ids. In each cycle, the victim is the newest waiter.
    pub fn resolve_deadlocks(&mut self) -> Vec<i32> {
        let mut victims = Vec::new();
        while let Some(cycle) = deadlock::cycle(&self.wait_for_graph()) {
            let waiters = self.queues.iter().flat_map(|(key, queue)| {
                queue.waiters.iter().map(move |waiter| (waiter.owner.session, waiter.ticket, key))
            });
            let victim = waiters
                .filter(|(session, ..)| cycle.contains(session))
                .max_by_key(|&(_, ticket, _)| ticket)
                .map(|(session, ticket, key)| (session, ticket, key.clone()));
            let Some((session, ticket, key)) = victim else { break };
            if let Some(queue) = self.queues.get_mut(&key) {
                queue.waiters.retain(|waiter| waiter.ticket != ticket);
            }
            self.decided.insert(ticket, Waiting::Victim);
            self.woken.push(session);
            self.serve(&key);
            victims.push(session);
        }
        victims
    }

    /// Returns whether any request is queued.
    pub fn has_waiters(&self) -> bool {
        self.queues.values().any(|queue| !queue.waiters.is_empty())
    }

    /// Returns all holds and waits, grouped by key: first the holders, then the waiters in queue order.
    pub fn rows(&self) -> Vec<Held> {
        let mut rows = Vec::new();
        for (key, queue) in &self.queues {
            for holder in &queue.holders {
                let (owner, mode) = (holder.owner, holder.mode);
                rows.push(Held { key: key.clone(), owner, mode, granted: true, converts: false });
            }
            for waiter in &queue.waiters {
                let (owner, mode, converts) = (waiter.owner, waiter.mode, waiter.converts);
                rows.push(Held { key: key.clone(), owner, mode, granted: false, converts });
            }
        }
        rows
    }

    fn wait_for_graph(&self) -> Graph {
        let mut graph = Graph::new();
        for queue in self.queues.values() {
            for (index, waiter) in queue.waiters.iter().enumerate() {
                graph.entry(waiter.owner.session).or_default().extend(queue.blockers(index));
            }
        }
        graph
    }

    /// Grants the queued requests for `key` that can proceed, and removes the queue if it is empty.
    fn serve(&mut self, key: &Key) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        for waiter in queue.serve() {
            self.decided.insert(waiter.ticket, Waiting::Granted);
            self.woken.push(waiter.owner.session);
        }
        if queue.is_empty() {
            self.queues.remove(key);
        }
    }
}
