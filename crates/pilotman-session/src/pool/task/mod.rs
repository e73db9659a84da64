//! The task that runs the statements of a session, in order.

mod refusal;
mod stall;
mod waiting;
mod watchdog;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, Released, within};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::{mpsc, oneshot};

use self::watchdog::{EndReason, SessionResult, Watchdog};
use crate::driver::{Attempted, Request, Session};
use crate::pool::limits::SHORTAGE_IDLE_TIMEOUT;
use crate::pool::registry::SessionDropGuard;
use crate::pool::session_handle::{Command, SessionHandle, Visit, VisitReply};

/// The minimum for `idle`: the time after which a session without holds is pinged or ended.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct Task<S: Session> {
    session: S,
    commands: mpsc::UnboundedReceiver<Command<S>>,
    /// The commands that were taken from the channel, but haven't run yet.
    backlog: VecDeque<Command<S>>,
    handle: Arc<SessionHandle<S>>,
    watchdog: Watchdog<S>,
    idle: Duration,
    opened_at: Time,
    /// Held back until the session counts as idle. Otherwise the next visit would open another one.
    visit_reply: Option<VisitReply>,
    /// What has failed and ends the session. It is logged only after the holders have been told.
    failure: Option<(&'static str, Error)>,
}

type QueuedAttempt<S> =
    (AttemptId, <S as Session>::Request, oneshot::Sender<Result<Attempted<<S as Session>::Cookie>>>);

