//! The rules for how long a job repeats its requests. The library and the command share them.

use std::time::Duration;

use super::run::State;
use super::{Job, JobNotice};
use crate::backend::{BackendError, Cause, Effect, Purpose, SHORT_OUTAGE};
use crate::clock::{Sleep, Time};
use crate::{Error, ErrorKind, LossReason, Result, Vote};

const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Takes the place of the lease where holds don't expire, as on database sessions.
pub(super) const LIMIT_WITHOUT_LEASE: Duration = Duration::from_secs(30);
/// How much longer a job tries while the server answers, but its own request may hold the lock.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The least number of operation timeouts that the end of a run gets. The first may be spent on a silent connection.
pub(super) const END_TIMEOUTS: u32 = 2;

impl Job {
    /// Returns how long the job repeats a request: for as long as its lock would survive the outage, and at `least`
    /// this long. It returns just `least` in a hurry, or if no other machine would skip its own run because of this
    /// one.
    fn retry_limit(&self, least: Duration, is_hurried: bool) -> Duration {
        let others_skip = self.has_record() || self.skip_if_held;
        if !others_skip || is_hurried {
            return least;
        }
        least.max(self.lease().unwrap_or(LIMIT_WITHOUT_LEASE))
    }
}

/// Decides whether a job tries again before its work has begun. Once it may have held the lock, the other machines may
/// have skipped for it, so it tries for [`Job::retry_limit`]. That limit never cuts a request short.
#[derive(Debug)]
pub(super) struct StartRetries {
    /// The time of the first error that may have cost a grant.
    first_error: Option<Time>,
    /// When the job first held the lock, or may have.
    pub(super) first_hold: Option<Time>,
    /// When the job first lost the lock.
    first_loss: Option<Time>,
    /// The engine's count before the first attempt. An error tells only of the last request of its call.
    unanswered: u64,
    /// The time of the first error of any kind.
    failing_since: Option<Time>,
    has_failed: bool,
    has_won: bool,
    has_given_up: bool,
}

impl StartRetries {
    pub(super) fn new(job: &Job) -> Self {
        Self {
            first_error: None,
            first_hold: None,
            first_loss: None,
            unanswered: job.mutex.engine().unanswered(),
            failing_since: None,
            has_failed: false,
            has_won: false,
            has_given_up: false,
        }
    }

    pub(super) fn note_grant(&mut self, now: Time) {
        self.first_hold.get_or_insert(now);
        if !self.has_won {
            self.has_won = true;
            // An error before the grant must not use up the time for recording the start.
            self.first_error = None;
            self.failing_since = None;
        }
    }

    /// Makes the next error final.
    pub(super) fn give_up(&mut self) {
        self.has_given_up = true;
    }

    /// Returns the pause before the next try, or `None` if `error` is final. `may_pass` means that the error may be
    /// temporary. Without that, the job tries again only after a lost lock or during a failover.
    pub(super) async fn pause_after(&mut self, job: &Job, error: &Error, may_pass: bool) -> Option<Duration> {
        if self.has_given_up {
            return None;
        }
        let engine = job.mutex.engine();
        let now = engine.clock.now();
        let since = *self.failing_since.get_or_insert(now);
        if let Some(pause) = self.pause_within_limit(job, error, may_pass) {
            return Some(pause);
        }
        // A failover would make all machines give up together, even at their first login.
        let awaits_leader = !job.is_interrupted() && engine.is_failing_over(error, since).await;
        awaits_leader.then(|| pause(error, now.since(since)))
    }

    /// Returns whether a failed attempt may have kept other clients out.
    fn may_have_won(&self, job: &Job, error: &Error) -> bool {
        let has_unanswered = job.mutex.engine().unanswered() > self.unanswered;
        let Some(votes) = error.votes() else { return has_unanswered || !error.has_no_effect() };
        let voters = votes.nodes.iter().filter(|node| match &node.vote {
            Vote::Failed(error) => !error.has_no_effect(),
            Vote::SetAside => false,
            Vote::Granted | Vote::Conflicted | Vote::Open => true,
        });
        voters.count() >= votes.needed
    }

