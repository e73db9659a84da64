//! The queue of this process for one lock: who may ask the backend, who waits, who gets a hold that comes back.
//!
//! It is a plain state machine, catch_panic by a mutex outside, so that a model checker can run it against every
//! interleaving of its callers. `W` is whatever stands for a waiter.

use std::collections::VecDeque;

/// How many times in a row a hold may go from one holder of this process to the next, before others get a turn.
pub(crate) const MAX_HAND_OFFS: u32 = 16;

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct Queue<W> {
    /// Waiters in the order in which they came, with their tickets.
    waiting: VecDeque<Ticketed<W>>,
    next_ticket: u64,
    /// Holds of this process, and attempts that are under way outside the acquire task.
    out: u32,
    /// How many holds this process can have at once.
    limit: u32,
    /// Whether an acquire task asks the backend on behalf of the first waiter.
    has_task: bool,
    /// Local hand-offs since the backend last granted.
    hand_offs: u32,
    /// How many there may be until others get a turn.
    turn: u32,
    /// Whether those who come during a turn wait for the next one, because other processes stand in a queue too.
    fair: bool,
}

/// Whether an acquire task has to be started. There is never more than one for a queue.
#[must_use]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskAction {
    Start,
    None,
}

/// A waiter with the ticket that says since when it waits.
pub(crate) type Ticketed<W> = (u64, W);

/// What becomes of a hold that comes back.
#[derive(Debug)]
pub(crate) enum ReleaseStep<W> {
    /// This waiter gets it.
    Next(Ticketed<W>),
    /// The backend gets it, and [`Queue::returned`] has to be called then.
    Backend,
    /// The backend gets it, and that is accounted for.
    BackendCounted,
}

impl<W> Queue<W> {
    /// `limit`: how many holds there can be at once. `fair`: the backend has a queue in which other processes may stand.
    pub(crate) fn new(limit: Option<u32>, fair: bool) -> Self {
        Self {
            waiting: VecDeque::new(),
            next_ticket: 0,
            out: 0,
            limit: limit.unwrap_or(u32::MAX),
            has_task: false,
            hand_offs: 0,
            turn: MAX_HAND_OFFS,
            fair,
        }
    }

    /// Lets the caller make an attempt of its own, past the acquire_task, if nobody is before it and this process could have another
    /// hold. If the attempt leads to none, [`Self::unreserve`] must be called. The ticket keeps the caller's place in the
    /// queue, should it have to wait.
    pub(crate) fn reserve(&mut self) -> Option<u64> {
        // An acquire task without a waiter is about to end.
        if !self.waiting.is_empty() || self.out >= self.limit {
            return None;
        }
        self.out += 1;
        self.hand_offs = 0;
        self.turn = MAX_HAND_OFFS;
        self.next_ticket += 1;
        Some(self.next_ticket)
    }

    /// As [`Self::reserve`], for a single attempt while those who wait stand back.
    pub(crate) fn reserve_past(&mut self) -> Option<u64> {
        if self.out >= self.limit {
            return None;
        }
        self.grant_past();
        self.next_ticket += 1;
        Some(self.next_ticket)
    }

    /// The attempt for which [`Self::reserve`] was called led to nothing.
    pub(crate) fn unreserve(&mut self) -> TaskAction {
        self.out -= 1;
        self.next_action()
    }

    /// Puts a waiter at the end. Returns its ticket.
    pub(crate) fn push(&mut self, waiter: W) -> (u64, TaskAction) {
        self.next_ticket += 1;
        self.waiting.push_back((self.next_ticket, waiter));
        (self.next_ticket, self.next_action())
    }

    /// Takes a waiter out, if it is still in.
    pub(crate) fn cancel(&mut self, ticket: u64) -> Option<W> {
        let at = self.waiting.binary_search_by_key(&ticket, |(ticket, _)| *ticket).ok()?;
        self.waiting.remove(at).map(|(_, waiter)| waiter)
    }

    /// Whether somebody waits and this process could have another hold.
    pub(crate) fn wanted(&self) -> bool {
        !self.waiting.is_empty() && self.out < self.limit
    }

    fn next_action(&mut self) -> TaskAction {
        if !self.has_task && self.wanted() {
            self.has_task = true;
            TaskAction::Start
        } else {
            TaskAction::None
        }
    }

    /// The acquire task asks whether it is still wanted. If not, it has to end: it counts as ended from here on.
    pub(crate) fn needs_task(&mut self) -> bool {
        self.has_task = self.wanted();
        self.has_task
    }

    /// The backend granted a hold to the acquire task. `None`: nobody waits any longer, and the hold has to be given back
    /// like any other.
    pub(crate) fn grant(&mut self) -> Option<W> {
        self.out += 1;
        self.hand_offs = 0;
        let next = self.waiting.pop_front().map(|(_, waiter)| waiter);
        self.turn = match self.fair {
            // One at least: who comes next in this process may have come before those of others.
            true => u32::try_from(self.waiting.len()).unwrap_or(u32::MAX).clamp(1, MAX_HAND_OFFS),
            false => MAX_HAND_OFFS,
        };
        next
    }

