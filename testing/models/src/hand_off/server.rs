//! Models the server, mirroring `mutex_acquire.lua`, `mutex_hand_off.lua`, `mutex_release.lua`, `mutex_renew.lua` and
//! `common.lua` line by line.
//!
//! A *ticket* is the number that orders a queue entry. A *push* is a notification to a waiter.

use super::state::{Entry, Id, Lock, Message, Request, RequestKind, State};
use super::{CLOCK_STEP, HAND_OFFS, HandOff, INITIAL_LEASE, LEASE, Mutant};

impl HandOff {
    /// Runs a script or a command.
    pub(super) fn run(&self, state: &mut State, client: usize, request: Request) {
        let id = Id { client: client as u8, attempt: request.attempt };
        let answer = match request.kind {
            RequestKind::Acquire => Some(self.acquire(state, id)),
            RequestKind::Set => Some(Message::Set { succeeded: set_if_free(state, id) }),
            RequestKind::CheckQueue => Some(Message::Queue { exists: !state.queue.is_empty() }),
            RequestKind::Undo => {
                self.release(state, id, false);
                Some(Message::Undone)
            }
            RequestKind::Renew => Some(self.renew(state, id)),
            RequestKind::Release | RequestKind::Abandon => {
                self.release(state, id, request.kind == RequestKind::Abandon);
                None
            }
        };
        let client = state.client(client);
        if let Some(answer) = answer
            && request.awaited
            && client.connected
        {
            client.inbox.push(answer);
        }
    }

    fn acquire(&self, state: &mut State, id: Id) -> Message {
        if state.lock.is_none() {
            self.enqueue(state, id);
            self.hand_off(state, 0);
            if state.lock.is_none() && queue_position(state, id).is_some() {
                dequeue(state, id);
                return self.take_lock(state, id);
            }
        }
        if let Some(lock) = &mut state.lock
            && lock.owner == id
        {
            lock.left = LEASE;
            let token = lock.token;
            dequeue(state, id);
            return Message::Acquired { token };
        }
        Message::Enqueued { ticket: self.enqueue(state, id) }
    }

    fn take_lock(&self, state: &mut State, id: Id) -> Message {
        let token = self.next_token(state);
        state.lock = Some(Lock { owner: id, token, left: LEASE, count: 0 });
        Message::Acquired { token }
    }

    fn release(&self, state: &mut State, id: Id, is_abandon: bool) {
        let was_queued = is_abandon && dequeue(state, id);
        let Some(lock) = state.lock else {
            if was_queued {
                self.hand_off(state, 0);
            }
            return;
        };
        if lock.owner != id && !self.has_mutant(Mutant::AnyOwner)
            || is_abandon && self.has_mutant(Mutant::LeavesQueueOnly)
        {
            return;
        }
        state.lock = None;
        if !state.queue.is_empty() {
            if lock.count + 1 >= HAND_OFFS {
                self.wake_first_waiter(state);
            } else {
                self.hand_off(state, lock.count + 1);
            }
        }
    }

    fn renew(&self, state: &mut State, id: Id) -> Message {
        match &mut state.lock {
            Some(lock) if lock.owner == id => lock.left = LEASE,
            None if self.has_mutant(Mutant::RenewalCreates) => {
                let token = state.counter;
                state.lock = Some(Lock { owner: id, token, left: LEASE, count: 0 });
            }
            _ => return Message::Gone,
        }
        Message::Renewed
    }

    fn next_token(&self, state: &mut State) -> u8 {
        if self.has_mutant(Mutant::TokenByClock) && state.is_clock_behind {
            return 0;
        }
        state.counter += 1;
        state.counter
    }

    fn enqueue(&self, state: &mut State, id: Id) -> u8 {
        if let Some(entry) = state.queue.iter_mut().find(|entry| entry.id == id) {
            entry.left = INITIAL_LEASE;
            return entry.ticket;
        }
        let ticket = if self.has_mutant(Mutant::TicketByClock) && state.is_clock_behind {
            state.queue.iter().last().map_or(0, |last| last.ticket + 1)
        } else {
            // Skip one number, because the branch above may later issue that number as `last.ticket + 1`.
            state.highest_ticket() + 2
        };
        state.queue.push(Entry { id, ticket, left: INITIAL_LEASE, is_overtaken: false });
        ticket
    }

    /// Returns the first unexpired entry at or after `index`, and removes the expired entries that it skips.
    fn next_live_entry(&self, state: &mut State, index: usize) -> Option<Entry> {
        while let Some(entry) = state.queue.get(index) {
            if entry.left > 0 || self.has_mutant(Mutant::NoTimer) {
                return Some(entry);
            }
            state.queue.remove(index);
        }
        None
    }

    /// Hands the lock to the first waiter that is still subscribed. `count` is the number of consecutive hand-offs to
    /// record in the new hold.
    fn hand_off(&self, state: &mut State, count: u8) {
        let mut index = 0;
        while let Some(Entry { id, ticket, .. }) = self.next_live_entry(state, index) {
            let token = self.next_token(state);
            if publish(state, id, Message::Granted { attempt: id.attempt, ticket, token }) {
                dequeue(state, id);
                state.lock = Some(Lock { owner: id, token, left: INITIAL_LEASE, count });
                return;
            }
            index += 1;
        }
    }

    fn wake_first_waiter(&self, state: &mut State) {
        let mut index = 0;
        while let Some(Entry { id, .. }) = self.next_live_entry(state, index) {
            if publish(state, id, Message::Free { attempt: id.attempt }) {
                return;
            }
            index += 1;
        }
    }
}

fn set_if_free(state: &mut State, id: Id) -> bool {
    let is_free = state.lock.is_none();
    if is_free {
        state.lock = Some(Lock { owner: id, token: 0, left: LEASE, count: 0 });
        state.queue.iter_mut().for_each(|entry| entry.is_overtaken = true);
    }
    is_free
}

fn queue_position(state: &State, id: Id) -> Option<usize> {
    state.queue.iter().position(|entry| entry.id == id)
}

fn dequeue(state: &mut State, id: Id) -> bool {
    queue_position(state, id).and_then(|index| state.queue.remove(index)).is_some()
}

/// Sends a push. Returns whether the server believes that the client is still subscribed.
fn publish(state: &mut State, id: Id, message: Message) -> bool {
    let client = state.client(usize::from(id.client));
    if client.connected {
        // A client ignores pushes for an attempt that has ended.
        if client.attempt == id.attempt && client.waits() {
            client.inbox.push(message);
        }
        return true;
    }
    client.half_open
}

/// Advances the server's clock by one tick.
pub(super) fn tick(state: &mut State) {
    if let Some(lock) = &mut state.lock {
        lock.left -= 1;
        if lock.left == 0 {
            state.lock = None;
        }
    }
    for entry in state.queue.iter_mut() {
        entry.left = entry.left.saturating_sub(1);
    }
}

/// Sets the server's clock back. Keys expire later, and expired waiters may count as alive again.
pub(super) fn step_back(state: &mut State) {
    state.is_clock_behind = true;
    if let Some(lock) = &mut state.lock {
        lock.left += CLOCK_STEP;
    }
    for entry in state.queue.iter_mut() {
        entry.left += CLOCK_STEP;
    }
}