/// Holds to release, and where to send the results.
type Releases = (Vec<AttemptId>, oneshot::Sender<Vec<Result<Released>>>);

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
        let backlog = VecDeque::new();
        Self { session, commands, backlog, handle, watchdog, idle, opened_at, visit_reply: None, failure: None }
    }

    pub(crate) async fn run(mut self) {
        loop {
            if let Err(reason) = self.step().await {
                return self.end(reason).await;
            }
        }
    }

    /// Runs the next command of the backlog, or waits for one.
    async fn step(&mut self) -> SessionResult {
        let Some(command) = self.backlog.pop_front() else { return self.receive().await };

        self.handle.state().start_command(self.watchdog.clock().now());
        let was_urgent = is_urgent(&command);
        let performed = self.perform(command).await.and_then(|()| self.ensure_usable());
        if performed.is_err() {
            self.handle.state().close();
        }
        self.handle.state().finish_command();

        // Wake the callers that need a session. Before `finish_command`, they would find this one still busy, and go
        // back to sleep.
        if let Some(registry) = self.watchdog.guard.registry.upgrade() {
            registry.freed.notify_waiters();
        }
        if let Some(reply) = self.visit_reply.take() {
            reply();
        }

        // Each queued command may be slow, as on a locked token table. Let newer releases go first.
        if !was_urgent && self.backlog.back().is_some_and(can_be_overtaken) {
            let next = self.commands.try_recv().ok();
            self.fill_backlog(next);
        }
        performed
    }

    /// Fills the backlog, and stops after a command that can't be overtaken. Puts the releases first, so that they need
    /// one round trip and don't wait for slow commands. That is safe, because no release depends on an unanswered
    /// attempt.
    fn fill_backlog(&mut self, mut next: Option<Command<S>>) {
        while let Some(command) = next {
            next = if can_be_overtaken(&command) { self.commands.try_recv().ok() } else { None };
            let goes_first = match &command {
                // Without a hold, the attempt may still be in the backlog. If this command overtook it, the attempt
                // could then win a lock that nobody releases.
                Command::Abandon { id, .. } => self.handle.state().held(*id).is_some(),
                command => is_urgent(command),
            };
            let position = if goes_first { self.backlog.partition_point(is_release) } else { self.backlog.len() };
            self.backlog.insert(position, command);
        }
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
        self.fill_backlog(Some(command));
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
        self.fill_backlog(next);
        answer?.map_err(|error| {
            self.failure = Some(("a session failed its heartbeat", error));
            EndReason::Unknown
        })
    }

    /// Ends the session if the driver can't use it any more.
    fn ensure_usable(&self) -> SessionResult {
        if self.session.is_usable() { Ok(()) } else { Err(self.watchdog.broken(EndReason::Unknown)) }
    }

    async fn perform(&mut self, command: Command<S>) -> SessionResult {
        match command {
            Command::Try { id, request, reply } => self.try_each((id, request, reply)).await?,
            Command::Wait { id, request, reply } => {
                self.wait(id, request, reply).await?;
                self.handle.state().unreserve();
            }
            // It has come too late to stop its wait.
            Command::Displace { .. } => {}
            Command::Release { ids, reply } => self.release_each((ids, reply)).await?,
            Command::Abandon { id, reply } => {
                self.release(&[id]).await?;
                let _ = reply.send(());
            }
            Command::Mint { id, reply } => {
                let request = self.handle.state().held(id).map(|held| held.request.clone());
                let _ = reply.send(match request {
                    Some(request) => self.watchdog.run(self.session.mint(&request)).await?,
                    None => Err(Error::lost(LossReason::Gone)),
                });
            }
            Command::MintSeveral { count, reply } => {
                let _ = reply.send(self.watchdog.run(self.session.mint_several(count)).await?);
            }
            Command::Confirm { reply } => self.confirm_each(reply).await?,
            Command::Upgrade { id, waits, reply } => self.upgrade(id, waits, reply).await?,
            Command::Visit(visit) => self.visit(visit).await?,
            Command::End { .. } => {
                // `end` answers it.
                self.backlog.push_back(command);
                return Err(EndReason::Requested);
            }
        }
        Ok(())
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

    /// Takes the next command of the backlog if `is_wanted` accepts it.
    fn next_if(&mut self, is_wanted: impl FnOnce(&Command<S>) -> bool) -> Option<Command<S>> {
        self.backlog.front().filter(|next| is_wanted(next))?;
        // This command joins the running batch, for which `finish_command` is called only once.
        self.handle.state().unfinished_commands -= 1;
        self.backlog.pop_front()
    }

    /// Makes an attempt, together with attempts that arrived after it.
    async fn try_each(&mut self, first: QueuedAttempt<S>) -> SessionResult {
        let mut batch = vec![first];
        while batch.len() < self.session.attempts_at_once() {
            let has_distinct_key = |command: &Command<S>| match command {
                Command::Try { request, .. } => batch.iter().all(|(_, other, _)| other.key() != request.key()),
                _ => false,
            };
            let Some(Command::Try { id, request, reply }) = self.next_if(has_distinct_key) else { break };
            batch.push((id, request, reply));
        }

        let (batch, refused, requests) = {
            let mut shared = self.handle.state();
            // The server would grant a session the same lock twice, so refuse requests that conflict with this
            // session's own holds. Also skip those whose caller is gone: a grant would block the caller's next attempt.
            let is_sent = |(id, request, reply): &QueuedAttempt<S>| {
                shared.can_join(request) && !reply.is_closed() && !shared.is_turned_away(*id)
            };
            let (sent, unsent) = batch.into_iter().partition::<Vec<_>, _>(is_sent);
            let mut refused = Vec::new();
            for (id, _, reply) in unsent {
                let answer = if shared.is_turned_away(id) { Attempted::Elsewhere } else { Attempted::Contended };
                refused.push((reply, answer));
                shared.remove_pending(id);
            }
            let with_cookies = |(_, request, _): &QueuedAttempt<S>| (request.clone(), shared.cookies(request.key()));
            let requests: Vec<_> = sent.iter().map(with_cookies).collect();
            (sent, refused, requests)
        };
        // Send replies after unlocking the mutex, because the callers' wakers may run arbitrary code.
        for (reply, answer) in refused {
            let _ = reply.send(Ok(answer));
        }

        let answers = match &requests[..] {
            [] => return Ok(()),
            all if self.session.refusal().is_some() => Ok(all.iter().filter_map(|_| self.refuse_attempt()).collect()),
            [(request, held)] => {
                self.watchdog.run(async { Ok(vec![self.session.try_lock(request, held).await]) }).await?
            }
            several => self.watchdog.run(async { Ok(self.session.try_lock_each(several).await) }).await?,
        };
        let answers = answers.unwrap_or_default();

        // A session that has no holds and still can't make attempts, as on an old primary, only takes up room.
        let is_useless =
            answers.iter().all(|answer| matches!(answer, Ok(Attempted::Elsewhere))) && !self.handle.state().has_holds();
        let usable = self.ensure_usable();

        let mut answers = answers.into_iter();
        for (id, request, reply) in batch {
            let answer = match answers.next() {
                // The lock ends with this session.
                Some(Ok(Attempted::Granted(_))) if usable.is_err() => Err(session_ended_error()),
                Some(answer) => answer,
                None => Err(session_ended_error()),
            };
            {
                let mut shared = self.handle.state();
                shared.remove_pending(id);
                match &answer {
                    Ok(Attempted::Granted(granted)) => shared.add_hold(id, request, granted.cookie.clone()),
                    _ if is_useless => shared.close(),
                    _ => {}
                }
            }
            // If the caller is gone, an `Abandon` command follows and releases any grant.
            let _ = reply.send(answer);
        }
        if is_useless { Err(EndReason::Requested) } else { usable }
    }

    /// Releases holds, together with releases that arrived after them.
    async fn release_each(&mut self, (mut ids, reply): Releases) -> SessionResult {
        let mut replies = vec![(ids.len(), reply)];
        while let Some(Command::Release { ids: more, reply }) =
            self.next_if(|command| matches!(command, Command::Release { .. }))
        {
            replies.push((more.len(), reply));
            ids.extend(more);
        }
        let mut answers = self.release(&ids).await?.into_iter();
        for (count, reply) in replies {
            let _ = reply.send(answers.by_ref().take(count).collect());
        }
        Ok(())
    }

    /// Shows that the session still has its holds. One ping serves the callers that have asked before it.
    async fn confirm_each(&mut self, reply: oneshot::Sender<Result<()>>) -> SessionResult {
        let mut replies = vec![reply];
        while let Some(Command::Confirm { reply }) = self.next_if(|command| matches!(command, Command::Confirm { .. }))
        {
            replies.push(reply);
        }
        self.watchdog.run(self.session.ping()).await?.map_err(|error| {
            self.failure = Some(("a session failed the check of its holds", error));
            self.watchdog.broken(EndReason::Unknown)
        })?;
        for reply in replies {
            let _ = reply.send(Ok(()));
        }
        Ok(())
    }

    /// Releases the holds of these attempts.
    async fn release(&mut self, ids: &[AttemptId]) -> SessionResult<Vec<Result<Released>>> {
        let mut was_held = Vec::new();
        let mut holds = Vec::new();
        {
            let mut shared = self.handle.state();
            for id in ids {
                let held = shared.remove_hold(*id);
                was_held.push(held.is_some());
                holds.extend(held.map(|held| (held.request, held.cookie)));
            }
        }

        let mut server_answers = Vec::new();
        // Each chunk has its own time limit, so that many releases don't end a session on a slow network.
        for part in holds.chunks(self.session.releases_at_once().max(1)) {
            server_answers.extend(self.watchdog.run(self.session.unlock(part)).await?.map_err(|error| {
                self.failure = Some(("a release failed; closing the session", error));
                self.watchdog.broken(EndReason::Unknown)
            })?);
        }

        let mut server_answers = server_answers.into_iter();
        Ok(was_held
            .into_iter()
            .map(|was_held| {
                if was_held && server_answers.next().unwrap_or(false) {
                    Ok(Released::Free { others_wait: false })
                } else {
                    Ok(Released::Gone(LossReason::Gone))
                }
            })
            .collect())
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
            self.backlog.push_back(command);
        }
        // Dropping the other commands tells their callers that the session has ended.
        let mut end_replies = Vec::new();
        for command in self.backlog {
            if let Command::End { reply } = command {
                end_replies.push(reply);
            }
        }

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

fn is_release<S: Session>(command: &Command<S>) -> bool {
    matches!(command, Command::Release { .. })
}

/// Returns whether a command goes before attempts. The readers of a shared hold wait for its tokens, and for its check
/// instead of a release.
fn is_urgent<S: Session>(command: &Command<S>) -> bool {
    is_release(command) || matches!(command, Command::Confirm { .. } | Command::MintSeveral { .. })
}

/// Returns whether later commands may leave the channel before this one has run. A wait looks for its cancellation only
/// in the channel, and nothing runs after `End`.
fn can_be_overtaken<S: Session>(command: &Command<S>) -> bool {
    !matches!(command, Command::Wait { .. } | Command::Upgrade { .. } | Command::End { .. })
}

/// Returns the error for a session that ended before the server answered.
pub(crate) fn session_ended_error() -> Error {
    Error::unavailable("the session ended before the server answered")
        .with_advice("check whether the server restarted, or an administrator or proxy ends its sessions")
}