    /// The backend granted a hold to a single attempt, which keeps it: those who wait stand back. Then others have their turn.
    pub(crate) fn grant_past(&mut self) {
        self.out += 1;
        (self.hand_offs, self.turn) = (0, 0);
    }

    /// A hold comes back in good order: who gets it without the backend being asked?
    pub(crate) fn hand_off(&mut self) -> Option<Ticketed<W>> {
        if self.hand_offs >= self.turn {
            return None;
        }
        let next = self.waiting.pop_front()?;
        self.hand_offs += 1;
        Some(next)
    }

    /// Whether others are due a turn although waiters of this process are left.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.hand_offs >= self.turn && !self.waiting.is_empty()
    }

    /// Puts a waiter where its ticket belongs: one whose attempt found the lock taken, or that was to get a hold which turned
    /// out to be none.
    pub(crate) fn put_back(&mut self, (ticket, waiter): Ticketed<W>) -> TaskAction {
        let at = self.waiting.partition_point(|(other, _)| *other < ticket);
        self.waiting.insert(at, (ticket, waiter));
        self.next_action()
    }

    /// As [`Self::hand_off`]; if nobody waits at all, the hold counts as no longer this process's at once, and
    /// [`Self::returned`] must not be called for it. For backends where giving back is a matter of microseconds, during
    /// which an attempt of this process may find the lock taken.
    pub(crate) fn hand_off_or_return(&mut self) -> ReleaseStep<W> {
        if self.waiting.is_empty() {
            self.out -= 1;
            return ReleaseStep::BackendCounted;
        }
        self.hand_off().map_or(ReleaseStep::Backend, ReleaseStep::Next)
    }

    /// A hold is no longer this process's.
    pub(crate) fn returned(&mut self) -> TaskAction {
        self.out -= 1;
        self.next_action()
    }

    /// The acquire task ended out of turn.
    pub(crate) fn task_died(&mut self) {
        self.has_task = false;
    }

    /// Takes all waiters out.
    pub(crate) fn drain(&mut self) -> Vec<W> {
        self.waiting.drain(..).map(|(_, waiter)| waiter).collect()
    }

    /// Takes out the first waiters, up to one that is not meant.
    pub(crate) fn drain_while(&mut self, is_meant: impl Fn(&W) -> bool) -> Vec<W> {
        let count = self.waiting.iter().take_while(|(_, waiter)| is_meant(waiter)).count();
        self.waiting.drain(..count).map(|(_, waiter)| waiter).collect()
    }

    /// Whether somebody asks the backend on behalf of the first waiter.
    pub(crate) fn has_task(&self) -> bool {
        self.has_task
    }

    /// How many wait.
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// How many holds and attempts are out.
    pub(crate) fn out(&self) -> u32 {
        self.out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_are_served_in_order_and_others_get_a_turn() {
        let mut queue = Queue::new(Some(1), false);
        assert_eq!(queue.reserve(), Some(1));
        for waiter in 0..40 {
            assert_eq!(queue.push(waiter).1, TaskAction::None, "a hold is out, so nobody may ask the backend");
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
    fn who_comes_during_a_turn_waits_for_the_next_one() {
        let mut queue = Queue::new(Some(1), true);
        for waiter in 0..3 {
            let _ = queue.push(waiter);
        }
        assert_eq!(queue.grant(), Some(0));
        assert!(!queue.needs_task());
        let _ = queue.push(3);
        assert_eq!((queue.hand_off(), queue.hand_off()), (Some((2, 1)), Some((3, 2))));
        assert_eq!(queue.hand_off(), None, "others may wait longer");
        assert!(queue.is_exhausted());
        assert_eq!(queue.returned(), TaskAction::Start);
        assert_eq!(queue.grant(), Some(3));
        let _ = (queue.push(4), queue.push(5));
        assert_eq!((queue.hand_off(), queue.hand_off()), (Some((5, 4)), None), "one at least");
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
        assert_eq!(queue.grant(), Some("first"), "it came before the other one");
        assert_eq!(queue.returned(), TaskAction::None);
        assert_eq!(queue.cancel(ticket), Some("second"));
        assert_eq!(queue.cancel(ticket), None);
        assert!(!queue.needs_task());
        assert!(queue.reserve().is_some());
    }

    #[test]
    fn single_attempt_keeps_its_grant_and_others_come_next() {
        let mut queue = Queue::new(Some(1), true);
        assert_eq!(queue.push("waits").1, TaskAction::Start);
        queue.grant_past();
        assert!(!queue.needs_task());
        assert_eq!(queue.hand_off(), None);
        assert!(queue.is_exhausted());
        assert_eq!(queue.returned(), TaskAction::Start);
        assert_eq!(queue.grant(), Some("waits"));
    }

    #[test]
    fn a_grant_that_nobody_waits_for_comes_back() {
        let mut queue = Queue::<()>::new(Some(1), false);
        let (ticket, task) = queue.push(());
        assert_eq!(task, TaskAction::Start);
        queue.cancel(ticket);
        assert_eq!(queue.grant(), None);
        assert_eq!(queue.out(), 1);
        assert_eq!(queue.returned(), TaskAction::None);
        assert_eq!(queue.out(), 0);
    }
}
