//! Decides which task may call the backend, which tasks wait, and which one gets a released hold.
//!
//! The queue is a plain state machine, and its caller provides the mutex. A model checker can therefore explore every
//! order in which tasks can call the queue.
//!
//! A *turn* is the time for which this process keeps one grant from the backend, including its local hand-offs. A
//! *reservation* sets room aside for a hold while a caller makes its own attempt.

use std::collections::{BTreeMap, VecDeque};

/// The maximum number of consecutive local hand-offs before other processes get a turn.
pub(crate) const MAX_HAND_OFFS: u32 = 16;

/// The first-in, first-out queue of one lock, with waiters of type `W`.
#[derive(Debug)]
pub(crate) struct Queue<W> {
    /// Waiters in ticket order.
    waiting: VecDeque<Ticketed<W>>,
    /// Waiters that need no further grant, because they are about to share one. They can still leave, but no longer
    /// count as being in line.
    #[expect(clippy::box_collection, reason = "few queues need it, and their size shows in the time of a local lock")]
    set_aside: Option<Box<BTreeMap<u64, W>>>,
    next_ticket: u64,
    /// The number of holds plus the number of reservations.
    hold_count: u32,
    /// How many holds this process can have at once.
    limit: u32,
    /// Whether an acquire task is running. It calls the backend on behalf of the first waiter.
    has_task: bool,
    /// The number of local hand-offs since the last grant from the backend.
    hand_offs: u32,
    /// The hand-off limit for the current turn.
    hand_off_limit: u32,
    /// Whether tasks that arrive during a turn must wait for the next turn, behind the processes that are already in
    /// the backend's queue.
    fair: bool,
}

/// Whether an acquire task has to be started. There is never more than one for a queue.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskAction {
    Start,
    None,
}

/// A waiter and its ticket. Tickets increase in arrival order.
pub(crate) type Ticketed<W> = (u64, W);

/// What to do with a hold that its owner has released.
#[derive(Debug)]
pub(crate) enum ReleaseStep<W> {
    /// Hand it off to this waiter.
    Next(Ticketed<W>),
    /// Release it at the backend, then call [`Queue::returned`].
    Backend,
    /// Release it at the backend, but don't call [`Queue::returned`]. The queue has already lowered its count of holds.
    BackendOnly,
}

impl<W> Queue<W> {
    /// Creates a queue that allows `limit` concurrent holds, or any number for `None`. Set `fair` if the backend queues
    /// waiting processes.
    pub(crate) fn new(limit: Option<u32>, fair: bool) -> Self {
        Self {
            waiting: VecDeque::new(),
            set_aside: None,
            next_ticket: 0,
            hold_count: 0,
            limit: limit.unwrap_or(u32::MAX),
            has_task: false,
            hand_offs: 0,
            hand_off_limit: MAX_HAND_OFFS,
            fair,
        }
    }

    /// Lets the caller bypass the acquire task if no task is waiting and there is room for another hold. Returns a
    /// ticket that keeps the caller's position in case it has to wait. Call [`Self::unreserve`] if the attempt fails.
    pub(crate) fn reserve(&mut self) -> Option<u64> {
        if !self.can_reserve() {
            return None;
        }
        // While a hold remains, its turn continues: the new attempt may fail, and end in another hand-off.
        if self.hold_count == 0 {
            self.hand_offs = 0;
            self.hand_off_limit = MAX_HAND_OFFS;
        }
        self.hold_count += 1;
        self.next_ticket += 1;
        Some(self.next_ticket)
    }

    pub(crate) fn can_reserve(&self) -> bool {
        // Ignore `has_task`: if there is no waiter, the acquire task is about to end.
        self.waiting.is_empty() && self.hold_count < self.limit
    }

    /// Makes a reservation that overtakes the waiters. Non-waiting attempts use this while the waiters are leaving the
    /// lock free so that polling programs can get it.
    pub(crate) fn reserve_ahead_of_waiters(&mut self) -> Option<u64> {
        if self.hold_count >= self.limit {
            return None;
        }
        self.grant_ahead_of_waiters();
        self.next_ticket += 1;
        Some(self.next_ticket)
    }

    /// Cancels a reservation after an unsuccessful attempt.
    pub(crate) fn unreserve(&mut self) -> TaskAction {
        self.hold_count -= 1;
        self.next_action()
    }

    /// Puts a waiter at the end. Returns its ticket.
    pub(crate) fn push(&mut self, waiter: W) -> (u64, TaskAction) {
        self.next_ticket += 1;
        self.waiting.push_back((self.next_ticket, waiter));
        (self.next_ticket, self.next_action())
    }

    /// Sets aside the waiter that has just got a grant, and the next `others`. Returns their tickets.
    pub(crate) fn set_aside(&mut self, first: Ticketed<W>, others: usize) -> Vec<u64> {
        let waiters: Vec<_> = std::iter::once(first).chain(self.waiting.drain(..others)).collect();
        let tickets = waiters.iter().map(|(ticket, _)| *ticket).collect();
        self.set_aside.get_or_insert_default().extend(waiters);
        tickets
    }

