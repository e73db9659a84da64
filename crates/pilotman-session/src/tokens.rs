//! Keeps fencing tokens increasing if the server's counter goes back.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::unstable::logs;

/// Validates the values of a database counter for use as fencing tokens. Each token is greater than all before it,
/// unless the server's clock goes back.
///
/// A counter can go back after a crash, a failover or a restore, or if somebody drops it. To recover from that, the
/// counter is tied to the server's clock: its value never exceeds the current time in microseconds since 1970. So all
/// tokens issued before a session began are below the session's start time. If the counter returns a value below that
/// time, the value might be a repeat, and the driver *raises* the counter to the current time. This happens once for
/// each session that creates tokens; later tokens only increment the counter.
///
/// ```
/// let tokens = pilotman_session::Tokens::default();
/// // The session's start, by the server's clock.
/// let began = 1_700_000_000_000_000;
/// let floor = tokens.floor(began);
/// // The counter returns 7, which may have been a token before the session began.
/// assert_eq!(tokens.accept(7, floor), None);
/// // So the driver sets the counter to the server's time or `floor.least()`, whichever is greater.
/// assert_eq!(tokens.raised(1_700_000_000_000_123), 1_700_000_000_000_123);
/// let floor = tokens.floor(began);
/// assert_eq!(tokens.accept(1_700_000_000_000_124, floor), Some(1_700_000_000_000_124));
/// ```
#[derive(Debug, Default)]
pub struct Tokens {
    last: AtomicU64,
    has_lost_tokens: AtomicBool,
}

/// The lower bound of the next token.
#[derive(Debug, Clone, Copy)]
pub struct TokenFloor {
    last: u64,
    began: u64,
}

impl TokenFloor {
    /// Returns the smallest value that can be the next token.
    pub fn least(self) -> u64 {
        self.began.max(self.last.saturating_add(1))
    }
}

impl Tokens {
    /// Returns the lower bound of the next token. Call it before sending the statement that reads the counter, because
    /// other sessions might record greater tokens while that statement runs. `began` is the session's start in
    /// microseconds since 1970 by the server's clock. If it is 0, the bound depends only on the tokens that `self` has
    /// recorded.
    pub fn floor(&self, began: u64) -> TokenFloor {
        TokenFloor { last: self.last.load(Ordering::Acquire), began }
    }

    /// Returns the number as a token, or `None` if the driver must raise the counter first.
    pub fn accept(&self, number: u64, floor: TokenFloor) -> Option<u64> {
        if number <= floor.last && floor.last > 0 {
            logs::warn!(number, last = floor.last, "the server's counter of fencing tokens went back; raising it");
            self.record_gap();
        }
        (number >= floor.least()).then(|| self.raised(number))
    }

    /// Records that the server's counter went back or was dropped, so that [`Self::finding`] warns about it.
    pub fn record_gap(&self) {
        self.has_lost_tokens.store(true, Ordering::Release);
    }

    /// Returns the `doctor` finding about tokens. If the server has lost tokens, a warning replaces a less severe
    /// `default_finding`. Otherwise returns `default_finding`.
    pub fn finding(&self, default_finding: Finding) -> Finding {
        if !self.has_lost_tokens.load(Ordering::Acquire)
            || !matches!(default_finding.severity, Severity::Fine | Severity::Note)
        {
            return default_finding;
        }
        let text = "the server lost fencing tokens that it gave to this process; tokens continue from the server's \
                    clock, which must not be set back";
        Finding::warning("tokens", text)
            .advice("find the cause, such as a crash, a failover, a restored backup or a DROP")
    }

    /// Records the counter's value after it was raised, and returns it as a token.
    pub fn raised(&self, number: u64) -> u64 {
        self.last.fetch_max(number, Ordering::AcqRel);
        number
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_below_the_session_start_are_refused() {
        let tokens = Tokens::default();
        assert_eq!(tokens.accept(99, tokens.floor(100)), None);
        assert_eq!(tokens.accept(100, tokens.floor(100)), Some(100));
    }

    #[test]
    fn counter_that_went_back_is_detected_without_a_start_time() {
        let tokens = Tokens::default();
        assert_eq!(tokens.accept(7, tokens.floor(0)), Some(7));
        for number in [0, 1, 7] {
            let floor = tokens.floor(0);
            assert_eq!((tokens.accept(number, floor), floor.least()), (None, 8));
        }
    }

    #[test]
    fn tokens_may_arrive_out_of_order() {
        let tokens = Tokens::default();
        let one = tokens.floor(0);
        let two = tokens.floor(0);
        assert_eq!(tokens.accept(6, two), Some(6));
        assert_eq!(tokens.accept(5, one), Some(5), "it was requested before 6 was known");
    }
}
