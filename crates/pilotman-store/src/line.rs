//! Decides who gets the store's next free slot, and who goes along. It does no I/O.
//!
//! There is one line. Renewals and releases go first, and the others in the order in which their calls began. A store
//! that has [batches](crate::batch) adds these rules:
//!
//! 1. Whoever gets a slot invites those in line who need the same [`Step`], if both sides may share a request. So a
//!    batch has only those who were waiting anyway, and nobody waits for company.
//! 2. While writes are quick, nobody is invited if each could have a free slot at once. A batch's statement costs the
//!    server many times as much as a plain one. Slow commits cost far more, and separate ones wait for each other.
//! 3. A write that waits for another session's row never occupies the last of several slots. Otherwise a few locked rows
//!    would stop all renewals. An insert can't avoid such a wait, so it needs a [`RowWait`] before its slot. An update
//!    without one leaves a locked row out.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{Either, select};
use pilotman_core::Result;
use pilotman_core::backend::Budget;
use pilotman_core::clock::Time;
use pilotman_core::unstable::{SlotPermit, Slots};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use crate::locked;

/// Larger batches would save little, and a renewal may have to wait for one.
const MAX_BATCH: usize = 256;
/// How often a caller lets other tasks run before it takes a slot. After a single yield, two requests in five still went
/// alone under load. More than two gain nothing.
const YIELDS: usize = 2;
/// Beside a write that takes this long, the extra work for a batch's statement no longer matters.
const SLOW_WRITE: Duration = Duration::from_millis(5);

/// What a request does. A batch has only one step, so that no renewal waits for a row because of an insert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Read,
    Insert,
    Update,
}

/// What a caller stands in line for.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub(crate) step: Step,
    pub(crate) may_share: bool,
}

/// The permission for a write to wait for a row that another session has locked. The store keeps it until its statement
/// has ended, which can be after the caller has gone.
#[derive(Debug, Clone)]
pub struct RowWait {
    _permit: Arc<SlotPermit<Arc<Slots>>>,
}

/// One of the store's [`max_requests`](crate::Settings::max_requests).
pub(crate) struct Slot {
    pub(crate) permit: SlotPermit<Arc<Slots>>,
    pub(crate) row_wait: Option<RowWait>,
}

/// What a caller gets at the end of its wait.
pub(crate) enum Admission<Seat> {
    /// A slot of its own.
    Slot(Slot),
    /// A seat in a batch, which has the slot.
    Seat(Seat),
}

pub(crate) struct Line<Seat> {
    slots: Arc<Slots>,
    row_waits: Arc<Slots>,
    company: Mutex<Company<Seat>>,
}

/// The callers in line that may share a request.
struct Company<Seat> {
    guests: BTreeMap<Rank, Guest<Seat>>,
    next_number: u64,
}

struct Guest<Seat> {
    invitation: oneshot::Sender<Seat>,
    /// Whether it has asked for a slot of its own. It may have one, and still wait for the program's pool.
    has_asked: bool,
}

/// Within a step, this is the order of the line.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    step: Step,
    can_wait: bool,
    since: Time,
    number: u64,
}

/// Keeps a caller in the [`Company`] until it is dropped.
struct Ticket<'a, Seat> {
    line: &'a Line<Seat>,
    rank: Rank,
    invitation: oneshot::Receiver<Seat>,
}

impl<Seat> Drop for Ticket<'_, Seat> {
    fn drop(&mut self) {
        locked(&self.line.company).guests.remove(&self.rank);
    }
}

impl<Seat: Clone + Send> Line<Seat> {
    pub(crate) fn new(slots: usize) -> Self {
        let row_waits = if slots > 1 { slots - 1 } else { usize::MAX };
        Self {
            slots: Arc::new(Slots::new(slots)),
            row_waits: Arc::new(Slots::new(row_waits)),
            company: Mutex::new(Company { guests: BTreeMap::new(), next_number: 0 }),
        }
    }

