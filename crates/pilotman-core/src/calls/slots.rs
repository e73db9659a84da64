//! Bounds the number of requests in flight. The others wait in line: urgent ones first, and then in order of arrival.
//!
//! A free slot is *offered* to the first waiter by waking it. The waiter takes the slot when it is polled, so a future
//! that nobody polls never occupies one.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::budget::Budget;
use super::lateness::is_late;
use crate::Result;
use crate::clock::{Clock, Time};
use crate::sync::{lock, wake_all};

mod count;

pub(crate) use count::{EndedRequest, SlotCount};

/// A semaphore for a backend's requests. The engine's admission has one for attempts only. In a backend's own, renewals
/// and releases wait too, but ahead of attempts.
pub struct Slots(Mutex<State>);

struct State {
    count: SlotCount,
    used: usize,
    /// The number of waiters that have been woken, and not polled since. It may be too low, but never too high.
    offered: usize,
    /// Whether such a waiter has been polled since [`Slots::has_moved`].
    has_moved: bool,
    /// Whether only the admission's alarm makes offers.
    is_paced: bool,
    waiting: BTreeMap<Rank, Waker>,
    /// When the open offers were made, by the number of the rank. Only slots with a `clock` record that.
    offer_times: BTreeMap<u64, Time>,
    clock: Option<Arc<dyn Clock>>,
    next_number: u64,
    /// When a slot's request was last answered.
    last_answer: Time,
    /// When the current line formed.
    formed: Time,
    /// The waiters that came before both this time and this number have been turned away.
    turned_away: (Time, u64),
}

/// The order of the line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    can_wait: bool,
    since: Time,
    number: u64,
}

impl State {
    fn has_room(&self) -> bool {
        self.used + self.offered < self.count.get()
    }

    fn now(&self) -> Option<Time> {
        self.clock.as_ref().map(|clock| clock.now())
    }

    /// Forgets the offer to a waiter that is being polled. Returns the time of that poll if it is late.
    fn close_offer(&mut self, rank: Rank) -> Option<Time> {
        let offered = self.offer_times.remove(&rank.number)?;
        self.now().filter(|now| is_late(offered, *now))
    }

    fn try_take(&mut self) -> bool {
        let is_taken = self.waiting.is_empty() && self.has_room();
        if is_taken {
            self.used += 1;
        }
        is_taken
    }
}

/// Offers the free slots to the first waiters, unless the offers are paced.
fn offer(state: MutexGuard<'_, State>) {
    if !state.is_paced {
        offer_now(state);
    }
}

fn offer_now(mut state: MutexGuard<'_, State>) {
    let mut woken = Vec::new();
    while state.has_room()
        && let Some((rank, waker)) = state.waiting.pop_first()
    {
        if let Some(now) = state.now() {
            state.offer_times.insert(rank.number, now);
        }
        state.offered += 1;
        woken.push(waker);
    }
    drop(state);
    wake_all(woken);
}

impl Slots {
    /// Creates `size` free slots.
    pub fn new(size: usize) -> Self {
        Self::with_count(SlotCount::fixed(size), None)
    }

    /// With a `clock`, the places report their [late polls](Place::late_poll).
    pub(crate) fn with_count(count: SlotCount, clock: Option<Arc<dyn Clock>>) -> Self {
        Self(Mutex::new(State {
            count,
            used: 0,
            offered: 0,
            has_moved: false,
            is_paced: false,
            waiting: BTreeMap::new(),
            offer_times: BTreeMap::new(),
            clock,
            next_number: 0,
            last_answer: Time::ZERO,
            formed: Time::ZERO,
            turned_away: (Time::ZERO, 0),
        }))
    }

    /// Waits for a slot on behalf of the [current call](Budget::current).
    ///
    /// # Errors
    ///
    /// Those of [`Budget::wait_in_line`].
    pub async fn acquire(&self, now: Time) -> Result<SlotPermit<&Self>> {
        self.take(now).await.map(|()| SlotPermit { slots: self, answered: None })
    }

    /// Like [`Self::acquire`], for a permit that can outlive the call.
    ///
    /// # Errors
    ///
    /// Those of [`Budget::wait_in_line`].
    pub async fn acquire_owned(self: &Arc<Self>, now: Time) -> Result<SlotPermit<Arc<Self>>> {
        self.take(now).await.map(|()| SlotPermit { slots: self.clone(), answered: None })
    }

    /// Takes a slot if one is free, and nobody waits for it.
    pub fn try_acquire_owned(self: &Arc<Self>) -> Option<SlotPermit<Arc<Self>>> {
        self.try_take().then(|| SlotPermit { slots: self.clone(), answered: None })
    }

    async fn take(&self, now: Time) -> Result<()> {
        if !self.try_take() {
            let budget = Budget::current();
            let place = self.place(budget.is_urgent(), budget.waiting_since().unwrap_or(now), now);
            if !budget.wait_in_line(place).await? {
                return Err(budget.queue_error());
            }
        }
        Ok(())
    }