    /// Removes and returns those of these waiters that haven't left since they were set aside.
    pub(crate) fn take_set_aside(&mut self, tickets: &[u64]) -> Vec<Ticketed<W>> {
        tickets.iter().filter_map(|ticket| self.set_aside.as_mut()?.remove_entry(ticket)).collect()
    }

    /// Removes a waiter if it is still queued.
    pub(crate) fn cancel(&mut self, ticket: u64) -> Option<W> {
        match self.waiting.binary_search_by_key(&ticket, |(ticket, _)| *ticket) {
            Ok(index) => self.waiting.remove(index).map(|(_, waiter)| waiter),
            Err(_) => self.set_aside.as_mut()?.remove(&ticket),
        }
    }

    /// Returns whether a task is waiting and there is room for another hold.
    pub(crate) fn needs_grant(&self) -> bool {
        !self.waiting.is_empty() && self.hold_count < self.limit
    }

    fn next_action(&mut self) -> TaskAction {
        if !self.has_task && self.needs_grant() {
            self.has_task = true;
            TaskAction::Start
        } else {
            TaskAction::None
        }
    }

    /// Returns whether the acquire task is still needed. If it isn't, records that the task has ended, so the task must
    /// exit.
    pub(crate) fn needs_task(&mut self) -> bool {
        self.has_task = self.needs_grant();
        self.has_task
    }

    pub(crate) fn has_task_without_waiters(&self) -> bool {
        self.has_task && self.waiting.is_empty()
    }

    /// Counts a grant and returns the waiter that gets it. If no waiter is left, the caller must release the hold.
    pub(crate) fn grant(&mut self) -> Option<W> {
        self.hold_count += 1;
        self.hand_offs = 0;
        let next = self.waiting.pop_front().map(|(_, waiter)| waiter);
        self.hand_off_limit = if self.fair {
            // Allow at least one hand-off: the next local task may still arrive before the waiters of other processes.
            u32::try_from(self.waiting.len()).unwrap_or(u32::MAX).clamp(1, MAX_HAND_OFFS)
        } else {
            MAX_HAND_OFFS
        };
        next
    }

    /// Calls [`Self::grant`], and returns the waiter with its ticket.
    pub(crate) fn grant_ticketed(&mut self) -> Option<Ticketed<W>> {
        let ticket = self.waiting.front().map(|(ticket, _)| *ticket);
        ticket.zip(self.grant())
    }

    /// Counts a grant to a non-waiting attempt that bypassed the waiters. The hold can't be handed off locally.
    pub(crate) fn grant_ahead_of_waiters(&mut self) {
        self.hold_count += 1;
        self.hand_offs = 0;
        self.hand_off_limit = 0;
    }

    /// Removes and returns the first waiter, which takes over a hold that is still valid. Returns `None` if no task is
    /// waiting, if the hand-off limit has been reached, or if the lock admits any number of holds.
    pub(crate) fn hand_off(&mut self) -> Option<Ticketed<W>> {
        // Readers never wait for each other, so handing off a read could only overtake a waiting writer.
        if self.hand_offs >= self.hand_off_limit || self.limit == u32::MAX {
            return None;
        }
        let next = self.waiting.pop_front()?;
        self.hand_offs += 1;
        Some(next)
    }

    /// Removes and returns the first waiter if it `may_follow` one that has left during its hand-off.
    pub(crate) fn take_successor(&mut self, may_follow: impl FnOnce(&W) -> bool) -> Option<Ticketed<W>> {
        self.waiting.pop_front_if(|(_, waiter)| may_follow(waiter))
    }

    /// Returns whether the hand-off limit has been reached while local waiters remain.
    pub(crate) fn reached_hand_off_limit(&self) -> bool {
        self.hand_offs >= self.hand_off_limit && !self.waiting.is_empty()
    }

    /// Inserts a waiter in ticket order, after its own attempt found the lock taken or its hand-off failed.
    pub(crate) fn put_back(&mut self, (ticket, waiter): Ticketed<W>) -> TaskAction {
        let index = self.waiting.partition_point(|(other, _)| *other < ticket);
        self.waiting.insert(index, (ticket, waiter));
        self.next_action()
    }

    /// Tries a hand-off. If the queue is empty, lowers the count of holds immediately instead; the caller must then not
    /// call [`Self::returned`].
    ///
    /// Use this only for backends that release in microseconds: once the count is lowered, a new attempt can start
    /// before the release has finished, and find the lock still taken.
    pub(crate) fn hand_off_or_count_release(&mut self) -> ReleaseStep<W> {
        if self.waiting.is_empty() {
            self.hold_count -= 1;
            return ReleaseStep::BackendOnly;
        }
        self.hand_off().map_or(ReleaseStep::Backend, ReleaseStep::Next)
    }

    /// Lowers the count of holds after a hold has been released or lost.
    pub(crate) fn returned(&mut self) -> TaskAction {
        self.hold_count -= 1;
        self.next_action()
    }