    /// Waits for a place, on behalf of the [current call](Budget::current). A slot counts only once `connection` has
    /// ended, so that those who arrive during the wait for a busy pool still go along.
    pub(crate) async fn enter(
        &self,
        need: Need,
        now: Time,
        connection: impl Future<Output = Result<()>> + Send,
    ) -> Result<Admission<Seat>> {
        let own = pin!(async {
            let row_wait = match need.step {
                Step::Insert => Some(RowWait { _permit: Arc::new(self.row_waits.acquire_owned(now).await?) }),
                Step::Read | Step::Update => None,
            };
            let permit = self.slots.acquire_owned(now).await?;
            connection.await.map(|()| Admission::Slot(Slot { permit, row_wait }))
        });
        let budget = Budget::current();
        if !need.may_share {
            return budget.wait_in_line(own).await?;
        }

        let mut ticket = self.join(need.step, budget.is_urgent(), budget.waiting_since().unwrap_or(now));
        // One answer wakes many callers. Without this, the first of them would leave without the others.
        for _ in 0..YIELDS {
            yield_now().await;
        }
        if let Some(guest) = locked(&self.company).guests.get_mut(&ticket.rank) {
            guest.has_asked = true;
        }
        match budget.wait_in_line(select(&mut ticket.invitation, own)).await? {
            Either::Left((seat, _)) => Ok(Admission::Seat(seat.expect("only `invite` takes an invitation"))),
            Either::Right((own, _)) => own,
        }
    }

    fn join(&self, step: Step, is_urgent: bool, since: Time) -> Ticket<'_, Seat> {
        let (sender, invitation) = oneshot::channel();
        let mut company = locked(&self.company);
        company.next_number += 1;
        let rank = Rank { step, can_wait: !is_urgent, since, number: company.next_number };
        company.guests.insert(rank, Guest { invitation: sender, has_asked: false });
        Ticket { line: self, rank, invitation }
    }

    /// Lets those who wait for `step` share a slot. If there are any, `open_batch` turns the slot into a seat.
    pub(crate) fn invite(
        &self,
        step: Step,
        slot: Slot,
        write_time: Duration,
        open_batch: impl FnOnce(Slot) -> Seat,
    ) -> Admission<Seat> {
        if write_time < SLOW_WRITE && self.has_slots_for_company(step) {
            return Admission::Slot(slot);
        }
        let guests = locked(&self.company).take(step);
        if guests.is_empty() {
            return Admission::Slot(slot);
        }
        let seat = open_batch(slot);
        for guest in guests {
            // A guest that has just left gives its seat back.
            let _ = guest.send(seat.clone());
        }
        Admission::Seat(seat)
    }

    /// Returns whether everybody in the company could send a request of their own at once.
    fn has_slots_for_company(&self, step: Step) -> bool {
        let company = locked(&self.company);
        let count = company.guests.len();
        if company.guests.values().any(|guest| guest.has_asked) {
            return false;
        }
        drop(company);
        has_free(&self.slots, count) && (step != Step::Insert || has_free(&self.row_waits, count))
    }

    /// Returns the permission to wait for a row, unless that could occupy the last slot.
    pub(crate) fn try_row_wait(&self) -> Option<RowWait> {
        self.row_waits.try_acquire_owned().map(|permit| RowWait { _permit: Arc::new(permit) })
    }

    /// Reports a request that got no answer; see [`Slots::turn_away`].
    pub(crate) fn turn_away(&self, now: Time, timeout: Duration) {
        self.slots.turn_away(now, timeout);
        self.row_waits.turn_away(now, timeout);
    }
}

fn has_free(slots: &Arc<Slots>, count: usize) -> bool {
    let taken: Option<Vec<_>> = (0..count).map(|_| slots.try_acquire_owned()).collect();
    taken.is_some()
}

impl<Seat> Company<Seat> {
    /// Removes the first callers of a step, as many as fit into a batch beside their host.
    fn take(&mut self, step: Step) -> Vec<oneshot::Sender<Seat>> {
        let first = Rank { step, can_wait: false, since: Time::ZERO, number: 0 };
        let of_step = self.guests.range(first..).map(|(rank, _)| *rank).take_while(|rank| rank.step == step);
        let ranks: Vec<_> = of_step.take(MAX_BATCH - 1).collect();
        ranks.iter().filter_map(|rank| self.guests.remove(rank)).map(|guest| guest.invitation).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    type TestLine = Line<&'static str>;
    type Waiter<'a> = Pin<Box<dyn Future<Output = Result<Admission<&'static str>>> + 'a>>;

    fn at(seconds: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(seconds))
    }

