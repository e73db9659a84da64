//! Shares the right to wait on the server among the waiters of one pool.
//!
//! A server hands a busy lock straight to the next session in its queue, so a waiter that only polls never gets it. But
//! each wait on the server costs a connection. So the pool has a few *places*, and only a waiter with a place queues.
//!
//! While all waiters fit, each keeps its place. Otherwise they take turns. Nobody knows in advance whether a wait will
//! last for a millisecond or, as a standby's does, for a month. A waiter therefore begins with a short *stay*, after
//! which another may displace it. That costs its position in the server's queue, so its next stay is longer. In the
//! end, one is long enough to reach the front.
//!
//! A won lock stays on the session that waited for it. If that would leave too few sessions for the places, the pool
//! moves the grant to a shared one. A rival can take the lock in that moment, so its later grants are not moved.
//!
//! # Why nobody starves
//!
//! 1. Place 0 *rotates*: it goes to the waiter that has lacked a place for longest. Newcomers line up behind that one.
//! 2. Nothing cuts a stay on that place short, and a stay that is used up makes the next one four times as long.
//! 3. So each waiter gets ever longer stays, and one of them outlasts the holders that the server has queued before it.
//!
//! That needs one place. A pool whose sessions all hold locks has none, and its waiters only poll.
//!
//! # How long a wait can take
//!
//! A waiter that needs the time `T` to reach the front of the server's queue uses up stays of 0.25 s, 1 s, 4 s and so
//! on, until one exceeds `T`. Before each, the rotation may serve every other waiter once, and pause for as long. The
//! stays of standbys have no limit, so on the rotating place alone, a wait can take hours.
//!
//! The other places prevent that. The odd ones serve only first stays, which are enough for most waits. The even
//! ones serve the shortest stay, and cut a standby's short for it. From three places on, the
//! waiter with the shortest stay thus gets a place within [`LONG_SAFE_STAY`], or within that stay if it is longer.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pilotman_core::clock::Time;
use tokio::sync::watch;

use crate::pool::limits::{CROWD_MEMORY, FIRST_STAY, LONG_SAFE_STAY, NEW_WAIT_AGE, SHORT_SAFE_STAY, STAY_GROWTH};

pub(crate) type WaiterId = u64;

/// Whom a place serves while there are more waiters than places.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    /// Only waits that have just begun. Most of those end soon, and shouldn't have to displace a standby first.
    New,
    /// The waiter with the shortest stay, so that a wait of some seconds gets ahead of the standbys. A stay of more
    /// than `safe_stay` is cut short for a shorter one.
    Shortest { safe_stay: Duration },
    /// All waiters in turn, each for its whole stay. This place alone ensures that nobody starves.
    Rotating,
}

impl Role {
    fn of(place: usize) -> Self {
        match place {
            0 => Self::Rotating,
            _ if place % 2 == 1 => Self::New,
            _ if place % 4 == 2 => Self::Shortest { safe_stay: LONG_SAFE_STAY },
            _ => Self::Shortest { safe_stay: SHORT_SAFE_STAY },
        }
    }
}

struct Waiter {
    /// How long the waiter may keep its current or next place.
    stay: Duration,
    /// When it arrived, or last got or lost a place.
    changed_at: Time,
    /// When its current wait on the server began.
    queued_at: Option<Time>,
    has_place: watch::Sender<bool>,
}

impl Waiter {
    /// Returns how much of its stay a waiter with a place has used. The time for a login doesn't count.
    fn used_stay(&self, now: Time) -> Duration {
        self.queued_at.map_or(Duration::ZERO, |queued_at| now.since(queued_at.max(self.changed_at)))
    }

    /// A stay grows by one step, however long nobody has asked for the place. Otherwise a standby that has had it for a
    /// day could next keep it for days.
    fn next_stay(&self, now: Time) -> Duration {
        if self.used_stay(now) >= self.stay { self.stay * STAY_GROWTH } else { self.stay }
    }
}

/// The waiters of one pool, and which of them have places.
#[derive(Default)]
pub(crate) struct Places {
    waiters: BTreeMap<WaiterId, Waiter>,
    next_id: WaiterId,
    /// The waiter in each place. The list grows with demand, because the number of places may be huge.
    occupants: Vec<Option<WaiterId>>,
    /// The waiters without a place, by how long they have lacked one.
    line: BTreeSet<(Time, WaiterId)>,
    /// The same waiters, by their stay.
    line_by_stay: BTreeSet<(Duration, Time, WaiterId)>,
    /// The most waiters of a recent crowd, or zero. While it may come back, vacant places keep their roles.
    crowd_size: usize,
    /// When there were last more waiters than places.
    crowded_at: Time,
    /// After each stay, the rotation pauses for as long. Meanwhile, its place serves only shorter stays.
    pause_length: Duration,
    pause_ends: Time,
}

impl Places {
    /// Adds a waiter. The receiver says whether [`Self::assign`] has given it a place.
    pub(crate) fn join(&mut self, now: Time) -> (WaiterId, watch::Receiver<bool>) {
        let id = self.next_id;
        self.next_id += 1;
        let (has_place, receiver) = watch::channel(false);
        self.waiters.insert(id, Waiter { stay: FIRST_STAY, changed_at: now, queued_at: None, has_place });
        self.enter_line(id, now);
        (id, receiver)
    }

    pub(crate) fn leave(&mut self, id: WaiterId) {
        self.leave_line(id);
        self.waiters.remove(&id);
        if let Some(occupant) = self.occupants.iter_mut().find(|occupant| **occupant == Some(id)) {
            *occupant = None;
        }
    }

    /// Records when a waiter's wait on the server began, or that it has ended.
    pub(crate) fn set_queued_at(&mut self, id: WaiterId, time: Option<Time>) {
        self.waiter(id).queued_at = time;
    }

