//! Runs a session's statements, and gives the session up if its connection ends or its server is silent.

use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::BoxFuture;
use pilotman_core::clock::{Clock, Sleep, Time};

use crate::callers::note_answer;
use crate::driver::Session;
use crate::pool::registry::SessionDropGuard;

pub(super) enum EndReason {
    Requested,
    /// The connection has ended.
    Closed,
    /// A statement wasn't answered, or its result is unknown.
    Unknown,
}

/// The result of something that may end the session. A broken session is marked before the error is returned, so a
/// command can just pass the error on. That drops its reply channel, which tells the caller.
pub(super) type SessionResult<T = ()> = Result<T, EndReason>;

/// Kept separate from the session, because a running statement borrows the session.
pub(super) struct Watchdog<S: Session> {
    pub(super) guard: SessionDropGuard<S>,
    /// Completes when the connection has ended.
    pub(super) closed: BoxFuture<'static, ()>,
    /// When the server last answered.
    pub(super) last_reply_at: Time,
}

impl<S: Session> Watchdog<S> {
    pub(super) fn new(guard: SessionDropGuard<S>, closed: BoxFuture<'static, ()>) -> Self {
        Self { last_reply_at: guard.environment.clock.now(), guard, closed }
    }

    pub(super) fn clock(&self) -> Arc<dyn Clock> {
        self.guard.environment.clock.clone()
    }

    /// Marks the session as broken, and returns `reason`.
    pub(super) fn broken(&self, reason: EndReason) -> EndReason {
        self.guard.mark_broken();
        reason
    }

    /// Runs one statement, which the server must answer within a heartbeat.
    pub(super) async fn run<T>(&mut self, statement: impl Future<Output = Result<T>>) -> SessionResult<Result<T>> {
        let clock = self.clock();
        let heartbeat = self.guard.heartbeat;
        let timeout = async {
            Sleep::new(clock.clone(), heartbeat).await;
            // If this process was suspended, the answer may have arrived unread. Allow a little time to read it.
            Sleep::new(clock.clone(), heartbeat / 10).await;
        };
        let answer = self.watch(statement, timeout).await?;
        if answer.is_ok() {
            self.last_reply_at = clock.now();
            note_answer(self.last_reply_at);
        }
        Ok(answer)
    }

    /// Runs a statement that waits on the server. Gives the session up if `overdue` completes first.
    pub(super) async fn run_wait<T>(
        &mut self,
        wait: impl Future<Output = T>,
        overdue: impl Future<Output = ()>,
    ) -> SessionResult<T> {
        let answer = self.watch(wait, overdue).await?;
        self.last_reply_at = self.clock().now();
        Ok(answer)
    }

    /// Returns a function that starts the time within which a stopped wait must end.
    pub(super) fn stop_timer(&self) -> impl Fn() -> Sleep + use<S> {
        let clock = self.clock();
        let heartbeat = self.guard.heartbeat;
        move || Sleep::new(clock.clone(), heartbeat)
    }

    async fn watch<T>(&mut self, work: impl Future<Output = T>, timeout: impl Future<Output = ()>) -> SessionResult<T> {
        tokio::select! {
            biased;
            answer = work => Ok(answer),
            () = &mut self.closed => Err(self.broken(EndReason::Closed)),
            () = timeout => Err(self.broken(EndReason::Unknown)),
        }
    }
}
