//! Carries out the [choice](choose) of a session: takes the snapshot, reserves a session, or opens one.

use std::sync::Arc;

use pilotman_core::Result;

use crate::driver::Driver;
use crate::pool::choice::{Choice, Need, Snapshot, choose};
use crate::pool::limits::{RETRY_INTERVAL, SHARE_SESSION_AFTER, VISIT_SESSION_TIMEOUT};
use crate::pool::session_handle::Purpose;
use crate::pool::state::{HandleOf, Pool, RequestOf};

/// A [`Choice`] that has been carried out.
pub(crate) enum Offer<D: Driver> {
    Shared(HandleOf<D>),
    Reserved(Reserved<D>),
    Later,
    Full,
}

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
    /// Describes the pool. Also returns the handle of each session in the snapshot.
    pub(crate) fn snapshot<'a>(
        &self,
        handles: &'a [HandleOf<D>],
        request: Option<&RequestOf<D>>,
        tried: &[HandleOf<D>],
    ) -> (Snapshot, Vec<&'a HandleOf<D>>) {
        let now = self.environment.now();
        let shares_sessions = self.driver.shares_sessions();
        let describe = |handle: &'a HandleOf<D>| {
            let mut session = handle.state().snapshot(request, shares_sessions, now)?;
            session.is_tried = tried.iter().any(|other| Arc::ptr_eq(handle, other));
            Some((session, handle))
        };
        let (sessions, open): (Vec<_>, Vec<_>) = handles.iter().filter_map(describe).unzip();

        let shortage = &self.registry.shortage;
        let snapshot = Snapshot {
            sessions,
            max_sessions: self.options.max_sessions,
            max_waiting: self.options.max_waiting,
            shares_sessions,
            are_logins_paused: shortage.pauses_logins(now, open.len()),
            server_limit: shortage.session_limit(now),
            protects_holds: shortage.protects_holds_at(now),
        };
        (snapshot, open)
    }

    /// Returns what the open sessions can do for a caller, or `None` if another one should be opened first.
    fn offer(self: &Arc<Self>, need: Need, request: Option<&RequestOf<D>>, tried: &[HandleOf<D>]) -> Option<Offer<D>> {
        // Keep the list locked, or two waits could each count the other's session as the spare one.
        let handles = self.registry.handles();
        loop {
            let (snapshot, open) = self.snapshot(&handles, request, tried);
            let idle = match choose(need, &snapshot) {
                Choice::Share(index) => return Some(Offer::Shared(open[index].clone())),
                Choice::Reserve(index) => open[index],
                Choice::Open => return None,
                Choice::Later => return Some(Offer::Later),
                Choice::Full => return Some(Offer::Full),
            };
            let purpose = if matches!(need, Need::Wait { .. }) { Purpose::Wait } else { Purpose::Visit };
            // This fails if an attempt that chose the session earlier has reached it since the snapshot.
            if idle.state().reserve(purpose) {
                let reserved = Reserved { pool: self.clone(), handle: idle.clone(), owns_reservation: true };
                return Some(Offer::Reserved(reserved));
            }
        }
    }

    /// Chooses a session, and opens one if necessary. An attempt passes its request, and the sessions it has tried.
    pub(crate) async fn session_for(
        self: &Arc<Self>,
        need: Need,
        request: Option<&RequestOf<D>>,
        tried: &[HandleOf<D>],
    ) -> Result<Offer<D>> {
        let is_wait = matches!(need, Need::Wait { .. });
        let error = loop {
            if let Some(offer) = self.offer(need, request, tried) {
                return Ok(offer);
            }
            if is_wait && self.turn_logins().are_paused(self.environment.now()) && self.can_poll() {
                return Ok(Offer::Later);
            }
            let request = request.cloned();
            let tried = tried.to_vec();
            match self.open(move |pool| pool.offer(need, request.as_ref(), &tried)).await {
                Ok(Some(offer)) => return Ok(offer),
                Ok(None) => {}
                Err(error) if self.is_full_error(&error) => {}
                Err(error) => break error,
            }
        };

        // Waiters that take turns depend on the session on which they poll. They neither give it up, nor fail.
        let has_line = self.places().has_line();
        if is_wait && has_line && self.can_poll() {
            self.pause_turn_logins(&error);
            return Ok(Offer::Later);
        }

        // A session may have become free during the failed login, or the login was only for a spare session.
        let need = match need {
            Need::Wait { .. } => Need::Wait { leaves_spare: false },
            need => need,
        };
        self.offer(need, request, tried).ok_or(error)
    }

    fn can_poll(&self) -> bool {
        let (snapshot, _) = self.snapshot(&self.registry.handles(), None, &[]);
        snapshot.sessions.iter().any(|session| session.can_be_shared())
    }

    /// Returns an open session for an attempt, if one suits.
    pub(crate) fn open_session_for(
        self: &Arc<Self>,
        request: &RequestOf<D>,
        tried: &[HandleOf<D>],
    ) -> Option<HandleOf<D>> {
        match self.offer(Need::Attempt, Some(request), tried)? {
            Offer::Shared(handle) => Some(handle),
            Offer::Reserved(_) | Offer::Later | Offer::Full => None,
        }
    }

    /// Returns whether a session suits this request, or one can be opened.
    pub(crate) fn has_room_for(self: &Arc<Self>, request: &RequestOf<D>) -> bool {
        !matches!(self.offer(Need::Attempt, Some(request), &[]), Some(Offer::Later | Offer::Full))
    }

    /// Completes when [`Self::has_room_for`] is true.
    pub(crate) async fn until_room_for(self: &Arc<Self>, request: &RequestOf<D>) -> Result<()> {
        loop {
            let freed = self.registry.freed.notified();
            if self.has_room_for(request) {
                return Ok(());
            }
            // Nothing announces that a full server may be asked again.
            let is_server_full = self.room() > 0;
            let pause = self.environment.sleep(RETRY_INTERVAL)?;
            tokio::select! {
                biased;
                () = freed => {}
                () = pause, if is_server_full => {}
            }
        }
    }

    /// Waits for a session for a visit. Also returns whether that session is free of holds.
    pub(crate) async fn session_to_visit(self: &Arc<Self>) -> Result<(HandleOf<D>, bool)> {
        let timeout = self.environment.get()?.operation_timeout;
        let patience = SHARE_SESSION_AFTER.min(timeout / 4);
        let began = self.environment.now();
        let waited = || self.environment.now().since(began);

        loop {
            let freed = self.registry.freed.notified();
            match self.session_for(Need::Visit { is_patient: waited() < patience }, None, &[]).await? {
                Offer::Reserved(reserved) => return Ok((reserved.transfer_to_task(), true)),
                Offer::Shared(handle) => return Ok((handle, false)),
                Offer::Later | Offer::Full => {}
            }

            if waited() >= VISIT_SESSION_TIMEOUT.max(timeout) {
                return Err(self.full_error());
            }
            let pause = self.environment.sleep(patience)?;
            tokio::select! {
                biased;
                () = freed => {}
                () = pause => {}
            }
        }
    }
}