    pub(crate) fn waiter_count(&self) -> usize {
        self.waiters.len()
    }

    pub(crate) fn occupied_count(&self) -> usize {
        self.waiters.len() - self.line.len()
    }

    pub(crate) fn has_line(&self) -> bool {
        !self.line.is_empty()
    }

    /// Gives out `count` places, and tells the waiters that get or lose one.
    pub(crate) fn assign(&mut self, count: usize, now: Time) {
        let is_crowded = self.waiters.len() > count;
        if is_crowded {
            self.crowd_size = self.crowd_size.max(self.waiters.len());
            self.crowded_at = now;
        } else if self.crowd_size <= count || now.since(self.crowded_at) >= CROWD_MEMORY {
            self.crowd_size = 0;
        }

        let mut changed = self.resize(count, now);
        while let Some((place, id)) = self.next_change(is_crowded, now) {
            if let Some(occupant) = self.occupants[place].take() {
                self.displace(occupant, Role::of(place), now);
                changed.push(occupant);
            } else {
                self.leave_line(id);
                self.waiter(id).changed_at = now;
                self.occupants[place] = Some(id);
                changed.push(id);
            }
        }

        // Tell them only now. A waiter may have lost one place and got another. If it heard of the loss in between, it
        // could leave the server's queue for nothing.
        for id in changed {
            self.waiters[&id].has_place.send_replace(self.occupants.contains(&Some(id)));
        }
    }

    /// Changes the number of places. Returns the occupants for whom none is left.
    fn resize(&mut self, count: usize, now: Time) -> Vec<WaiterId> {
        let needed = self.occupants.len().max(self.waiters.len().min(count));
        self.occupants.resize(needed, None);

        let mut removed = Vec::new();
        for id in self.occupants.split_off(needed.min(count)).into_iter().flatten() {
            if let Some(vacant) = self.occupants.iter_mut().find(|occupant| occupant.is_none()) {
                *vacant = Some(id);
            } else {
                self.enter_line(id, now);
                removed.push(id);
            }
        }
        removed
    }

    /// Returns a place, and a waiter that may have it. Within a role, vacant places come first, then old occupants.
    fn next_change(&self, is_crowded: bool, now: Time) -> Option<(usize, WaiterId)> {
        let changes = self.occupants.iter().enumerate().filter_map(|(place, occupant)| {
            let role = Role::of(place);
            let next = self.next_for(role, now)?;
            let is_available =
                occupant.is_none_or(|occupant| is_crowded && self.may_displace(next, occupant, role, now));
            // A new wait displaces a standby rather than take a vacant place that the standbys will soon want back.
            let order = (role != Role::New, occupant.is_some(), role, *occupant);
            is_available.then_some((order, place, next))
        });
        changes.min().map(|(_, place, next)| (place, next))
    }

    /// Returns the first waiter in line for a place with this role.
    fn next_for(&self, role: Role, now: Time) -> Option<WaiterId> {
        let first_in_line = self.line.first().map(|(_, id)| *id);
        if self.crowd_size == 0 {
            return first_in_line;
        }
        let shortest = self.line_by_stay.first();
        let next = match role {
            Role::New => {
                let mut from_new = self.line_by_stay.range((FIRST_STAY, now.before(NEW_WAIT_AGE), 0)..);
                from_new.next().filter(|(stay, ..)| *stay == FIRST_STAY)
            }
            Role::Shortest { .. } => shortest,
            Role::Rotating if now < self.pause_ends => shortest.filter(|(stay, ..)| *stay < self.pause_length),
            Role::Rotating => return first_in_line,
        };
        next.map(|(.., id)| *id)
    }

    fn may_displace(&self, next: WaiterId, occupant: WaiterId, role: Role, now: Time) -> bool {
        let next = &self.waiters[&next];
        let occupant = &self.waiters[&occupant];
        let used = occupant.used_stay(now);
        match role {
            Role::New => used >= FIRST_STAY,
            Role::Shortest { safe_stay } if occupant.stay > safe_stay => used >= occupant.stay.min(next.stay),
            Role::Shortest { .. } | Role::Rotating => used >= occupant.stay,
        }
    }

    fn displace(&mut self, id: WaiterId, role: Role, now: Time) {
        // The rotating place may be the only one. Without this pause, each new wait would have to outwait a stay of
        // every standby.
        let Waiter { stay, changed_at, .. } = self.waiters[&id];
        let came_by_rotation = role == Role::Rotating && changed_at >= self.pause_ends;
        if came_by_rotation && stay > FIRST_STAY {
            self.pause_length = stay;
            self.pause_ends = now.after(stay);
        }

        // A standby may have had a place for new waits for long. It needn't repeat the short stays ahead of others.
        let waiter = self.waiter(id);
        while role == Role::New && waiter.stay * STAY_GROWTH <= waiter.used_stay(now).min(LONG_SAFE_STAY) {
            waiter.stay *= STAY_GROWTH;
        }
        self.enter_line(id, now);
    }

    fn enter_line(&mut self, id: WaiterId, now: Time) {
        let waiter = self.waiter(id);
        let stay = waiter.next_stay(now);
        waiter.stay = stay;
        waiter.changed_at = now;
        self.line.insert((now, id));
        self.line_by_stay.insert((stay, now, id));
    }

    fn leave_line(&mut self, id: WaiterId) {
        let Waiter { stay, changed_at, .. } = self.waiters[&id];
        self.line.remove(&(changed_at, id));
        self.line_by_stay.remove(&(stay, changed_at, id));
    }

    fn waiter(&mut self, id: WaiterId) -> &mut Waiter {
        self.waiters.get_mut(&id).expect("a waiter stays until it leaves")
    }
}
