//! The rule for which errors end a candidate, or the loop of a scheduled job.

use std::time::Duration;

use crate::{Error, ErrorKind};

/// The pause during an outage. It doesn't grow, because that would prolong the time without a leader.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause after a refusal. That pause grows, because servers log and penalize failed logins.
const MAX_REFUSAL_PAUSE: Duration = Duration::from_secs(8);

/// Decides whether and when a loop tries again after an error. `elect --restart` follows the same rule.
///
/// A server in the middle of a failover gives the same answers as a wrong configuration, such as "read-only" or "access
/// denied". Only an earlier success tells the two apart.
#[derive(Debug, Default)]
pub(super) struct LoopRetries {
    /// The pause after the next refusal. `None` until the loop has reached its backend.
    refusal_pause: Option<Duration>,
}

impl LoopRetries {
    /// Records that the backend has accepted a request of the loop.
    pub(super) fn note_success(&mut self) {
        self.refusal_pause = Some(RETRY_INTERVAL);
    }

    /// Returns the pause before the next attempt, or `None` if `error` ends the loop.
    pub(super) fn pause_after(&mut self, error: &Error) -> Option<Duration> {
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
    fn pause_grows_with_each_refusal_until_a_success() {
        let (mut retries, refusal) = (LoopRetries::default(), Error::misconfigured("access denied"));
        assert_eq!(retries.pause_after(&refusal), None);
        for _ in 0..2 {
            retries.note_success();
            assert_eq!([(); 5].map(|()| retries.pause_after(&refusal).unwrap().as_secs()), [1, 2, 4, 8, 8]);
            assert_eq!(retries.pause_after(&Error::unavailable("the server is down")), Some(RETRY_INTERVAL));
        }
    }
}
