//! Gets a waiter one of the pool's [places](crate::pool::places), and then a session to wait on.

use std::pin::pin;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::logs;
use tokio::sync::{MutexGuard, watch};

use crate::driver::Driver;
use crate::pool::choice::Need;
use crate::pool::limits::FIRST_STAY;
use crate::pool::places::WaiterId;
use crate::pool::selection::{Offer, Reserved};
use crate::pool::state::Pool;

/// One waiter's claim to a place. Dropping it passes the place on.
pub(crate) struct Ticket<'a, D: Driver> {
    pool: &'a Arc<Pool<D>>,
    id: WaiterId,
    has_place: watch::Receiver<bool>,
}

impl<'a, D: Driver> Ticket<'a, D> {
    pub(crate) fn new(pool: &'a Arc<Pool<D>>) -> Self {
        let (id, has_place) = pool.places().join(pool.environment.now());
        Self { pool, id, has_place }
    }

    /// Returns a session to wait on, or `None` if `next_poll` completes first.
    pub(crate) async fn session(
        &mut self,
        next_poll: impl Future<Output = Result<()>> + Send,
    ) -> Result<Option<Reserved<D>>> {
        let pool = self.pool;
        let mut next_poll = pin!(next_poll);
        loop {
            let freed = pool.registry.freed.notified();
            let place_count = self.assign_places();
            let has_place = *self.has_place.borrow_and_update();
            if has_place && !self.awaits_predecessor() {
                // A lone waiter needs no spare session, so that the command gets by with one connection.
                let need = Need::Wait { leaves_spare: pool.waiter_count() > 1 };
                if let Offer::Reserved(reserved) = pool.session_for(need, None, &[]).await? {
                    return Ok(Some(reserved));
                }
            } else if !has_place && place_count < pool.options.max_waiting {
                self.look_for_room(place_count);
            }

            // Stays have no timers of their own. The waiters in line check whether one is over.
            let next_check = pool.environment.sleep(FIRST_STAY)?;
            tokio::select! {
                biased;
                due = &mut next_poll => return due.map(|()| None),
                _ = self.has_place.changed() => {}
                () = freed, if has_place => {}
                () = next_check => {}
            }
        }
    }

    /// Records that the wait on the server begins.
    pub(crate) fn begin_stay(&self) {
        self.pool.places().set_queued_at(self.id, Some(self.pool.environment.now()));
    }

    /// Completes when the waiter must leave the server's queue, but not before `earliest`. Keep the guard until it has
    /// left.
    pub(crate) async fn displaced(&mut self, clock: &Arc<dyn Clock>, earliest: Time) -> MutexGuard<'a, Time> {
        Sleep::until(clock.clone(), earliest).await;
        loop {
            // This can't fail, because the sender lives as long as the ticket.
            let _ = self.has_place.wait_for(|has_place| !has_place).await;
            let next_displacement = self.pool.next_displacement.lock().await;
            Sleep::until(clock.clone(), *next_displacement).await;
            // The waiter may have got another place meanwhile. Leaving would then cost its position for nothing.
            if !*self.has_place.borrow() {
                return next_displacement;
            }
        }
    }

    /// Records that the wait on the server has ended.
    pub(crate) fn end_stay(&self) {
        self.pool.places().set_queued_at(self.id, None);
    }

    /// Gives out as many places as the pool can have sessions for, and returns that number.
    fn assign_places(&self) -> usize {
        let (snapshot, _) = self.pool.snapshot(&self.pool.registry.handles(), None, &[]);
        let mut places = self.pool.places();
        let count = snapshot.place_count(places.waiter_count());
        places.assign(count, self.pool.environment.now());
        count
    }

    /// Returns whether a displaced wait still has the session of this waiter's place. Opening another one instead would
    /// cost a login for the turn, and fail the waiter if the password has changed.
    fn awaits_predecessor(&self) -> bool {
        let (snapshot, _) = self.pool.snapshot(&self.pool.registry.handles(), None, &[]);
        let places = self.pool.places();
        places.has_line() && snapshot.waiting_count() >= places.occupied_count()
    }

    /// Tries another login if a full server limits the places, because nothing else shows that it has room again.
    fn look_for_room(&self, place_count: usize) {
        let open_sessions = self.pool.registry.handles().len();
        if !self.pool.registry.shortage.begin_probe(self.pool.environment.now(), open_sessions, place_count) {
            return;
        }
        let pool = self.pool.clone();
        // The waiter goes on polling meanwhile.
        drop(self.pool.spawn(async move {
            if let Err(error) = pool.open(|_| None::<()>).await {
                logs::debug!(%error, "can't open another session for the waiters");
            }
        }));
    }
}

impl<D: Driver> Drop for Ticket<'_, D> {
    fn drop(&mut self) {
        self.pool.places().leave(self.id);
        let has_line = self.pool.places().has_line();
        if has_line {
            self.assign_places();
        }
    }
}
