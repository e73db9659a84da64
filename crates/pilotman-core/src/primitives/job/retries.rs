//! The rules for how long a job repeats its requests. The library and the command share them.

use std::sync::Arc;
use std::time::Duration;

use crate::backend::SHORT_OUTAGE;
use crate::clock::{Sleep, Time};
use crate::engine::Engine;
use crate::error::Cause;
use crate::primitives::records::Records;
use crate::{Error, LossReason, Result, Vote};

const PAUSE: Duration = Duration::from_millis(100);
/// How much longer a job tries while the server answers, but its own request may hold the lock.
const SETTLE_TIME: Duration = Duration::from_secs(30);
/// The number of operation timeouts that the end of a run gets. The first may be spent on a silent connection.
pub(super) const END_TIMEOUTS: u32 = 2;

/// Decides whether a job tries again before its work has begun. Once it may have held the lock, the other machines may
/// have skipped for it, so it tries for [`SHORT_OUTAGE`] from the first error. That limit never cuts a request short.
#[derive(Debug)]
pub(super) struct StartRetries {
    engine: Arc<Engine>,
    /// An error from this time on is final. Set by the first error that may have cost a grant.
    deadline: Option<Time>,
    /// The engine's count before the first attempt. An error tells only of the last request of its call.
    unanswered: u64,
    has_failed: bool,
    has_won: bool,
    has_lost: bool,
}

impl StartRetries {
    pub(super) fn new(engine: &Arc<Engine>) -> Self {
        Self {
            engine: engine.clone(),
            deadline: None,
            unanswered: engine.unanswered(),
            has_failed: false,
            has_won: false,
            has_lost: false,
        }
    }

    pub(super) fn note_grant(&mut self) {
        if !std::mem::replace(&mut self.has_won, true) {
            // An error before a long wait must not use up the time for recording the start.
            self.deadline = self.deadline.filter(|deadline| self.engine.clock.now() < *deadline);
        }
    }

    /// Makes the next error final.
    pub(super) fn give_up(&mut self) {
        self.deadline = Some(Time::ZERO);
    }

    /// Returns the pause before the next try, or `None` if `error` is final.
    pub(super) fn pause_after(&mut self, error: &Error) -> Option<Duration> {
        let is_loss = error.loss().is_some_and(|reason| *reason != LossReason::HoldLimit);
        if !(self.engine.adapter.has_outages && (is_loss || error.is_outage())) {
            return None;
        }
        if is_loss && !std::mem::replace(&mut self.has_lost, true) {
            // It takes most of the time to notice that a silent session is lost.
            self.deadline = None;
        }
        let is_first = !std::mem::replace(&mut self.has_failed, true);
        let has_unanswered = self.engine.unanswered() > self.unanswered;
        if self.deadline.is_none() && !self.has_won && !may_have_won(error, has_unanswered) {
            // Nobody has skipped for this job. If the login has failed, the server is down. Otherwise one more attempt
            // tells a bad reply from an outage.
            return (is_first && self.engine.backend.ready_to_read().is_none()).then(|| requested_pause(error));
        }
        let now = self.engine.clock.now();
        let deadline = *self.deadline.get_or_insert(now.after(SHORT_OUTAGE));
        let deadline =
            if error.known_cause() == Some(Cause::Unsettled) { deadline.after(SETTLE_TIME) } else { deadline };
        (now < deadline).then(|| requested_pause(error).max(PAUSE))
    }
}

fn requested_pause(error: &Error) -> Duration {
    error.retry_after().unwrap_or_default().min(SHORT_OUTAGE)
}

/// Returns whether a failed attempt may have kept other clients out.
fn may_have_won(error: &Error, has_unanswered: bool) -> bool {
    let Some(votes) = error.votes() else { return has_unanswered || !error.has_no_effect() };
    let voters = votes.nodes.iter().filter(|node| match &node.vote {
        Vote::Failed(error) => !error.has_no_effect(),
        Vote::SetAside => false,
        Vote::Granted | Vote::Conflicted | Vote::Open => true,
    });
    voters.count() >= votes.needed
}

/// Repeats a request that records the end of a run, for [`END_TIMEOUTS`] and at least once.
pub(super) async fn record_end<F>(records: &Records, request: impl Fn() -> F + Send) -> Result<()>
where
    F: Future<Output = Result<()>> + Send,
{
    let clock = &records.engine.clock;
    let deadline = clock.now().after(records.timeout * END_TIMEOUTS);
    let first_error = match request().await {
        Err(error) if error.is_outage() && records.engine.adapter.has_outages => error,
        result => return result,
    };
    let (mut has_no_effect, mut pause) = (first_error.has_no_effect(), requested_pause(&first_error));
    loop {
        Sleep::new(clock.clone(), pause.min(deadline.since(clock.now())).max(PAUSE)).await;
        let Err(error) = request().await else { return Ok(()) };
        has_no_effect &= error.has_no_effect();
        pause = requested_pause(&error);
        if !error.is_outage() || clock.now() >= deadline {
            return Err(error.no_effect(has_no_effect));
        }
    }
}