    fn pause_within_limit(&mut self, job: &Job, error: &Error, may_pass: bool) -> Option<Duration> {
        let engine = job.mutex.engine();
        let now = engine.clock.now();
        let is_loss = error.loss().is_some_and(|reason| *reason != LossReason::HoldLimit);
        if !(engine.adapter.has_outages && (is_loss || may_pass)) {
            return None;
        }

        if is_loss {
            self.first_loss.get_or_insert(now);
        }

        let is_first = !std::mem::replace(&mut self.has_failed, true);
        // The jobs that have taken the connections free them when they end.
        let awaits_connection = error.known_cause() == Some(Cause::PoolFull);
        if self.first_error.is_none() && !self.has_won && !awaits_connection && !self.may_have_won(job, error) {
            // Nobody has skipped for this job. If the login has failed, the server is down. Otherwise one more attempt
            // tells a bad reply from an outage.
            return (is_first && engine.backend.ready(Purpose::Read).is_none()).then(|| requested_pause(error));
        }

        self.first_hold.get_or_insert(now);
        let first_error = *self.first_error.get_or_insert(now);
        let mut deadline = first_error.after(job.retry_limit(SHORT_OUTAGE, job.is_interrupted()));
        if let Some(loss) = self.first_loss {
            // It can take most of the time to notice that a silent hold is lost.
            deadline = deadline.max(loss.after(SHORT_OUTAGE));
        }
        if error.known_cause() == Some(Cause::Unsettled) {
            deadline = deadline.after(SETTLE_TIME);
        }
        (now < deadline).then(|| pause(error, now.since(first_error)))
    }
}

/// The pause grows with the outage, so that many jobs don't flood a server that is just coming back.
fn pause(error: &Error, outage: Duration) -> Duration {
    (outage / 10).clamp(SHORTEST_PAUSE, LONGEST_PAUSE).max(requested_pause(error))
}

fn requested_pause(error: &Error) -> Duration {
    error.retry_after().unwrap_or_default().min(SHORT_OUTAGE)
}

/// Returns whether an error may pass, given that the server may have stored the run's start. In the middle of a
/// failover, it gives the same answers as a wrong configuration, such as "read-only". Renewals go on after those too.
pub(super) fn may_pass_after_start(error: &Error) -> bool {
    error.is_outage() || error.kind() == ErrorKind::Misconfigured
}

/// Decides whether the record of a run's end, or its withdrawal, is tried again. That happens at least once, and until
/// [`Job::retry_limit`] after the run has ended.
pub(super) struct EndRetries<'a> {
    job: &'a Job,
    ended: Time,
    state: State,
    began: Time,
    /// When the last request was sent, unless it was the first.
    repeated: Option<Time>,
    has_no_effect: bool,
}

impl<'a> EndRetries<'a> {
    pub(super) fn new(job: &'a Job, ended: Time, state: State) -> Self {
        Self { job, ended, state, began: job.mutex.engine().clock.now(), repeated: None, has_no_effect: true }
    }

    /// Waits until the next try, or fails if `error` is final.
    pub(super) async fn pause_after(&mut self, error: Error) -> Result<()> {
        let job = self.job;
        let engine = job.mutex.engine();
        let now = engine.clock.now();
        self.has_no_effect &= error.has_no_effect();

        let least_end = self.began.after(job.mutex.record_timeout() * END_TIMEOUTS);
        let limit_end = self.ended.after(job.retry_limit(Duration::ZERO, self.is_hurried()));
        // The lock can survive an outage that ends just before the limit, so the last request is sent after it.
        let is_over = now >= least_end && self.repeated.is_some_and(|sent| sent >= limit_end);
        if is_over || !engine.adapter.has_outages || !may_pass_after_start(&error) {
            return Err(error.with_effect(Effect::none_if(self.has_no_effect)));
        }

        job.notify_of_retry(job.outage_log(), JobNotice::EndFails, &error);
        let pause = pause(&error, now.since(self.began)).min(limit_end.max(least_end).since(now));
        Sleep::new(engine.clock.clone(), pause.max(SHORTEST_PAUSE)).await;
        self.repeated = Some(engine.clock.now());
        Ok(())
    }

    fn is_hurried(&self) -> bool {
        match &self.job.end_shutdown {
            // A withdrawal belongs to the start.
            Some(shutdown) if self.state != State::Withdrawn => shutdown.is_requested(),
            _ => self.job.is_interrupted(),
        }
    }
}
