//! A process that campaigns term after term.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::status::{CurrentTerm, StatusGuard};
use super::{Election, HEALTH_INTERVAL, LeaderStatus, Leadership};
use crate::clock::{Sleep, Time};
use crate::loop_retries::LoopRetries;
use crate::select::{Either, either};
use crate::shutdown::Shutdown;
use crate::{Error, Result, logs};

/// Campaigns term after term, until the program shuts down; see [`Election::candidate`].
pub struct Candidate {
    election: Election,
    value: String,
    shutdown: Arc<Shutdown>,
    current: CurrentTerm,
    retries: LoopRetries,
    /// When the last term began, if the pause after it hasn't started yet.
    term_began: Option<Time>,
    next_campaign: Time,
}

impl Candidate {
    pub(super) fn new(election: &Election, value: String, shutdown: Shutdown) -> Self {
        let shutdown = Arc::new(shutdown);
        Self {
            election: Election { shutdown: Some(shutdown.clone()), ..election.clone() },
            value,
            shutdown,
            current: CurrentTerm::new(None),
            retries: LoopRetries::default(),
            term_began: None,
            next_campaign: Time::ZERO,
        }
    }

    /// Returns a cloneable handle that says whether this candidate leads.
    pub fn status(&self) -> LeaderStatus {
        LeaderStatus::new(&self.current)
    }

    /// Waits until this process leads. Returns `None` once the shutdown signal has arrived. After a term, it first
    /// waits for the election's [`pause`](Election::pause). Do the leader's work in [`Leadership::run`].
    ///
    /// # Errors
    ///
    /// `Closed`, or an error of [`Election::campaign`] that shows a wrong configuration at the start.
    ///
    /// An outage is logged, and retried about once a second. Once the candidate has led or has waited behind another
    /// leader, no answer of a server ends it. It logs the error, pauses for 1 to 10 s, and campaigns again.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue of candidates. Any grant is released in the background.
    ///
    /// # Cost
    ///
    /// One [`Election::campaign`], and one more round trip if another process leads.
    pub async fn next_term(&mut self) -> Result<Option<Leadership>> {
        let shutdown = self.shutdown.clone();
        let mut leadership = match either(pin!(shutdown.requested()), pin!(self.campaign_with_retries())).await {
            Either::First(()) => return Ok(None),
            Either::Second(won) => won?,
        };
        // The signal may have arrived during the campaign's last step.
        if shutdown.is_requested() {
            leadership.resign_or_log().await;
            return Ok(None);
        }
        self.term_began = Some(self.election.clock().now());
        leadership.status = Some(StatusGuard::new(&self.current, &leadership));
        Ok(Some(leadership))
    }

    async fn campaign_with_retries(&mut self) -> Result<Leadership> {
        let clock = self.election.clock().clone();
        let pause = self.election.pause;
        if pause.is_zero() {
            return Err(Error::misconfigured("the pause between two terms is zero")
                .with_advice("set a pause, such as 1 s, so that other candidates get a chance to lead")
                .with_lock(self.election.name()));
        }
        if let Some(began) = self.term_began.take() {
            let pause = self.retries.pause_after_term(clock.now().since(began), pause);
            self.postpone(pause);
        }
        loop {
            if clock.now() < self.next_campaign {
                Sleep::until(clock.clone(), self.next_campaign).await;
            }
            let error = match self.campaign().await {
                Ok(leadership) => {
                    self.retries.note_success();
                    return Ok(leadership);
                }
                Err(error) => error,
            };
            let Some(pause) = self.retries.pause_after(&error) else { return Err(error) };
            logs::warn!(%error, "a campaign failed and will be retried");
            self.postpone(pause);
        }
    }

    /// Makes a single attempt before it waits, because a wait doesn't show whether it has reached the backend.
    async fn campaign(&mut self) -> Result<Leadership> {
        loop {
            match self.election.campaign_within(self.value.clone(), None).await? {
                Some(leadership) => return Ok(leadership),
                None if self.election.is_healthy() => break,
                None => Sleep::new(self.election.clock().clone(), HEALTH_INTERVAL).await,
            }
        }
        self.retries.note_success();
        Election::expect_term(self.election.campaign_within(self.value.clone(), Some(Duration::MAX)).await?)
    }

    fn postpone(&mut self, pause: Duration) {
        self.next_campaign = self.election.clock().now().after(LoopRetries::with_jitter(pause, self.election.random()));
    }
}

impl fmt::Debug for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Candidate")
            .field("election", &self.election)
            .field("value", &self.value)
            .finish_non_exhaustive()
    }
}
