//! The commands that a session has yet to run, and their order.
//!
//! The task works in *rounds*. A round serves the commands that were waiting when it began: releases, checks, tokens,
//! visits and attempts, in that order. If the driver can, they form one batch, which takes one round trip. Otherwise
//! each kind has a batch of its own. Either way, a longer backlog makes the batches larger instead of the round longer,
//! and no kind can starve another.
//!
//! Changing the order of the commands is safe, because of these rules:
//!
//! - No attempt overtakes a release, so it isn't refused for a hold that has already ended.
//! - No attempt overtakes a visit, which may have chosen the session because it has no other hold to lose.
//! - An `Abandon` withdraws its attempt if that is still here. Otherwise the attempt could win a lock that nobody
//!   releases.
//! - A release may overtake a token, so the task checks the hold just before it draws the token.
//! - Nothing overtakes a wait, an upgrade or the session's end, and these overtake nothing.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::{AttemptId, Released};
use tokio::sync::{mpsc, oneshot};

use crate::driver::{Attempted, Request, Session};
use crate::pool::limits::MAX_RELEASES_IN_ROUND;
use crate::pool::session_handle::{Command, SessionHandle, Visit, Waited};

pub(super) enum QueuedRelease {
    Release { ids: Vec<AttemptId>, reply: oneshot::Sender<Vec<Result<Released>>> },
    Abandon { id: AttemptId, reply: oneshot::Sender<()> },
}

impl QueuedRelease {
    pub(super) fn ids(&self) -> &[AttemptId] {
        match self {
            Self::Release { ids, .. } => ids,
            Self::Abandon { id, .. } => std::slice::from_ref(id),
        }
    }
}

/// A request for tokens for the hold `id`.
pub(super) enum QueuedMint {
    One { id: AttemptId, reply: oneshot::Sender<Result<u64>> },
    Several { id: AttemptId, count: usize, reply: oneshot::Sender<Result<Vec<u64>>> },
}

pub(super) struct QueuedAttempt<S: Session> {
    pub(super) id: AttemptId,
    pub(super) request: S::Request,
    pub(super) reply: oneshot::Sender<Result<Attempted<S::Cookie>>>,
}

/// A command behind which all later ones stay in the channel. A wait looks for its cancellation only there, and nothing
/// runs after `End`.
pub(super) enum Barrier<S: Session> {
    Wait { id: AttemptId, request: S::Request, reply: oneshot::Sender<Result<Waited<S::Cookie>>> },
    Upgrade { id: AttemptId, waits: bool, reply: oneshot::Sender<Result<bool>> },
    End { reply: oneshot::Sender<()> },
}

/// Commands that share a round trip.
pub(super) struct Requests<S: Session> {
    pub(super) releases: Vec<QueuedRelease>,
    pub(super) checks: Vec<oneshot::Sender<Result<()>>>,
    pub(super) mints: Vec<QueuedMint>,
    pub(super) attempts: Vec<QueuedAttempt<S>>,
}

impl<S: Session> Requests<S> {
    fn count(&self) -> usize {
        self.releases.len() + self.checks.len() + self.mints.len() + self.attempts.len()
    }
}

/// What the task runs in one step.
pub(super) enum Batch<S: Session> {
    Requests(Requests<S>),
    Visit(Visit<S>),
    Barrier(Barrier<S>),
}

impl<S: Session> Batch<S> {
    pub(super) fn command_count(&self) -> usize {
        if let Self::Requests(requests) = self { requests.count() } else { 1 }
    }

    /// Returns whether the batch has tokens or a query, which can wait for a commit or a locked table.
    pub(super) fn may_wait_on_server(&self) -> bool {
        if let Self::Requests(requests) = self { !requests.mints.is_empty() } else { true }
    }
}

/// The turns that are left in the current round.
#[derive(Default)]
struct Turns {
    may_mint: bool,
    visits: usize,
    may_try: bool,
}

pub(super) struct Backlog<S: Session> {
    handle: Arc<SessionHandle<S>>,
    turns: Turns,
    releases: Vec<QueuedRelease>,
    checks: Vec<oneshot::Sender<Result<()>>>,
    mints: VecDeque<QueuedMint>,
    visits: VecDeque<Visit<S>>,
    /// One line for each lock, in the order of their turns. No line is empty.
    attempts: VecDeque<VecDeque<QueuedAttempt<S>>>,
    barriers: VecDeque<Barrier<S>>,
}

