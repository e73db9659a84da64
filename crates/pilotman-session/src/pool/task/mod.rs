//! The task that runs the statements of a session, in order.

mod waiting;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{AttemptId, BoxFuture, Released};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::{mpsc, oneshot};

use crate::callers::note_answer;
use crate::driver::{Attempted, Request, Session};
use crate::pool::registry::SessionDropGuard;
use crate::pool::session_handle::Command;

/// The minimum for `idle`: the time after which a session without holds is pinged or ended.
const MIN_IDLE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct Task<S: Session> {
    pub(crate) session: S,
    pub(crate) commands: mpsc::UnboundedReceiver<Command<S>>,
    pub(crate) drop_guard: SessionDropGuard<S>,
    pub(crate) heartbeat: Duration,
    pub(crate) idle: Duration,
}

enum EndReason {
    Requested,
    /// The connection has ended.
    Closed,
    /// A statement wasn't answered, or its result is unknown.
    Unknown,
}

/// The result of a statement: its answer, or the end of the session.
enum Step<T> {
    Answered(Result<T>),
    Ended(EndReason),
}

type QueuedAttempt<S> =
    (AttemptId, <S as Session>::Request, oneshot::Sender<Result<Attempted<<S as Session>::Cookie>>>);

/// Holds to release, and where to send the results.
type Releases = (Vec<AttemptId>, oneshot::Sender<Vec<Result<Released>>>);

/// The task's state, kept separate from the session because a running statement borrows the session.
struct State {
    clock: Arc<dyn Clock>,
    /// How long the server may take to answer one statement.
    answer_timeout: Duration,
    /// Completes when the connection has ended.
    closed: BoxFuture<'static, ()>,
    /// When the server last answered.
    last_reply_at: Time,
}

impl State {
    /// Runs one statement with a timeout.
    async fn run<T>(&mut self, work: impl Future<Output = Result<T>>) -> Step<T> {
        let clock = self.clock.clone();
        let timeout = async {
            Sleep::new(clock.clone(), self.answer_timeout).await;
            // If this process was suspended, the answer may have arrived unread. Allow a little time to read it.
            Sleep::new(clock.clone(), self.answer_timeout / 10).await;
        };
        tokio::select! {
            biased;
            answer = work => {
                if answer.is_ok() {
                    self.last_reply_at = self.clock.now();
                    note_answer(self.last_reply_at);
                }
                Step::Answered(answer)
            }
            () = &mut self.closed => Step::Ended(EndReason::Closed),
            () = timeout => Step::Ended(EndReason::Unknown),
        }
    }
}

impl<S: Session> Task<S> {
    pub(crate) async fn run(mut self) {
        let clock = self.drop_guard.environment.clock.clone();
        let closed = self.session.closed();
        let mut state = State { last_reply_at: clock.now(), clock, answer_timeout: self.heartbeat, closed };
        let mut backlog = VecDeque::new();
        let mut end_replies = Vec::new();
        let reason = loop {
            let Some(command) = backlog.pop_front() else {
                match self.next_command(&mut state).await {
                    Ok(first) => self.fill_backlog(&mut backlog, first),
                    Err(reason) => break reason,
                }
                continue;
            };
            self.drop_guard.state().start_command(state.clock.now());
            let was_release = is_release(&command);
            let reason = match command {
                Command::End { reply } => {
                    end_replies.push(reply);
                    Some(EndReason::Requested)
                }
                command => self.perform(command, &mut state, &mut backlog).await,
            };
            let reason = reason.or_else(|| (!self.session.is_usable()).then_some(EndReason::Unknown));
            if matches!(reason, Some(EndReason::Closed | EndReason::Unknown)) {
                self.drop_guard.mark_broken();
            }
            {
                let mut shared = self.drop_guard.state();
                shared.finish_command();
                if reason.is_some() {
                    shared.close();
                }
            }
            // Wake the callers that need a session. This session counts as idle only after `finish_command`.
            if let Some(registry) = self.drop_guard.registry.upgrade() {
                registry.freed.notify_waiters();
            }
            if let Some(reason) = reason {
                break reason;
            }
            // Each queued command may be slow, as on a locked token table. Let newer releases go first.
            if !was_release && backlog.back().is_some_and(can_be_overtaken) {
                let next = self.commands.try_recv().ok();
                self.fill_backlog(&mut backlog, next);
            }
        };
        self.end(reason, backlog, end_replies).await;
    }

