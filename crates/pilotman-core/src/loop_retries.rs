//! The rules for when a candidate or a scheduler goes on.

use std::time::Duration;

use crate::{Error, ErrorKind};

/// The pause during an outage. It doesn't grow, because that would prolong the time without a leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a refusal. That pause grows, because servers log and penalize failed logins.
const MAX_REFUSAL_PAUSE: Duration = Duration::from_secs(8);
/// How often consecutive short terms double the pause after a term.
const MAX_DOUBLINGS: u32 = 5;

/// Decides whether and when a candidate or a scheduler tries again. The library and `elect --restart` share it.
///
/// A server in the middle of a failover gives the same answers as a wrong configuration, such as "read-only" or "access
/// denied". Only an earlier success tells the two apart.
#[derive(Debug, Default)]
pub struct LoopRetries {
    /// The pause after the next refusal. `None` until the caller has reached its backend.
    refusal_pause: Option<Duration>,
    /// The number of terms in a row that were shorter than the usual pause.
    short_terms: u32,
}

impl LoopRetries {
    /// Records that the backend has accepted a request.
    pub fn note_success(&mut self) {
        self.refusal_pause = Some(RETRY_INTERVAL);
    }

    /// Lets a scheduler go on after refusals, as if it had reached its backend.
    #[cfg(feature = "schedule")]
    pub(crate) fn outlast_refusals(&mut self) {
        self.refusal_pause.get_or_insert(RETRY_INTERVAL);
    }

    /// Returns the pause after a term of this `length`, which gives other candidates a chance to lead.
    pub fn pause_after_term(&mut self, length: Duration, usual: Duration) -> Duration {
        let doublings = if length < usual { self.short_terms } else { 0 };
        self.short_terms = (doublings + 1).min(MAX_DOUBLINGS);
        usual.saturating_mul(1 << doublings)
    }

    /// Adds up to 25 %, so that candidates don't retry in lockstep.
    pub fn with_jitter(pause: Duration, random: u64) -> Duration {
        pause.saturating_add(Duration::from_nanos(random % (pause.as_nanos() as u64 / 4).max(1)))
    }

    /// Returns the pause before the next attempt, or `None` if `error` is final.
    pub fn pause_after(&mut self, error: &Error) -> Option<Duration> {
        match error.kind() {
            ErrorKind::Closed | ErrorKind::Cancelled => None,
            kind if kind == ErrorKind::Lost || error.is_retryable() => Some(RETRY_INTERVAL),
            _ => {
                let pause = self.refusal_pause?;
                self.refusal_pause = Some(MAX_REFUSAL_PAUSE.min(pause * 2));
                Some(pause)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_doubles_after_short_terms_until_a_long_one() {
        let mut retries = LoopRetries::default();
        let second = Duration::from_secs(1);
        let pauses = [0, 0, 0, 0, 0, 0, 0, 1, 0].map(|length| retries.pause_after_term(second * length, second));
        assert_eq!(pauses.map(|pause| pause.as_secs()), [1, 2, 4, 8, 16, 32, 32, 1, 2]);
        assert!((second..second * 5 / 4).contains(&LoopRetries::with_jitter(second, u64::MAX)));
    }

    #[test]
    fn pause_grows_with_each_refusal_until_a_success() {
        let mut retries = LoopRetries::default();
        let refusal = Error::misconfigured("access denied");
        assert_eq!(retries.pause_after(&refusal), None);
        for _ in 0..2 {
            retries.note_success();
            assert_eq!([(); 5].map(|()| retries.pause_after(&refusal).unwrap().as_secs()), [1, 2, 4, 8, 8]);
            assert_eq!(retries.pause_after(&Error::unavailable("the server is down")), Some(RETRY_INTERVAL));
        }
    }
}
