//! Computes until when the ensemble is certain to keep a session. No I/O.
//!
//! A follower reports heartbeats to the leader only when the leader polls it, twice a tick. A follower that is cut off
//! still answers reads for a while. So heartbeats are writes, which need a leader with a quorum. A heartbeat counts
//! once a later one is answered that was sent at least [`SessionDeadline::gap`] after the first reply. The leader has
//! polled between the two, and has received the report before the later heartbeat.

use std::collections::VecDeque;
use std::time::Duration;

use pilotman_core::clock::Time;

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct SessionDeadline {
    timeout: Duration,
    gap: Duration,
    /// When the last heartbeat was sent that the leader is certain to know.
    known: Time,
    /// The times of request and reply of the heartbeats that don't count yet, oldest first.
    answered: VecDeque<(Time, Time)>,
}

impl SessionDeadline {
    /// Starts at `opened`, the time of the request for the session. That counts at once, because the leader creates
    /// sessions.
    pub(crate) fn new(timeout: Duration, opened: Time) -> Self {
        Self { timeout, gap: Self::gap(timeout), known: opened, answered: VecDeque::new() }
    }

    /// Returns the session timeout.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Lowers the timeout. The leader polls no more often than before, so the gap shrinks only if the tick allows it.
    pub(crate) fn shorten(&mut self, timeout: Duration, tick: Option<Duration>) {
        self.timeout = self.timeout.min(timeout);
        if let Some(tick) = tick {
            self.gap = self.gap.min(Self::gap(self.timeout).max(tick / 2));
        }
    }

    /// Returns the interval of heartbeats.
    pub(crate) fn heartbeat_interval(timeout: Duration) -> Duration {
        timeout / 10
    }

    /// Returns a time within which the leader polls its followers. It polls twice a tick, and by default a timeout is
    /// at least two ticks.
    pub(crate) fn gap(timeout: Duration) -> Duration {
        timeout / 4
    }

    /// Records the reply to a heartbeat.
    pub(crate) fn answered(&mut self, sent: Time, now: Time) {
        while let Some(&(earlier, replied)) = self.answered.front() {
            if sent.since(replied) < self.gap {
                break;
            }
            self.known = self.known.max(earlier);
            self.answered.pop_front();
        }
        if self.answered.back().is_none_or(|&(last, _)| last < sent) {
            self.answered.push_back((sent, now));
        }
    }

    /// Returns the earliest time at which the session can expire.
    pub(crate) fn earliest_expiry(&self) -> Time {
        self.known.after(self.timeout)
    }

    /// Returns the start of a lease that is renewed now, such that it doesn't outlast the session.
    pub(crate) fn valid_from(&self, lease: Duration, now: Time) -> Time {
        self.earliest_expiry().before(lease).min(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(8);

    fn at(seconds: u64) -> Time {
        Time::ZERO.after(Duration::from_secs(seconds))
    }

    #[test]
    fn first_deadline_counts_from_session_request() {
        let deadline = SessionDeadline::new(TIMEOUT, at(100));
        assert_eq!(deadline.earliest_expiry(), at(108));
        assert_eq!(deadline.valid_from(TIMEOUT, at(101)), at(100));
        assert_eq!(deadline.valid_from(Duration::from_secs(2), at(101)), at(101), "a short lease is not cut");
        assert_eq!(deadline.valid_from(Duration::from_secs(2), at(107)), at(106), "unless the session ends first");
    }

    #[test]
    fn a_heartbeat_counts_when_a_later_one_is_answered() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        deadline.answered(at(101), at(101));
        assert_eq!(deadline.earliest_expiry(), at(108), "not yet");
        deadline.answered(at(102), at(102));
        assert_eq!(deadline.earliest_expiry(), at(108), "the leader may not have polled in between");
        deadline.answered(at(103), at(103));
        assert_eq!(deadline.earliest_expiry(), at(109));
        deadline.answered(at(110), at(110));
        assert_eq!(deadline.earliest_expiry(), at(111), "that of 103 counts, that of 110 not yet");
    }

    #[test]
    fn gap_after_slow_heartbeat_counts_from_its_reply() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        deadline.answered(at(101), at(104));
        deadline.answered(at(105), at(105));
        assert_eq!(deadline.earliest_expiry(), at(108), "the leader may have polled before it arrived");
        deadline.answered(at(106), at(106));
        assert_eq!(deadline.earliest_expiry(), at(109));
    }

    #[test]
    fn shortened_session_has_earlier_deadline() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        let tick = Some(Duration::from_secs(2));
        deadline.shorten(Duration::from_secs(20), tick);
        assert_eq!(deadline.earliest_expiry(), at(108), "never for more");
        deadline.shorten(Duration::from_secs(4), tick);
        assert_eq!((deadline.earliest_expiry(), deadline.timeout()), (at(104), Duration::from_secs(4)));
        deadline.answered(at(101), at(101));
        deadline.answered(at(102), at(102));
        assert_eq!(deadline.earliest_expiry(), at(105));
    }

    #[test]
    fn gap_shrinks_only_if_tick_allows() {
        for tick in [None, Some(Duration::from_secs(4))] {
            let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
            deadline.shorten(Duration::from_secs(4), tick);
            deadline.answered(at(101), at(101));
            deadline.answered(at(102), at(102));
            assert_eq!(deadline.earliest_expiry(), at(104), "the leader may not have polled in between");
            deadline.answered(at(103), at(103));
            assert_eq!(deadline.earliest_expiry(), at(105));
        }
    }

    #[test]
    fn reordered_replies_never_lower_the_deadline() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        for sent in [101, 104, 102, 107] {
            deadline.answered(at(sent), at(sent));
        }
        assert_eq!(deadline.earliest_expiry(), at(112));
    }
}