    /// Fills the *backlog*: the commands taken from the channel but not yet run. Stops after a command that can't be
    /// overtaken. Puts the releases first, so that they need one round trip and don't wait for slow commands. That is
    /// safe, because no release depends on an unanswered attempt.
    fn fill_backlog(&mut self, backlog: &mut VecDeque<Command<S>>, mut next: Option<Command<S>>) {
        while let Some(command) = next {
            next = if can_be_overtaken(&command) { self.commands.try_recv().ok() } else { None };
            let goes_first = match &command {
                // Without a hold, the attempt may still be in the backlog, and must run before it is abandoned.
                Command::Abandon { id, .. } => self.drop_guard.state().held(*id).is_some(),
                command => is_release(command),
            };
            let position = if goes_first { backlog.partition_point(is_release) } else { backlog.len() };
            backlog.insert(position, command);
        }
    }

    /// Waits for the next command. If none comes in time, pings the server and returns `None`, or ends this session if
    /// the pool has more idle sessions than it keeps.
    async fn next_command(&mut self, state: &mut State) -> Result<Option<Command<S>>, EndReason> {
        let has_holds = self.drop_guard.state().has_holds();
        let pause = match has_holds {
            // Pinging after half a heartbeat, with a timeout of one heartbeat, detects a loss within two heartbeats.
            true => (self.heartbeat / 2).min(self.session.longest_silence().unwrap_or(Duration::MAX)),
            false => self.idle.max(MIN_IDLE_TIMEOUT),
        };
        let timer = Sleep::until(state.clock.clone(), state.last_reply_at.after(pause));
        tokio::select! {
            biased;
            command = self.commands.recv() => command.map(Some).ok_or(EndReason::Requested),
            () = &mut state.closed => Err(EndReason::Closed),
            () = timer => self.ping_or_end_surplus(state, has_holds).await.map(|()| None),
        }
    }

    async fn ping_or_end_surplus(&mut self, state: &mut State, has_holds: bool) -> Result<(), EndReason> {
        if !has_holds
            && self
                .drop_guard
                .registry
                .upgrade()
                .is_none_or(|registry| registry.reserve_surplus(&self.drop_guard.handle))
        {
            return Err(EndReason::Requested);
        }
        match state.run(self.session.ping()).await {
            Step::Answered(Ok(())) => Ok(()),
            Step::Answered(Err(error)) => {
                tracing::debug!(%error, "a session failed its heartbeat");
                Err(EndReason::Unknown)
            }
            Step::Ended(reason) => Err(reason),
        }
    }

    /// Runs one command. Returns a reason if the session must end.
    async fn perform(
        &mut self,
        command: Command<S>,
        state: &mut State,
        backlog: &mut VecDeque<Command<S>>,
    ) -> Option<EndReason> {
        match command {
            Command::Try { id, request, reply } => self.try_each((id, request, reply), state, backlog).await,
            Command::Wait { id, request, reply } => {
                let reason = self.wait(id, request, reply, state, backlog).await;
                self.drop_guard.state().unreserve();
                reason
            }
            Command::Release { ids, reply } => self.release_each((ids, reply), state, backlog).await,
            Command::Abandon { id, reply } => {
                let released = self.release(&[id], state).await;
                if released.is_ok() {
                    let _ = reply.send(());
                }
                released.err()
            }
            Command::Mint { id, reply } => {
                let request = self.drop_guard.state().held(id).map(|held| held.request.clone());
                let Some(request) = request else {
                    let _ = reply.send(Err(Error::lost(LossReason::Gone)));
                    return None;
                };
                match state.run(self.session.mint(&request)).await {
                    Step::Answered(token) => {
                        let _ = reply.send(token);
                        None
                    }
                    Step::Ended(reason) => {
                        let _ = reply.send(Err(Error::lost(LossReason::SessionEnded)));
                        Some(reason)
                    }
                }
            }
            Command::Upgrade { id, waits, reply } => self.upgrade((id, waits), reply, state, backlog).await,
            Command::Visit(visit) => {
                let visited = visit(&mut self.session);
                let visited = async {
                    visited.await;
                    Ok(())
                };
                let reason = match state.run(visited).await {
                    Step::Answered(_) => None,
                    Step::Ended(reason) => Some(reason),
                };
                self.drop_guard.state().unreserve();
                reason
            }
            Command::End { reply } => {
                let _ = reply.send(());
                Some(EndReason::Requested)
            }
        }
    }

