//! Waits for the lock on a worker thread, so that a hung server can't block the main thread.

use std::sync::mpsc::Sender;
use std::time::Duration;

use pilotman::backend::Inspection;
use pilotman::blocking::Locks;
use pilotman::{Error, ErrorKind, Result};

use super::acquire::{INSPECT_TIMEOUT, WaitLimit, inspect};
use super::clock::Moment;
use super::hold::Hold;
use super::lock_request::LockRequest;
use super::signals;
use crate::exit::{Code, Failure};
use crate::panics;

/// The pause between attempts on an unreachable backend.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// A message from the waiting thread.
pub(super) enum Report {
    /// The backend reported that others hold the lock.
    Contended(Option<Inspection>),
    /// The backend is unreachable, and the thread tries again.
    Unreachable(Failure),
    End(Result<Option<Hold>, Failure>),
}

/// Returns whether the backend is unreachable and a retry may help.
pub(super) fn is_outage(error: &Error) -> bool {
    Code::of(error.kind()) == Code::Unavailable && error.is_retryable()
}

/// Returns whether enough nodes of a quorum have voted, but no client is known to have won.
fn is_split_vote(error: &Error) -> bool {
    error.kind() == ErrorKind::NoQuorum
        && error.votes().is_some_and(|votes| votes.granted() + votes.conflicted() >= votes.needed)
}

/// Returns whether waits continue during an outage.
pub(super) fn retries_unreachable(locks: &Locks) -> bool {
    locks.default_options().retry_unreachable
}

/// The state of the waiting thread.
pub(super) struct Waiting {
    pub(super) locks: Locks,
    pub(super) request: LockRequest,
    pub(super) limit: WaitLimit,
    pub(super) start: Moment,
    /// Whether to query the holders.
    pub(super) queries_holders: bool,
    /// Whether to repeat a non-waiting attempt until the backend answers it.
    pub(super) retries_until_answered: bool,
    /// Whether to repeat a non-waiting attempt until a quarantine has ended.
    pub(super) waits_out_quarantine: bool,
    pub(super) sender: Sender<Report>,
}

impl Waiting {
    /// Waits and reports the result. `is_contended` means that an attempt has just found the lock held.
    pub(super) fn run(self, is_contended: bool) {
        let result = panics::catch(|| self.wait(is_contended).map_err(Failure::from));
        self.report(Report::End(result.flatten()));
    }

    fn wait(&self, is_contended: bool) -> Result<Option<Hold>> {
        if !is_contended {
            match self.try_until_answered() {
                Ok(None) if self.limit != WaitLimit::Zero => {}
                result => return result,
            }
        }
        let holders = if self.queries_holders { inspect(&self.request, &self.locks, INSPECT_TIMEOUT) } else { None };
        self.report(Report::Contended(holders));
        self.request.wait(&self.locks, self.time_left())
    }

    /// Makes one attempt. While there is time, repeats it during a quarantine or a split vote, and with
    /// `--retry-unreachable` during any outage.
    fn try_until_answered(&self) -> Result<Option<Hold>> {
        let mut is_reported = false;
        loop {
            let error = match self.request.try_once(&self.locks) {
                Err(error) => error,
                result => return result,
            };
            let retries_outage = retries_unreachable(&self.locks) && is_outage(&error);
            let time_left = match () {
                () if retries_outage && self.retries_until_answered => Duration::MAX,
                () if error.is_quarantine() && self.waits_out_quarantine => Duration::MAX,
                () if retries_outage || error.is_quarantine() || is_split_vote(&error) => self.time_left(),
                () => Duration::ZERO,
            };
            if time_left.is_zero() {
                return Err(error);
            }
            if !std::mem::replace(&mut is_reported, true) {
                self.report(Report::Unreachable(error.clone().into()));
            }
            std::thread::sleep(RETRY_INTERVAL.min(time_left));
            if self.request.is_cancelled() {
                return Err(error);
            }
        }
    }

    fn time_left(&self) -> Duration {
        match self.limit {
            WaitLimit::Zero => Duration::ZERO,
            WaitLimit::For(limit) => limit.saturating_sub(self.start.elapsed()),
            WaitLimit::Endless => Duration::MAX,
        }
    }

    fn report(&self, report: Report) {
        // If the receiver is gone, dropping the report releases its hold.
        let _ = self.sender.send(report);
        signals::wake_main_thread();
    }
}
