//! Runs a session's statements, and gives the session up if its connection ends or its server is silent.

use std::convert::Infallible;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::{BoxFuture, within};
use pilotman_core::clock::{Clock, Sleep, Time};

use super::stall::StallDeadline;
use crate::callers::note_answer;
use crate::driver::Session;
use crate::pool::registry::SessionDropGuard;
use crate::silence::SilenceTimes;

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
    pub(super) guard: Arc<SessionDropGuard<S>>,
    stall: Arc<StallDeadline<S>>,
    /// Completes when the connection has ended, or the timer thread has given the session up.
    pub(super) closed: BoxFuture<'static, ()>,
    /// When the server last answered.
    pub(super) last_reply_at: Time,
    /// When the last answered statement was sent. The session may have ended while the answer was on its way.
    alive_at: Time,
}

impl<S: Session> Watchdog<S> {
    pub(super) fn new(guard: SessionDropGuard<S>, closed: BoxFuture<'static, ()>) -> Self {
        let guard = Arc::new(guard);
        let stall = StallDeadline::new(&guard);
        let deadline = stall.clone();
        let closed = Box::pin(async move {
            tokio::select! {
                biased;
                () = closed => {}
                () = deadline.passed.notified() => {}
            }
        });
        Self { last_reply_at: guard.environment.clock.now(), alive_at: Time::ZERO, guard, stall, closed }
    }

    pub(super) fn clock(&self) -> Arc<dyn Clock> {
        self.guard.environment.clock.clone()
    }

    pub(super) fn times(&self) -> SilenceTimes {
        SilenceTimes::new(self.guard.heartbeat)
    }

    /// Marks the session as broken, and returns `reason`.
    pub(super) fn broken(&self, reason: EndReason) -> EndReason {
        self.guard.mark_broken();
        reason
    }

    /// Runs one statement, which the server must answer within a heartbeat.
    pub(super) async fn run<T>(&mut self, statement: impl Future<Output = Result<T>>) -> SessionResult<Result<T>> {
        self.run_until(Sleep::new(self.clock(), self.guard.heartbeat), statement).await
    }

    /// Runs the ping of a session with holds, which may take until [`SilenceTimes::ping_limit`]. That extra time ends
    /// with the `next_command`, because a release must not wait longer for a silent session to be ended.
    pub(super) async fn run_ping(
        &mut self,
        ping: impl Future<Output = Result<()>>,
        next_command: impl Future<Output = ()>,
    ) -> SessionResult<Result<()>> {
        let clock = self.clock();
        let heartbeat = self.guard.heartbeat;
        let extended = self.alive_at.after(self.times().ping_limit()).before(self.times().time_to_read());
        let limit = async {
            Sleep::new(clock.clone(), heartbeat).await;
            within(&clock, extended.since(clock.now()), next_command).await;
        };
        self.run_until(limit, ping).await
    }

    async fn run_until<T>(
        &mut self,
        limit: impl Future<Output = ()>,
        statement: impl Future<Output = Result<T>>,
    ) -> SessionResult<Result<T>> {
        let clock = self.clock();
        let sent_at = clock.now();
        let time_to_read = self.times().time_to_read();
        let timeout = async {
            limit.await;
            Sleep::new(clock.clone(), time_to_read).await;
        };
        let answer = self.watch(statement, timeout).await?;
        let now = clock.now();
        self.stall.extend(&self.guard, now);
        if answer.is_ok() {
            self.alive_at = sent_at;
            self.last_reply_at = now;
            note_answer(now);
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

    /// Extends the deadline until it is dropped. It is for a session with holds that can't send heartbeats, because it
    /// waits for an upgrade.
    pub(super) fn keep_extending(&self) -> impl Future<Output = Infallible> + use<S> {
        let (guard, stall, clock) = (self.guard.clone(), self.stall.clone(), self.clock());
        let interval = self.times().stall_limit() / 4;
        async move {
            loop {
                stall.extend(&guard, clock.now());
                Sleep::new(clock.clone(), interval).await;
            }
        }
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

impl<S: Session> Drop for Watchdog<S> {
    fn drop(&mut self) {
        self.stall.cancel(&self.guard);
    }
}
