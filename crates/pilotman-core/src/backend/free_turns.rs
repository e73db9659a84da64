//! Periodically leaves a contended lock free, so that polling programs can acquire it.

use std::time::Duration;

use crate::{Error, Result};

/// The schedule on which a contended lock is left free, so that programs that poll for it don't starve.
///
/// A *turn* is an interval in which only non-waiting attempts can get the lock. Time is divided into periods. If a
/// contended lock is held across the end of a period, its release starts a turn. There is thus one turn per period, no
/// matter how often or how long clients wait. To agree on the schedule, clients need only a clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FreeTurns {
    period: Duration,
}

impl FreeTurns {
    /// The length of a turn. Long enough for a client that sleeps up to 800 ms between attempts.
    pub const LENGTH: Duration = Duration::from_millis(1100);
    /// The largest share of the time for which a lock can be left free, in percent.
    pub const LARGEST_SHARE: u32 = 90;

    /// Creates a schedule that leaves a contended lock free for `percent` of the time. Returns `None` for 0.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if `percent` is above 90.
    pub fn with_share(percent: u32) -> Result<Option<Self>> {
        match percent {
            0 => Ok(None),
            1..=Self::LARGEST_SHARE => Ok(Some(Self { period: Self::LENGTH * 100 / percent })),
            _ => Err(Error::misconfigured(format!("a lock can't be left free for {percent} % of the time"))
                .with_advice("set leave-free to between 1% and 90%, or to 0 to turn it off")),
        }
    }

    /// Returns the time from the start of one turn to the start of the next, under constant contention.
    pub fn period(self) -> Duration {
        self.period
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_follows_from_share() {
        let period = |percent| FreeTurns::with_share(percent).unwrap().map(FreeTurns::period);
        assert_eq!(period(0), None);
        assert_eq!(period(20), Some(Duration::from_millis(5500)));
        assert_eq!(period(1), Some(Duration::from_secs(110)));
        assert!(period(90).unwrap() > FreeTurns::LENGTH);
        assert!(FreeTurns::with_share(91).unwrap_err().to_string().contains("91 %"));
    }
}
