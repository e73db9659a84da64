//! The task that runs the statements of a session, one [batch](backlog) at a time.

mod backlog;
mod refusal;
mod requests;
mod stall;
mod waiting;
mod watchdog;

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Error;
use pilotman_core::backend::within;
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::logs;
use tokio::sync::mpsc;

use self::backlog::{Backlog, Barrier, Batch};
use self::watchdog::{EndReason, SessionResult, Watchdog};
use crate::driver::Session;
use crate::pool::limits::SHORTAGE_IDLE_TIMEOUT;
use crate::pool::registry::SessionDropGuard;
use crate::pool::session_handle::{Command, SessionHandle, Visit, VisitReply};

/// The minimum for `idle`: the time after which a session without holds is pinged or ended.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct Task<S: Session> {
    session: S,
    commands: mpsc::UnboundedReceiver<Command<S>>,
    /// The commands that were taken from the channel, but haven't run yet.
    backlog: Backlog<S>,
    handle: Arc<SessionHandle<S>>,
    watchdog: Watchdog<S>,
    idle: Duration,
    opened_at: Time,
    /// Held back until the session counts as idle. Otherwise the next visit would open another one.
    visit_reply: Option<VisitReply>,
    /// What has failed and ends the session. It is logged only after the holders have been told.
    failure: Option<(&'static str, Error)>,
}

impl<S: Session> Task<S> {
    pub(crate) fn new(
        session: S,
        commands: mpsc::UnboundedReceiver<Command<S>>,
        drop_guard: SessionDropGuard<S>,
        idle: Duration,
    ) -> Self {
        let handle = drop_guard.handle.clone();
        let watchdog = Watchdog::new(drop_guard, session.closed());
        let opened_at = watchdog.last_reply_at;
        let backlog = Backlog::new(handle.clone());
        Self { session, commands, backlog, handle, watchdog, idle, opened_at, visit_reply: None, failure: None }
    }

    pub(crate) async fn run(mut self) {
        loop {
            if let Err(reason) = self.step().await {
                return self.end(reason).await;
            }
        }
    }

    /// Runs the next batch of the round, or begins another round.
    async fn step(&mut self) -> SessionResult {
        let Some(batch) = self.backlog.next_batch(&self.session) else { return self.begin_round().await };

        self.handle.state().start_batch(batch.command_count(), self.watchdog.clock().now());
        let may_wait = batch.may_wait_on_server();
        let performed = self.perform(batch).await.and_then(|()| self.ensure_usable());
        let was_slow =
            may_wait && self.backlog.has_turns_left() && self.handle.state().may_be_hung(self.watchdog.clock().now());
        if performed.is_err() {
            self.handle.state().close();
        }
        self.handle.state().finish_batch();

        // Wake the callers that need a session. Before `finish_batch`, they would find this one still busy, and go
        // back to sleep.
        if let Some(registry) = self.watchdog.guard.registry.upgrade() {
            registry.freed.notify_waiters();
        }
        if let Some(reply) = self.visit_reply.take() {
            reply();
        }

        // The rest of the round may be as slow, as on a locked token table. Let newer releases go first.
        if was_slow {
            self.backlog.fill(&mut self.commands);
        }
        performed
    }

    async fn begin_round(&mut self) -> SessionResult {
        if self.backlog.is_empty() {
            self.receive().await?;
        }
        self.backlog.fill(&mut self.commands);
        self.backlog.begin_round();
        Ok(())
    }

    /// Waits for commands. If none comes in time, pings the server, or ends this session if the pool has more idle
    /// sessions than it keeps.
    async fn receive(&mut self) -> SessionResult {
        let has_holds = self.handle.state().has_holds();
        let pause = if has_holds {
            self.watchdog.times().ping_interval().min(self.session.longest_silence().unwrap_or(Duration::MAX))
        } else {
            self.idle_timeout().max(MIN_IDLE_TIMEOUT)
        };
        let ping_at = self.watchdog.last_reply_at.after(pause);
        let wake_at = self.expire_refusal()?.map_or(ping_at, |expiry| expiry.min(ping_at));
        let timer = Sleep::until(self.watchdog.clock(), wake_at);

        let command = tokio::select! {
            biased;
            command = self.commands.recv() => command.ok_or(EndReason::Requested)?,
            () = &mut self.watchdog.closed => return Err(EndReason::Closed),
            () = timer => return self.ping_or_end_surplus(has_holds).await,
        };
        self.backlog.push(command);
        Ok(())
    }

