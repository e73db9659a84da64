//! The holders and waiters of one resource.

use super::{Mode, Owner, Ticket};

/// One owner's hold.
#[derive(Debug, Clone)]
pub(super) struct Holder {
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    /// How many times the owner was granted the lock. Each grant needs its own release.
    pub(super) count: u32,
}

/// One request that waits.
#[derive(Debug, Clone)]
pub(super) struct Waiter {
    pub(super) ticket: Ticket,
    pub(super) owner: Owner,
    /// The union of the requested mode and the mode already held.
    pub(super) mode: Mode,
    /// Whether the request is a *conversion*: its owner already holds the lock, and wants a stronger mode.
    pub(super) converts: bool,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) holders: Vec<Holder>,
    pub(super) waiters: Vec<Waiter>,
}

impl Queue {
    /// Returns the hold of `owner`, if it has one.
    pub(super) fn held(&self, owner: Owner) -> Option<&Holder> {
        self.holders.iter().find(|holder| holder.owner == owner)
    }

    /// Returns whether `owner` could hold `mode` now. `ahead` lists the waiters that are queued before this request. A
    /// session and its transaction are separate owners, but don't block each other.
    pub(super) fn can_grant(&self, owner: Owner, mode: Mode, converts: bool, ahead: &[Waiter]) -> bool {
        let holders_allow =
            self.holders.iter().all(|held| held.owner.session == owner.session || held.mode.is_compatible_with(mode));
        // A conversion skips the queue, because the waiters may be waiting for the hold that it converts.
        holders_allow && (converts || ahead.iter().all(|waiter| waiter.mode.is_compatible_with(mode)))
    }

    pub(super) fn grant(&mut self, owner: Owner, mode: Mode) {
        match self.holders.iter_mut().find(|holder| holder.owner == owner) {
            Some(holder) => {
                holder.mode = holder.mode.union(mode);
                holder.count += 1;
            }
            None => self.holders.push(Holder { owner, mode, count: 1 }),
        }
    }

    /// Queues a waiter. Conversions go before new requests; each group is in arrival order.
    pub(super) fn wait(&mut self, waiter: Waiter) {
        let index = if waiter.converts {
            self.waiters.iter().position(|other| !other.converts).unwrap_or(self.waiters.len())
        } else {
            self.waiters.len()
        };
        self.waiters.insert(index, waiter);
    }

    /// Grants all requests that can proceed, in order, and returns them.
    pub(super) fn serve(&mut self) -> Vec<Waiter> {
        let mut served = Vec::new();
        let mut index = 0;
        while index < self.waiters.len() {
            let waiter = &self.waiters[index];
            if self.can_grant(waiter.owner, waiter.mode, waiter.converts, &self.waiters[..index]) {
                let waiter = self.waiters.remove(index);
                self.grant(waiter.owner, waiter.mode);
                served.push(waiter);
            } else {
                index += 1;
            }
        }
        served
    }

    pub(super) fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty()
    }

    /// The sessions that the waiter at `index` waits for.
    pub(super) fn blockers(&self, index: usize) -> Vec<i32> {
        let waiter = &self.waiters[index];
        let mut sessions: Vec<i32> = self
            .holders
            .iter()
            .filter(|held| held.owner.session != waiter.owner.session && !held.mode.is_compatible_with(waiter.mode))
            .map(|held| held.owner.session)
            .collect();
        if !waiter.converts {
            let ahead = self.waiters[..index].iter().filter(|other| !other.mode.is_compatible_with(waiter.mode));
            sessions.extend(ahead.map(|other| other.owner.session));
        }
        sessions
    }
}
