//! The state of `pilotman elect` across terms.

use std::cell::RefCell;
use std::time::Duration;

use pilotman::CampaignRetries;

use crate::exit::{Code, Failure};

/// The pause after a term with `--restart`, which gives other candidates a chance to lead.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The options and the state of a candidate.
#[derive(Debug)]
pub(crate) struct Campaign {
    /// The value that the leader publishes.
    pub(super) value: String,
    /// Whether to campaign again after the command ends.
    pub(super) restart: bool,
    retries: RefCell<CampaignRetries>,
}

impl Campaign {
    pub(super) fn new(value: String, restart: bool) -> Self {
        Self { value, restart, retries: RefCell::default() }
    }

    /// Records that this process has started a term, or has found that another process leads.
    pub(super) fn note_success(&self) {
        self.retries.borrow_mut().note_success();
    }

    /// Returns the pause before the next campaign, or `None` if `failure` ends the candidate.
    pub(super) fn pause_after(&self, failure: &Failure) -> Option<Duration> {
        let pause = failure.cause.as_ref().and_then(|error| self.retries.borrow_mut().pause_after(error));
        // The command has passing failures of its own, such as a limit on processes or a loss before the job starts.
        pause.or(matches!(failure.code, Code::Unavailable | Code::Lost).then_some(RESTART_DELAY))
    }
}