    /// Records that the acquire task ended unexpectedly.
    pub(crate) fn task_died(&mut self) {
        self.has_task = false;
    }

    /// Removes all waiters.
    pub(crate) fn drain(&mut self) -> Vec<W> {
        let set_aside = self.set_aside.take().unwrap_or_default();
        set_aside.into_iter().chain(self.waiting.drain(..)).map(|(_, waiter)| waiter).collect()
    }

    /// Removes waiters from the front while they match `predicate`.
    pub(crate) fn drain_while(&mut self, predicate: impl Fn(&W) -> bool) -> Vec<W> {
        let count = self.waiting.iter().take_while(|(_, waiter)| predicate(waiter)).count();
        self.waiting.drain(..count).map(|(_, waiter)| waiter).collect()
    }

    /// Returns the waiter that gets the next grant.
    pub(crate) fn first_waiter(&self) -> Option<&W> {
        self.waiting.front().map(|(_, waiter)| waiter)
    }

    pub(crate) fn waiters(&self) -> impl Iterator<Item = &W> {
        self.waiting.iter().map(|(_, waiter)| waiter)
    }

    /// Returns the number of waiters in line.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the number of holds and reservations.
    pub(crate) fn hold_count(&self) -> u32 {
        self.hold_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_served_in_order_and_other_processes_get_a_turn() {
        let mut queue = Queue::new(Some(1), false);
        assert_eq!(queue.reserve(), Some(1));
        for waiter in 0..40 {
            assert_eq!(queue.push(waiter).1, TaskAction::None, "no task should start while the lock is held");
        }
        for waiter in 0..MAX_HAND_OFFS {
            assert_eq!(queue.hand_off(), Some((u64::from(waiter) + 2, waiter)));
        }
        assert_eq!(queue.hand_off(), None);
        assert_eq!(queue.returned(), TaskAction::Start);
        assert!(queue.needs_task());
        assert_eq!(queue.grant(), Some(16));
        assert!(!queue.needs_task());
        let next = queue.hand_off().unwrap();
        assert_eq!(next, (19, 17));
        assert_eq!(queue.put_back(next), TaskAction::None);
        assert_eq!(queue.hand_off(), Some((19, 17)));
    }

    #[test]
    fn waiter_arriving_during_a_turn_waits_for_the_next_turn() {
        let mut queue = Queue::new(Some(1), true);
        for waiter in 0..3 {
            let _ = queue.push(waiter);
        }
        assert_eq!(queue.grant(), Some(0));
        assert!(!queue.needs_task());
        let _ = queue.push(3);
        assert_eq!((queue.hand_off(), queue.hand_off()), (Some((2, 1)), Some((3, 2))));
        assert_eq!(queue.hand_off(), None, "other processes may have waited longer");
        assert!(queue.reached_hand_off_limit());
        assert_eq!(queue.returned(), TaskAction::Start);
        assert_eq!(queue.grant(), Some(3));
        let _ = (queue.push(4), queue.push(5));
        assert_eq!(
            (queue.hand_off(), queue.hand_off()),
            (Some((5, 4)), None),
            "each turn allows at least one hand-off"
        );
    }

    #[test]
    fn nobody_overtakes_a_waiter() {
        let mut queue = Queue::new(Some(2), false);
        let first = queue.reserve().unwrap();
        assert!(queue.reserve().is_some() && queue.reserve().is_none());
        let (ticket, _) = queue.push("second");
        assert_eq!(queue.unreserve(), TaskAction::Start);
        assert_eq!(queue.reserve(), None);
        assert_eq!(queue.put_back((first, "first")), TaskAction::None);
        assert_eq!(queue.grant(), Some("first"), "the earlier ticket should win");
        assert_eq!(queue.returned(), TaskAction::None);
        assert_eq!(queue.cancel(ticket), Some("second"));
        assert_eq!(queue.cancel(ticket), None);
        assert!(!queue.needs_task());
        assert!(queue.reserve().is_some());
    }

    #[test]
    fn grant_that_bypassed_waiters_is_not_handed_off() {
        let mut queue = Queue::new(Some(1), true);
        assert_eq!(queue.push("waits").1, TaskAction::Start);
        queue.grant_ahead_of_waiters();
        assert!(!queue.needs_task());
        assert_eq!(queue.hand_off(), None);
        assert!(queue.reached_hand_off_limit());
        assert_eq!(queue.returned(), TaskAction::Start);
        assert_eq!(queue.grant(), Some("waits"));
    }

    #[test]
    fn grant_without_a_waiter_is_counted_until_released() {
        let mut queue = Queue::<()>::new(Some(1), false);
        let (ticket, task) = queue.push(());
        assert_eq!(task, TaskAction::Start);
        queue.cancel(ticket);
        assert_eq!(queue.grant(), None);
        assert_eq!(queue.hold_count(), 1);
        assert_eq!(queue.returned(), TaskAction::None);
        assert_eq!(queue.hold_count(), 0);
    }
}
