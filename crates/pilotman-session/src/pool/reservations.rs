//! Sets sessions without holds aside for waits and visits, and bounds how many they get.
//!
//! A *visit* is a backend's own query, such as a record or a listing. Visits queue for a few sessions. A waiter that
//! gets no session polls.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::backend::Budget;
use pilotman_core::clock::Time;
use pilotman_core::unstable::SlotPermit;
use tokio::sync::OwnedSemaphorePermit;

use crate::driver::Driver;
use crate::pool::selection::{HandleOf, Pool, RequestOf};
use crate::pool::session_handle::Purpose;

/// How long a visit waits for a busy session without holds before it shares one, unless the operation timeout is short.
const SHARE_SESSION_AFTER: Duration = Duration::from_millis(500);
/// How long a visit waits for any session that it can use, unless the operation timeout is longer.
const VISIT_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// A session that is reserved for one wait or one visit.
pub(crate) struct Reserved<D: Driver> {
    pool: Arc<Pool<D>>,
    handle: HandleOf<D>,
    owns_reservation: bool,
}

impl<D: Driver> Reserved<D> {
    /// Transfers the reservation to the session's task, which clears the reservation after the command.
    pub(crate) fn transfer_to_task(mut self) -> HandleOf<D> {
        self.owns_reservation = false;
        self.handle.clone()
    }
}

impl<D: Driver> Drop for Reserved<D> {
    fn drop(&mut self) {
        if self.owns_reservation {
            self.handle.state().unreserve();
            self.pool.registry.freed.notify_waiters();
        }
    }
}

impl<D: Driver> Pool<D> {
    fn reserve_among(self: &Arc<Self>, handles: &[HandleOf<D>], purpose: Purpose) -> Option<Reserved<D>> {
        for handle in handles {
            if handle.state().reserve(purpose) {
                return Some(Reserved { pool: self.clone(), handle: handle.clone(), owns_reservation: true });
            }
        }
        None
    }

    fn reserve_idle(self: &Arc<Self>, purpose: Purpose) -> Option<Reserved<D>> {
        self.reserve_among(&self.registry.handles(), purpose)
    }

    /// Returns a session for a wait, or `None` if it is time to poll the lock instead.
    pub(crate) async fn session_for_wait(self: &Arc<Self>) -> Result<Option<Reserved<D>>> {
        let mut next_poll = pin!(self.pause()?);
        loop {
            let freed = self.registry.freed.notified();
            let offer = match self.offer_to_wait() {
                Some(offer) => Ok(Some(offer)),
                None => self.open(Self::offer_to_wait).await,
            };
            match offer {
                Ok(Some(Offer::Session(reserved))) => return Ok(Some(reserved)),
                Ok(Some(Offer::Poll)) => {}
                Ok(None) => continue,
                Err(error) if self.is_full_error(&error) => {}
                // The wait doesn't depend on a login that was only for a spare session.
                Err(error) => return self.reserve_idle(Purpose::Wait).map(Some).ok_or(error),
            }
            // Most sessions are busy only for a moment, so wait for one to become free.
            tokio::select! {
                biased;
                () = &mut next_poll => return Ok(None),
                () = freed => {}
            }
        }
    }

    /// Returns what the open sessions can do for a wait, or `None` if another one should be opened first.
    fn offer_to_wait(self: &Arc<Self>) -> Option<Offer<D>> {
        if self.registry.shortage.lasts_at(self.environment.now()) {
            return Some(Offer::Poll);
        }
        // If waits took every session and the server then refused a login, no other lock could even be polled. A lone
        // waiter needs no spare session, so that the command gets by with one connection.
        let needs_spare = self.waiter_count() > 1 && self.room() > 0;
        let handles = self.registry.handles();
        // A lock stays on the session that has waited for it. Without this bound, each grant would add a session.
        let taken = handles.iter().filter(|handle| handle.state().is_taken_by_wait()).count();
        if taken >= self.options.max_waiting.saturating_mul(2) {
            return Some(Offer::Poll);
        }
        let serves_others = |handle: &&HandleOf<D>| {
            let state = handle.state();
            state.can_be_shared() || state.is_visited()
        };
        if needs_spare && handles.iter().filter(serves_others).count() < 2 {
            return None;
        }
        self.reserve_among(&handles, Purpose::Wait).map(Offer::Session)
    }