impl<S: Session> Backlog<S> {
    pub(super) fn new(handle: Arc<SessionHandle<S>>) -> Self {
        Self {
            handle,
            turns: Turns::default(),
            releases: Vec::new(),
            checks: Vec::new(),
            mints: VecDeque::new(),
            visits: VecDeque::new(),
            attempts: VecDeque::new(),
            barriers: VecDeque::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.barriers.is_empty() && !self.has_batches()
    }

    /// Returns whether any command other than a barrier is waiting.
    fn has_batches(&self) -> bool {
        self.releases.len() + self.checks.len() + self.mints.len() + self.visits.len() + self.attempts.len() > 0
    }

    /// Takes the commands that have arrived, up to the first barrier.
    pub(super) fn fill(&mut self, commands: &mut mpsc::UnboundedReceiver<Command<S>>) {
        while self.barriers.is_empty()
            && let Ok(command) = commands.try_recv()
        {
            self.push(command);
        }
    }

    pub(super) fn push(&mut self, command: Command<S>) {
        match command {
            Command::Release { ids, reply } => self.releases.push(QueuedRelease::Release { ids, reply }),
            Command::Abandon { id, reply } => {
                self.withdraw_attempt(id);
                self.releases.push(QueuedRelease::Abandon { id, reply });
            }
            Command::Confirm { reply } => self.checks.push(reply),
            Command::Mint { id, reply } => self.mints.push_back(QueuedMint::One { id, reply }),
            Command::MintSeveral { id, count, reply } => self.mints.push_back(QueuedMint::Several { id, count, reply }),
            Command::Visit(visit) => self.visits.push_back(visit),
            Command::Try { id, request, reply } => self.push_attempt(QueuedAttempt { id, request, reply }),
            Command::Wait { id, request, reply } => self.barriers.push_back(Barrier::Wait { id, request, reply }),
            Command::Upgrade { id, waits, reply } => self.barriers.push_back(Barrier::Upgrade { id, waits, reply }),
            Command::End { reply } => self.barriers.push_back(Barrier::End { reply }),
            // It has come too late to stop its wait.
            Command::Displace { .. } => self.handle.state().unfinished_commands -= 1,
        }
    }

    fn push_attempt(&mut self, attempt: QueuedAttempt<S>) {
        match self.attempts.iter_mut().find(|line| line[0].request.key() == attempt.request.key()) {
            Some(line) => line.push_back(attempt),
            None => self.attempts.push_back(VecDeque::from([attempt])),
        }
    }

    fn withdraw_attempt(&mut self, id: AttemptId) {
        let withdraw =
            |line: &mut VecDeque<QueuedAttempt<S>>| line.remove(line.iter().position(|other| other.id == id)?);
        let Some(_withdrawn) = self.attempts.iter_mut().find_map(withdraw) else { return };
        self.attempts.retain(|line| !line.is_empty());
        let mut state = self.handle.state();
        state.remove_pending(id);
        state.unfinished_commands -= 1;
    }

    pub(super) fn begin_round(&mut self) {
        self.turns =
            Turns { may_mint: !self.mints.is_empty(), visits: self.visits.len(), may_try: !self.attempts.is_empty() };
    }

    /// Returns whether the round has further batches that can be slow.
    pub(super) fn has_turns_left(&self) -> bool {
        self.turns.visits > 0 || self.turns.may_try
    }

    /// Returns the next batch, or `None` if the round is over.
    pub(super) fn next_batch(&mut self, session: &S) -> Option<Batch<S>> {
        let requests = self.take_requests(session);
        if requests.count() > 0 {
            return Some(Batch::Requests(requests));
        }
        if self.turns.visits > 0 {
            self.turns.visits -= 1;
            return self.visits.pop_front().map(Batch::Visit);
        }
        if self.has_batches() { None } else { self.barriers.pop_front().map(Batch::Barrier) }
    }

    /// Takes the first kind of request whose turn it is, and the later kinds too if they can share its round trip.
    fn take_requests(&mut self, session: &S) -> Requests<S> {
        let release_count: usize = self.releases.iter().map(|release| release.ids().len()).sum();
        let can_share = session.runs_rounds() && release_count <= MAX_RELEASES_IN_ROUND;
        let has_room = |requests: &Requests<S>| can_share || requests.count() == 0;
        let limit = session.attempts_at_once().max(1);

        let releases = take(&mut self.releases);
        let mut requests = Requests { releases, checks: Vec::new(), mints: Vec::new(), attempts: Vec::new() };
        if has_room(&requests) {
            requests.checks = take(&mut self.checks);
        }
        if has_room(&requests) && take(&mut self.turns.may_mint) {
            let count = if session.runs_rounds() { limit } else { 1 };
            requests.mints.extend(self.mints.drain(..count.min(self.mints.len())));
        }
        if has_room(&requests) && self.turns.visits == 0 && take(&mut self.turns.may_try) {
            requests.attempts = self.take_attempts(limit);
        }
        requests
    }

    /// Takes one attempt of each lock in turn, until the batch is full. So a crowd at one lock delays no other lock.
    fn take_attempts(&mut self, limit: usize) -> Vec<QueuedAttempt<S>> {
        let mut batch = Vec::new();
        // The lines that have an attempt in the batch, each with the position of its first one there.
        let mut served = VecDeque::new();
        while batch.len() < limit
            && let Some(mut line) = self.attempts.pop_front()
        {
            let first = batch.len();
            batch.extend(line.pop_front());
            if !line.is_empty() {
                served.push_back((first, line));
            }
        }

        while let Some((first, mut line)) = served.pop_front() {
            let fits = |other: &QueuedAttempt<S>| other.request.can_try_with(&batch[first].request);
            let next = if batch.len() < limit { line.iter().position(fits) } else { None };
            batch.extend(next.and_then(|position| line.remove(position)));
            match next {
                _ if line.is_empty() => {}
                Some(_) => served.push_back((first, line)),
                None => self.attempts.push_back(line),
            }
        }
        batch
    }

    /// Returns the replies of the `End` commands. Dropping the others tells their callers that the session has ended.
    pub(super) fn into_end_replies(self) -> Vec<oneshot::Sender<()>> {
        let end_reply = |barrier| if let Barrier::End { reply } = barrier { Some(reply) } else { None };
        self.barriers.into_iter().filter_map(end_reply).collect()
    }
}