    fn arrive(line: &TestLine, step: Step, may_share: bool) -> Waiter<'_> {
        Box::pin(line.enter(Need { step, may_share }, at(0), async { Ok(()) }))
    }

    fn served(waiter: &mut Waiter<'_>) -> Option<Admission<&'static str>> {
        (0..=YIELDS).find_map(|_| match waiter.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(place) => Some(place.unwrap()),
            Poll::Pending => None,
        })
    }

    fn waiting(line: &TestLine, step: Step, may_share: bool) -> Waiter<'_> {
        let mut waiter = arrive(line, step, may_share);
        assert!(served(&mut waiter).is_none());
        waiter
    }

    fn own_slot(waiter: &mut Waiter<'_>) -> Slot {
        match served(waiter) {
            Some(Admission::Slot(slot)) => slot,
            _ => panic!("the caller has no slot"),
        }
    }

    #[test]
    fn a_lone_caller_keeps_its_slot() {
        let line = TestLine::new(1);
        let slot = own_slot(&mut arrive(&line, Step::Update, true));
        assert!(matches!(line.invite(Step::Update, slot, Duration::ZERO, |_| "batch"), Admission::Slot(_)));
    }

    #[test]
    fn only_those_go_along_who_may_share_the_same_step() {
        let line = TestLine::new(1);
        let slot = own_slot(&mut arrive(&line, Step::Update, true));
        let needs = [(Step::Read, true), (Step::Update, false), (Step::Update, true), (Step::Insert, true)];
        let mut waiters = needs.map(|(step, may_share)| waiting(&line, step, may_share));
        let mut batch = None;
        line.invite(Step::Update, slot, Duration::ZERO, |slot| {
            batch = Some(slot);
            "batch"
        });
        let have_seats = waiters.each_mut().map(|waiter| matches!(served(waiter), Some(Admission::Seat("batch"))));
        assert_eq!(have_seats, [false, false, true, false]);
    }

    #[test]
    fn a_caller_that_has_left_is_no_company() {
        let line = TestLine::new(1);
        let slot = own_slot(&mut arrive(&line, Step::Read, true));
        drop(waiting(&line, Step::Read, true));
        assert!(matches!(line.invite(Step::Read, slot, Duration::ZERO, |_| "batch"), Admission::Slot(_)));
    }

    #[test]
    fn a_full_batch_has_the_urgent_callers_and_then_the_oldest() {
        let line = TestLine::new(1);
        let slot = own_slot(&mut arrive(&line, Step::Update, true));
        let mut latest = line.join(Step::Update, false, at(2));
        let mut guests: Vec<_> = (2..MAX_BATCH).map(|_| line.join(Step::Update, false, at(1))).collect();
        guests.push(line.join(Step::Update, true, at(3)));
        line.invite(Step::Update, slot, Duration::ZERO, |_| "batch");
        assert!(guests.iter_mut().all(|guest| guest.invitation.try_recv().is_ok()));
        assert!(latest.invitation.try_recv().is_err());
    }

    #[test]
    fn writes_that_wait_for_rows_leave_the_last_slot() {
        let line = TestLine::new(3);
        let _insert = own_slot(&mut arrive(&line, Step::Insert, false));
        let update = own_slot(&mut arrive(&line, Step::Update, false));
        let row_wait = line.try_row_wait().expect("two of three slots may wait");
        assert!(line.try_row_wait().is_none());
        let mut next_insert = waiting(&line, Step::Insert, true);
        drop(own_slot(&mut arrive(&line, Step::Update, true)));

        // The update's caller gives up, but its statement goes on.
        drop(update);
        assert!(served(&mut next_insert).is_none());
        drop(row_wait);
        assert!(own_slot(&mut next_insert).row_wait.is_some());
    }

    #[test]
    fn a_single_slot_serves_inserts_too() {
        assert!(own_slot(&mut arrive(&TestLine::new(1), Step::Insert, false)).row_wait.is_some());
    }
}