    /// Waits behind the other visits. That is no outage as long as they get answers.
    pub(crate) async fn turn_to_visit(&self) -> Result<SlotPermit<'_>> {
        tokio::select! {
            biased;
            turn = self.visit_turns.acquire(self.environment.now()) => turn,
            // The visits ahead may have to log in first.
            never = self.allow_for_login() => match never {},
        }
    }

    /// Waits for the right to occupy a session. Unlike the turn, it stays with the query if the caller gives up.
    pub(crate) async fn permit_to_visit(&self) -> Result<OwnedSemaphorePermit> {
        let permit = Budget::current().wait_in_line(self.visited_sessions.clone().acquire_owned()).await?;
        permit.map_err(|_| self.closed_error())
    }

    /// Returns a session for a visit, and whether that session is free of holds. A session with holds is the last
    /// resort, because a slow query would cost its locks.
    pub(crate) async fn session_to_visit(self: &Arc<Self>) -> Result<(HandleOf<D>, bool)> {
        let timeout = self.environment.get()?.operation_timeout();
        let patience = SHARE_SESSION_AFTER.min(timeout / 4);
        let began = self.environment.now();
        loop {
            let freed = self.registry.freed.notified();
            let reserved = match self.reserve_idle(Purpose::Visit) {
                Some(reserved) => Ok(Some(reserved)),
                None => self.open(|pool| pool.reserve_idle(Purpose::Visit)).await,
            };
            let error = match reserved {
                Ok(Some(reserved)) => return Ok((reserved.transfer_to_task(), true)),
                Ok(None) => continue,
                Err(error) if self.is_full_error(&error) => error,
                Err(error) => return Err(error),
            };
            let waited = self.environment.now().since(began);
            if let Some(handle) = self.session_to_share(waited < patience) {
                return Ok((handle, false));
            }
            if waited >= VISIT_SESSION_TIMEOUT.max(timeout) {
                return Err(error);
            }
            let pause = self.environment.sleep(patience)?;
            tokio::select! {
                biased;
                () = freed => {}
                () = pause => {}
            }
        }
    }

    /// Returns a session that a visit can share with locks, unless one without holds is about to become idle.
    fn session_to_share(&self, is_patient: bool) -> Option<HandleOf<D>> {
        let handles = self.registry.handles();
        if !self.driver.shares_sessions() || handles.iter().any(|handle| handle.state().is_visited()) {
            return None;
        }
        let candidates = handles.iter().filter(|handle| handle.state().can_be_shared());
        let handle = candidates.min_by_key(|handle| handle.state().has_holds())?;
        let has_holds = handle.state().has_holds();
        let must_wait =
            if has_holds { self.registry.shortage.protects_holds_at(self.environment.now()) } else { is_patient };
        (!must_wait).then(|| handle.clone())
    }

    /// Returns whether at most a visit keeps a session from making this attempt. A visit ends within a heartbeat.
    pub(crate) fn will_have_session_for(&self, request: &RequestOf<D>, tried: &[HandleOf<D>]) -> bool {
        let shares_sessions = self.driver.shares_sessions();
        let handles = self.registry.handles();
        let mut untried = handles.iter().filter(|handle| tried.iter().all(|other| !Arc::ptr_eq(handle, other)));
        untried.any(|handle| {
            let state = handle.state();
            state.is_visited() || state.placement(request, shares_sessions, Time::ZERO).is_some()
        })
    }
}

/// How a waiter goes on.
enum Offer<D: Driver> {
    Session(Reserved<D>),
    Poll,
}