    pub(crate) fn try_take(&self) -> bool {
        lock(&self.0).try_take()
    }

    /// Takes a slot even if none is free.
    pub(crate) fn overbook(&self) {
        lock(&self.0).used += 1;
    }

    /// Returns a future that takes a slot. It resolves to `false` if it is [turned away](Self::turn_away) instead.
    pub(crate) fn place(&self, is_urgent: bool, since: Time, now: Time) -> Place<'_> {
        let mut state = lock(&self.0);
        if state.waiting.is_empty() && state.offered == 0 {
            state.formed = now;
        }
        state.next_number += 1;
        let rank = Rank { can_wait: !is_urgent, since, number: state.next_number };
        Place { slots: self, rank, is_in_line: false, late_poll: None, generation: crate::fork::generation() }
    }

    /// Frees a slot. Its `request` can change the number of slots.
    pub(crate) fn release(&self, answered: Option<Time>, request: Option<EndedRequest>) {
        let mut state = lock(&self.0);
        state.used -= 1;
        state.last_answer = state.last_answer.max(answered.unwrap_or_default());
        let has_line = !state.waiting.is_empty();
        if let Some(request) = request {
            state.count.note(request, has_line);
        }
        if has_line {
            offer(state);
        }
    }

    /// Reports a request that got no answer. If the server has been silent for a `timeout`, this fails all callers that
    /// have waited that long. Each would otherwise take a slot in turn, and wait out another timeout.
    pub fn turn_away(&self, now: Time, timeout: Duration) {
        let state = lock(&self.0);
        if now.since(state.last_answer.max(state.formed)) >= timeout {
            Self::turn_away_until(state, now.before(timeout));
        }
    }

    pub(crate) fn turn_away_all(&self) {
        Self::turn_away_until(lock(&self.0), Time::NEVER);
    }

    fn turn_away_until(mut state: MutexGuard<'_, State>, latest: Time) {
        state.turned_away = (latest.max(state.turned_away.0), state.next_number);
        let mut woken = Vec::new();
        for can_wait in [false, true] {
            let old =
                Rank { can_wait, since: Time::ZERO, number: 0 }..Rank { can_wait, since: latest, number: u64::MAX };
            let ranks: Vec<_> = state.waiting.range(old).map(|(rank, _)| *rank).collect();
            for rank in ranks {
                let waker = state.waiting.remove(&rank);
                woken.extend(waker);
            }
        }
        drop(state);
        wake_all(woken);
    }

    /// Returns whether a waiter has answered its offer since the last call.
    pub(crate) fn has_moved(&self) -> bool {
        std::mem::take(&mut lock(&self.0).has_moved)
    }

    /// Makes the open offers to the next waiters as well.
    pub(crate) fn offer_again(&self) {
        let mut state = lock(&self.0);
        state.offered = 0;
        offer_now(state);
    }

    /// Offers the free slots. With `is_paced`, those that become free later wait for the next call.
    pub(crate) fn pace(&self, is_paced: bool) {
        let mut state = lock(&self.0);
        state.is_paced = is_paced;
        offer_now(state);
    }

    /// Returns whether at least `count` waiters are late to answer their offers.
    pub(crate) fn has_ignored_offers(&self, count: usize, now: Time) -> bool {
        lock(&self.0).offer_times.values().filter(|offered| is_late(**offered, now)).take(count).count() == count
    }

    pub(crate) fn line_length_and_last_answer(&self) -> (usize, Time) {
        let state = lock(&self.0);
        (state.waiting.len(), state.last_answer)
    }

    pub(crate) fn has_line(&self) -> bool {
        !lock(&self.0).waiting.is_empty()
    }

    pub(crate) fn answer_time(&self) -> Duration {
        lock(&self.0).count.answer_time()
    }

    pub(crate) fn last_answer(&self) -> Time {
        lock(&self.0).last_answer
    }
}

impl fmt::Debug for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slots").finish_non_exhaustive()
    }
}

/// One of some [`Slots`], until it is dropped.
#[derive(Debug)]
pub struct SlotPermit<S: Deref<Target = Slots>> {
    slots: S,
    /// When the slot's latest request was answered.
    answered: Option<Time>,
}

impl<S: Deref<Target = Slots>> SlotPermit<S> {
    /// Records when a request was answered, or that it wasn't.
    pub fn record(&mut self, answered: Option<Time>) {
        self.answered = answered;
        if let Some(now) = answered {
            Budget::current().note_progress(now);
        }
    }
}

impl<S: Deref<Target = Slots>> Drop for SlotPermit<S> {
    fn drop(&mut self) {
        self.slots.release(self.answered, None);
    }
}