    /// Takes the next command of the backlog if `is_wanted` accepts it.
    fn next_if(
        &self,
        backlog: &mut VecDeque<Command<S>>,
        is_wanted: impl FnOnce(&Command<S>) -> bool,
    ) -> Option<Command<S>> {
        let next = backlog.pop_front()?;
        if is_wanted(&next) {
            // This command joins the running batch, for which `finish_command` is called only once.
            self.drop_guard.state().unfinished_commands -= 1;
            return Some(next);
        }
        backlog.push_front(next);
        None
    }

    /// Makes an attempt, together with attempts that arrived after it.
    async fn try_each(
        &mut self,
        first: QueuedAttempt<S>,
        state: &mut State,
        backlog: &mut VecDeque<Command<S>>,
    ) -> Option<EndReason> {
        let mut batch = vec![first];
        while batch.len() < self.session.attempts_at_once() {
            let has_distinct_key = |command: &Command<S>| match command {
                Command::Try { request, .. } => batch.iter().all(|(_, other, _)| other.key() != request.key()),
                _ => false,
            };
            let Some(Command::Try { id, request, reply }) = self.next_if(backlog, has_distinct_key) else { break };
            batch.push((id, request, reply));
        }
        let (batch, refused, requests) = {
            let mut shared = self.drop_guard.state();
            // The server would grant a session the same lock twice, so refuse requests that conflict with this
            // session's own holds. Also skip those whose caller is gone: a grant would block the caller's next attempt.
            let is_sent = |(_, request, reply): &QueuedAttempt<S>| shared.can_join(request) && !reply.is_closed();
            let (sent, refused) = batch.into_iter().partition::<Vec<_>, _>(is_sent);
            refused.iter().for_each(|(id, ..)| shared.remove_pending(*id));
            let with_cookies = |(_, request, _): &QueuedAttempt<S>| (request.clone(), shared.cookies(request.key()));
            let requests: Vec<_> = sent.iter().map(with_cookies).collect();
            (sent, refused, requests)
        };
        // Send replies after unlocking the mutex, because the callers' wakers may run arbitrary code.
        for (_, _, reply) in refused {
            let _ = reply.send(Ok(Attempted::Contended));
        }
        let answers = match &requests[..] {
            [] => return None,
            [(request, held)] => {
                let one = async { Ok(vec![self.session.try_lock(request, held).await]) };
                state.run(one).await
            }
            several => state.run(async { Ok(self.session.try_lock_each(several).await) }).await,
        };
        let answers = match answers {
            Step::Answered(answers) => answers.unwrap_or_default(),
            Step::Ended(reason) => {
                self.drop_guard.mark_broken();
                for (_, _, reply) in batch {
                    let _ = reply.send(Err(session_ended_error()));
                }
                return Some(reason);
            }
        };
        // A session that has no holds and still can't make attempts, as on an old primary, only takes up room.
        let is_useless = answers.iter().all(|answer| matches!(answer, Ok(Attempted::Elsewhere)))
            && !self.drop_guard.state().has_holds();
        self.close_if_unusable();
        let mut answers = answers.into_iter();
        for (id, request, reply) in batch {
            let answer = answers.next().unwrap_or_else(|| Err(session_ended_error()));
            {
                let mut shared = self.drop_guard.state();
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
        is_useless.then_some(EndReason::Requested)
    }

    /// Releases holds, together with releases that arrived after them.
    async fn release_each(
        &mut self,
        (mut ids, reply): Releases,
        state: &mut State,
        backlog: &mut VecDeque<Command<S>>,
    ) -> Option<EndReason> {
        let mut replies = vec![(ids.len(), reply)];
        while let Some(Command::Release { ids: more, reply }) =
            self.next_if(backlog, |command| matches!(command, Command::Release { .. }))
        {
            replies.push((more.len(), reply));
            ids.extend(more);
        }
        let (answers, reason) = match self.release(&ids, state).await {
            Ok(answers) => (answers, None),
            Err(reason) => (Vec::new(), Some(reason)),
        };
        let mut answers = answers.into_iter();
        for (count, reply) in replies {
            let gone = || Ok(Released::Gone(LossReason::SessionEnded));
            let _ = reply.send((0..count).map(|_| answers.next().unwrap_or_else(gone)).collect());
        }
        reason
    }

    /// Releases the holds of these attempts.
    async fn release(&mut self, ids: &[AttemptId], state: &mut State) -> Result<Vec<Result<Released>>, EndReason> {
        let (mut was_held, mut holds) = (Vec::new(), Vec::new());
        {
            let mut shared = self.drop_guard.state();
            for id in ids {
                let held = shared.remove_hold(*id);
                was_held.push(held.is_some());
                holds.extend(held.map(|held| (held.request, held.cookie)));
            }
        }
        let mut server_answers = Vec::new();
        // Each chunk has its own time limit, so that many releases don't end a session on a slow network.
        for part in holds.chunks(self.session.releases_at_once().max(1)) {
            let reason = match state.run(self.session.unlock(part)).await {
                Step::Answered(Ok(answers)) => {
                    server_answers.extend(answers);
                    continue;
                }
                Step::Answered(Err(error)) => {
                    tracing::debug!(%error, "a release failed; closing the session");
                    EndReason::Unknown
                }
                Step::Ended(reason) => reason,
            };
            self.drop_guard.mark_broken();
            return Err(reason);
        }
        let mut server_answers = server_answers.into_iter();
        Ok(was_held
            .into_iter()
            .map(|was_held| match was_held && server_answers.next().unwrap_or(false) {
                true => Ok(Released::Free { others_wait: false }),
                false => Ok(Released::Gone(LossReason::Gone)),
            })
            .collect())
    }

    async fn end(
        mut self,
        reason: EndReason,
        backlog: VecDeque<Command<S>>,
        mut end_replies: Vec<oneshot::Sender<()>>,
    ) {
        let unsettled = match reason {
            EndReason::Requested => &[],
            EndReason::Closed | EndReason::Unknown => self.drop_guard.mark_broken(),
        };
        self.drop_guard.report_losses();
        self.commands.close();
        let mut unprocessed = backlog;
        while let Some(command) = self.commands.recv().await {
            unprocessed.push_back(command);
        }
        for command in unprocessed {
            if let Some(end) = refuse(command) {
                end_replies.push(end);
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
            let limit = Sleep::new(self.drop_guard.environment.clock.clone(), self.heartbeat);
            tokio::select! {
                biased;
                () = self.session.end() => {}
                () = limit => {}
            }
        }
        for end in end_replies {
            let _ = end.send(());
        }
        if let Some(remote_termination) = remote_termination
            && remote_termination.await
        {
            unsettled.iter().for_each(|(name, id)| self.drop_guard.environment.events.settled(name, *id));
        }
    }
}

fn is_release<S: Session>(command: &Command<S>) -> bool {
    matches!(command, Command::Release { .. })
}

/// Returns whether later commands may leave the channel before this one has run. A wait looks for its cancellation only
/// in the channel, and nothing runs after `End`.
fn can_be_overtaken<S: Session>(command: &Command<S>) -> bool {
    !matches!(command, Command::Wait { .. } | Command::Upgrade { .. } | Command::End { .. })
}

/// Answers a command that can't run because the session has ended. For `End`, returns the reply channel instead.
fn refuse<S: Session>(command: Command<S>) -> Option<oneshot::Sender<()>> {
    match command {
        Command::Try { reply, .. } => drop(reply.send(Err(session_ended_error()))),
        Command::Wait { reply, .. } => drop(reply.send(Err(session_ended_error()))),
        Command::Release { ids, reply } => {
            drop(reply.send(ids.iter().map(|_| Ok(Released::Gone(LossReason::SessionEnded))).collect()));
        }
        Command::Abandon { reply, .. } => drop(reply),
        Command::Mint { reply, .. } => drop(reply.send(Err(Error::lost(LossReason::SessionEnded)))),
        Command::Upgrade { reply, .. } => drop(reply.send(Err(Error::lost(LossReason::SessionEnded)))),
        Command::Visit(visit) => drop(visit),
        Command::End { reply } => return Some(reply),
    }
    None
}

/// Returns the error for a session that ended before the server answered.
pub(crate) fn session_ended_error() -> Error {
    Error::unavailable("the session ended before the server answered")
        .with_advice("check whether the server restarted, or an administrator or proxy ends its sessions")
}

/// The source of [`hung_token_error`].
#[derive(Debug)]
pub(crate) struct HungToken;

impl std::fmt::Display for HungToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the server gave no answer")
    }
}

impl std::error::Error for HungToken {}

pub(crate) fn hung_token_error() -> Error {
    Error::unavailable("can't create the lock's fencing token")
        .with_source(HungToken)
        .with_advice("check whether the token table or sequence is locked, and whether the server can commit writes")
}