    fn idle_timeout(&self) -> Duration {
        let registry = self.watchdog.guard.registry.upgrade();
        let is_shortage = registry.is_some_and(|registry| registry.shortage.lasts_at(self.watchdog.last_reply_at));
        if is_shortage { self.idle.min(SHORTAGE_IDLE_TIMEOUT) } else { self.idle }
    }

    async fn ping_or_end_surplus(&mut self, has_holds: bool) -> SessionResult {
        let now = self.watchdog.clock().now();
        let registry = &self.watchdog.guard.registry;
        if !has_holds && registry.upgrade().is_none_or(|registry| registry.reserve_surplus(&self.handle, now)) {
            return Err(EndReason::Requested);
        }
        let ping = self.session.ping();
        let mut next = None;
        let answer = if has_holds {
            self.watchdog.run_ping(ping, async { next = self.commands.recv().await }).await
        } else {
            self.watchdog.run(ping).await
        };
        if let Some(command) = next {
            self.backlog.push(command);
        }
        answer?.map_err(|error| {
            self.failure = Some(("a session failed its heartbeat", error));
            EndReason::Unknown
        })
    }

    /// Ends the session if the driver can't use it any more.
    fn ensure_usable(&self) -> SessionResult {
        if self.session.is_usable() { Ok(()) } else { Err(self.watchdog.broken(EndReason::Unknown)) }
    }

    async fn perform(&mut self, batch: Batch<S>) -> SessionResult {
        match batch {
            Batch::Requests(requests) => self.serve(requests).await,
            Batch::Visit(visit) => self.visit(visit).await,
            Batch::Barrier(Barrier::Wait { id, request, reply }) => {
                self.wait(id, request, reply).await?;
                self.handle.state().unreserve();
                Ok(())
            }
            Batch::Barrier(Barrier::Upgrade { id, waits, reply }) => self.upgrade(id, waits, reply).await,
            Batch::Barrier(Barrier::End { reply }) => {
                // `end` answers it.
                self.backlog.push(Command::End { reply });
                Err(EndReason::Requested)
            }
        }
    }

    async fn visit(&mut self, visit: Visit<S>) -> SessionResult {
        let query = visit(&mut self.session);
        let visited = self.watchdog.run(async { Ok(query.await) }).await;
        if matches!(visited, Err(EndReason::Unknown))
            && let Some(registry) = self.watchdog.guard.registry.upgrade()
        {
            registry.shortage.note_slow_visit(self.watchdog.clock().now());
        }
        self.visit_reply = visited?.ok();
        self.handle.state().unreserve();
        Ok(())
    }

    async fn end(mut self, reason: EndReason) {
        let guard = &self.watchdog.guard;
        let unsettled = match reason {
            EndReason::Requested => &[],
            EndReason::Closed | EndReason::Unknown => guard.mark_broken(),
        };
        {
            let _held_back = logs::hold_back();
            if let Some((what, error)) = &self.failure {
                logs::debug!(%error, "{what}");
            }
            guard.report_losses();
        }

        self.commands.close();
        while let Some(command) = self.commands.recv().await {
            self.backlog.push(command);
        }
        let end_replies = self.backlog.into_end_replies();

        // A proxy may have closed only this end of the connection.
        let may_live_on = matches!(reason, EndReason::Unknown) || !unsettled.is_empty();
        let remote_termination = may_live_on.then(|| self.session.terminate());
        if remote_termination.is_some() {
            // A logout would queue behind the unanswered statement.
            drop(self.session);
        } else {
            // Don't wait long for a server that hangs.
            within(&guard.environment.clock, guard.heartbeat, self.session.end()).await;
        }
        for end in end_replies {
            let _ = end.send(());
        }

        if let Some(remote_termination) = remote_termination
            && remote_termination.await
        {
            for (name, id) in unsettled {
                guard.environment.events.settled(name, *id);
            }
        }
    }
}

/// Returns the error for a session that ended before the server answered.
pub(crate) fn session_ended_error() -> Error {
    Error::unavailable("the session ended before the server answered")
        .with_advice("check whether the server restarted, or an administrator or proxy ends its sessions")
}
