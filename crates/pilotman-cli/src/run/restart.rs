//! Decides whether and when `elect --restart` campaigns again. The rules are those of [`pilotman::Candidate`].

use std::time::Duration;

use pilotman::{Error, ErrorKind};

use crate::exit::{Code, Failure};

/// The pause after a term, which gives other candidates a chance to lead, and the pause during an outage.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The number of terms in a row that were shorter than [`PAUSE`].
    short_terms: u32,
    has_led: bool,
    /// The number of refusals since the last success. `None` until the candidate has reached its backend.
    refusals: Option<u32>,
}

impl Backoff {
    /// Records that this process has started a term, or has found that another process leads.
    pub(super) fn note_success(&mut self) {
        self.refusals = Some(0);
    }

    /// Returns the pause after a term. It doubles up to 32 s while the command keeps ending at once.
    pub(super) fn after_term(&mut self, length: Duration) -> Duration {
        self.has_led = true;
        let doublings = if length < PAUSE { self.short_terms } else { 0 };
        self.short_terms = (doublings + 1).min(5);
        PAUSE * (1 << doublings)
    }

    /// Returns the pause after a failure, or `None` if it ends the candidate.
    pub(super) fn after_failure(&mut self, failure: &Failure) -> Option<Duration> {
        // A deploy may be replacing a program that has run before.
        if self.has_led && matches!(failure.code, Code::NotFound | Code::NotExecutable) {
            return Some(self.after_term(Duration::ZERO));
        }
        // The command has passing failures of its own, such as a limit on processes or a loss before the job starts.
        let own_pause = matches!(failure.code, Code::Unavailable | Code::Lost).then_some(PAUSE);
        let is_refusal = |error: &Error| {
            !error.is_retryable() && !matches!(error.kind(), ErrorKind::Lost | ErrorKind::Closed | ErrorKind::Cancelled)
        };
        match (&failure.cause, &mut self.refusals) {
            (Some(error), _) if error.is_retryable() => Some(PAUSE),
            // A server in a failover answers like a wrong configuration. Only an earlier success tells them apart. The
            // pause doubles up to 8 s, because servers log and penalize failed logins.
            (Some(error), Some(refusals)) if is_refusal(error) => {
                Some(PAUSE * (1 << std::mem::replace(refusals, (*refusals + 1).min(3))))
            }
            _ => own_pause,
        }
    }
}

/// Adds up to 25 %, so that candidates don't retry in lockstep.
pub(super) fn with_jitter(pause: Duration, random: u64) -> Duration {
    pause + pause / 4_000 * (random % 1_000) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_after_short_terms_until_a_long_one() {
        let mut backoff = Backoff::default();
        let pauses =
            [0, 0, 0, 0, 0, 0, 0, 1, 0].map(|length| backoff.after_term(Duration::from_secs(length)).as_secs());
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 32, 1, 2]);
        assert!((PAUSE..PAUSE * 5 / 4).contains(&with_jitter(PAUSE, 999)));
    }

    #[test]
    fn refusal_ends_only_a_candidate_that_never_reached_its_backend() {
        let (mut backoff, refusal) = (Backoff::default(), Failure::from(Error::misconfigured("access denied")));
        assert_eq!(backoff.after_failure(&refusal), None);
        for _ in 0..2 {
            backoff.note_success();
            assert_eq!([(); 5].map(|()| backoff.after_failure(&refusal).unwrap().as_secs()), [1, 2, 4, 8, 8]);
            assert_eq!(backoff.after_failure(&Error::unavailable("the server is down").into()), Some(PAUSE));
        }
        assert_eq!(backoff.after_failure(&Failure::new(Code::NotFound, "no such program")), None);
    }
}