/// See [`Slots::place`].
pub(crate) struct Place<'a> {
    slots: &'a Slots,
    rank: Rank,
    /// Whether this is among the waiters, or has been woken from there.
    is_in_line: bool,
    /// When an offer was last answered late.
    pub(crate) late_poll: Option<Time>,
    generation: u32,
}

impl Future for Place<'_> {
    type Output = bool;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<bool> {
        // Wakers run arbitrary code, so never clone or drop one under the mutex.
        let waker = cx.waker().clone();
        let rank = self.rank;
        let mut state = lock(&self.slots.0);

        // A newcomer may find a free slot. A caller that was taken out of the line has an offer, or was turned away.
        if !self.is_in_line {
            if state.try_take() {
                return Poll::Ready(true);
            }
        } else if !state.waiting.contains_key(&rank) {
            state.offered = state.offered.saturating_sub(1);
            state.has_moved = true;
            self.late_poll = state.close_offer(rank).or(self.late_poll);
            let is_turned_away = rank.since <= state.turned_away.0 && rank.number <= state.turned_away.1;
            if is_turned_away || state.used < state.count.get() {
                if !is_turned_away {
                    state.used += 1;
                }
                self.is_in_line = false;
                offer(state);
                return Poll::Ready(!is_turned_away);
            }
        }

        // No slot: the caller stands in line, at its original rank.
        self.is_in_line = true;
        let replaced = state.waiting.insert(rank, waker);
        drop((state, replaced));
        Poll::Pending
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        // In a forked child, a thread of the parent may have held the mutex.
        if self.is_in_line && self.generation == crate::fork::generation() {
            let mut state = lock(&self.slots.0);
            let waker = state.waiting.remove(&self.rank);
            state.offer_times.remove(&self.rank.number);
            state.offered = state.offered.saturating_sub(usize::from(waker.is_none()));
            offer(state);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    fn at(seconds: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(seconds))
    }

    fn poll(place: &mut Place<'_>) -> Poll<bool> {
        Pin::new(place).poll(&mut Context::from_waker(Waker::noop()))
    }

    fn waiter(slots: &Slots, is_urgent: bool, since: u64) -> Place<'_> {
        let mut place = slots.place(is_urgent, at(since), at(since));
        assert!(poll(&mut place).is_pending());
        place
    }

    fn full() -> Slots {
        let slots = Slots::new(1);
        assert!(slots.try_take());
        slots
    }

    #[test]
    fn urgent_waiters_go_first_and_the_others_by_arrival() {
        let slots = full();
        let mut places = [waiter(&slots, false, 2), waiter(&slots, false, 1), waiter(&slots, true, 3)];
        for next in [2, 1, 0] {
            slots.release(None, None);
            assert!(!slots.try_take(), "a newcomer must not overtake");
            let ready: Vec<_> = places[..=next].iter_mut().map(|place| poll(place).is_ready()).collect();
            assert_eq!(ready.iter().position(|is_ready| *is_ready), Some(next));
        }
    }

    #[test]
    fn dropped_waiter_passes_its_offer_on() {
        let slots = full();
        let first = waiter(&slots, false, 1);
        let mut second = waiter(&slots, false, 2);
        slots.release(None, None);
        drop(first);
        assert_eq!(poll(&mut second), Poll::Ready(true));
    }

    #[test]
    fn waiter_that_is_polled_late_blocks_nobody_and_keeps_its_place() {
        let slots = full();
        let [mut late, mut second, mut third] = [1, 2, 3].map(|since| waiter(&slots, false, since));
        slots.release(None, None);
        slots.offer_again();
        assert_eq!((poll(&mut second), poll(&mut late)), (Poll::Ready(true), Poll::Pending));
        slots.release(None, None);
        assert_eq!((poll(&mut third), poll(&mut late)), (Poll::Pending, Poll::Ready(true)));
    }

    #[test]
    fn paced_slots_are_offered_only_at_the_next_pace() {
        let slots = full();
        let [mut first, mut second] = [1, 2].map(|since| waiter(&slots, false, since));
        slots.pace(true);
        slots.release(None, None);
        assert_eq!(poll(&mut first), Poll::Pending);
        slots.pace(false);
        assert_eq!(poll(&mut first), Poll::Ready(true));
        slots.release(None, None);
        assert_eq!(poll(&mut second), Poll::Ready(true));
    }

    #[test]
    fn only_a_whole_timeout_of_silence_turns_waiters_away() {
        let slots = full();
        let mut old = waiter(&slots, false, 1);
        let mut young = waiter(&slots, true, 4);
        slots.overbook();
        slots.release(Some(at(3)), None);
        slots.turn_away(at(4), TIMEOUT);
        assert_eq!(poll(&mut old), Poll::Pending);
        slots.turn_away(at(5), TIMEOUT);
        assert_eq!((poll(&mut old), poll(&mut young)), (Poll::Ready(false), Poll::Pending));
    }
}
