//! Computes the earliest time at which the ensemble could expire a session. No I/O.
//!
//! A follower reports heartbeats to the leader only when the leader polls it, twice per server tick (`tickTime`). A
//! partitioned follower still answers reads for a while, so a read proves nothing. Heartbeats are therefore writes,
//! which need a leader with a quorum.
//!
//! Heartbeat A is confirmed by the reply to a heartbeat B that was sent at least [`SessionDeadline::confirmation_gap`]
//! after A's reply. A leader that polls on time has polled between the two, so it learned of A before it handled B.
//!
//! With `sslQuorum`, a leader can stop polling while it closes the socket of a hung follower, unless
//! `leader.closeSocketAsync` is set. It still answers heartbeats, so a client can't detect this.

use std::collections::VecDeque;
use std::time::Duration;

use pilotman_core::clock::Time;

/// A lower bound on a session's expiry, advanced by confirmed heartbeats.
#[derive(Debug)]
pub(crate) struct SessionDeadline {
    timeout: Duration,
    /// The minimum time from a heartbeat's reply to the sending of the heartbeat that confirms it.
    gap: Duration,
    /// The send time of the latest confirmed heartbeat.
    last_confirmed: Time,
    /// The send and reply times of unconfirmed heartbeats, oldest first.
    unconfirmed: VecDeque<(Time, Time)>,
}

impl SessionDeadline {
    /// Starts from `opened`, when the session was requested. That time needs no confirmation, because the leader itself
    /// creates sessions.
    pub(crate) fn new(timeout: Duration, opened: Time) -> Self {
        Self { timeout, gap: Self::confirmation_gap(timeout), last_confirmed: opened, unconfirmed: VecDeque::new() }
    }

    /// Returns the session timeout.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Lowers the timeout. The leader polls no more often than before, so the confirmation gap shrinks only if `tick`
    /// is known, and not below half a tick.
    pub(crate) fn shorten(&mut self, timeout: Duration, tick: Option<Duration>) {
        self.timeout = self.timeout.min(timeout);
        if let Some(tick) = tick {
            self.gap = self.gap.min(Self::confirmation_gap(self.timeout).max(tick / 2));
        }
    }

    /// Returns the heartbeat interval.
    pub(crate) fn heartbeat_interval(timeout: Duration) -> Duration {
        timeout / 10
    }

    /// Returns an interval in which the leader polls its followers, unless it is blocked. It polls twice a tick, and by
    /// default a session timeout is at least two ticks.
    pub(crate) fn confirmation_gap(timeout: Duration) -> Duration {
        timeout / 4
    }

    /// Records the reply to a heartbeat.
    pub(crate) fn record_reply(&mut self, sent: Time, now: Time) {
        while let Some(&(earlier, replied)) = self.unconfirmed.front() {
            if sent.since(replied) < self.gap {
                break;
            }
            self.last_confirmed = self.last_confirmed.max(earlier);
            self.unconfirmed.pop_front();
        }
        if self.unconfirmed.back().is_none_or(|&(last, _)| last < sent) {
            self.unconfirmed.push_back((sent, now));
        }
    }

    /// Returns the earliest time at which the session can expire.
    pub(crate) fn earliest_expiry(&self) -> Time {
        self.last_confirmed.after(self.timeout)
    }

    /// Returns the start time for a lease that is renewed now. The start is backdated if the lease would otherwise
    /// outlast the session.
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
        assert_eq!(deadline.valid_from(Duration::from_secs(2), at(101)), at(101), "a short lease starts now");
        assert_eq!(deadline.valid_from(Duration::from_secs(2), at(107)), at(106), "no lease outlasts the session");
    }

    #[test]
    fn heartbeat_is_confirmed_by_reply_to_later_one() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        deadline.record_reply(at(101), at(101));
        assert_eq!(deadline.earliest_expiry(), at(108), "the heartbeat is not confirmed yet");
        deadline.record_reply(at(102), at(102));
        assert_eq!(deadline.earliest_expiry(), at(108), "the leader may not have polled in between");
        deadline.record_reply(at(103), at(103));
        assert_eq!(deadline.earliest_expiry(), at(109));
        deadline.record_reply(at(110), at(110));
        assert_eq!(deadline.earliest_expiry(), at(111), "the heartbeat at 103 is confirmed, the one at 110 isn't");
    }

    #[test]
    fn gap_after_slow_heartbeat_counts_from_its_reply() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        deadline.record_reply(at(101), at(104));
        deadline.record_reply(at(105), at(105));
        assert_eq!(deadline.earliest_expiry(), at(108), "the leader may have polled before the heartbeat arrived");
        deadline.record_reply(at(106), at(106));
        assert_eq!(deadline.earliest_expiry(), at(109));
    }

    #[test]
    fn shortened_session_has_earlier_deadline() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        let tick = Some(Duration::from_secs(2));
        deadline.shorten(Duration::from_secs(20), tick);
        assert_eq!(deadline.earliest_expiry(), at(108), "a higher limit doesn't extend the session");
        deadline.shorten(Duration::from_secs(4), tick);
        assert_eq!((deadline.earliest_expiry(), deadline.timeout()), (at(104), Duration::from_secs(4)));
        deadline.record_reply(at(101), at(101));
        deadline.record_reply(at(102), at(102));
        assert_eq!(deadline.earliest_expiry(), at(105));
    }

    #[test]
    fn gap_shrinks_only_if_tick_allows() {
        for tick in [None, Some(Duration::from_secs(4))] {
            let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
            deadline.shorten(Duration::from_secs(4), tick);
            deadline.record_reply(at(101), at(101));
            deadline.record_reply(at(102), at(102));
            assert_eq!(deadline.earliest_expiry(), at(104), "the leader may not have polled in between");
            deadline.record_reply(at(103), at(103));
            assert_eq!(deadline.earliest_expiry(), at(105));
        }
    }

    #[test]
    fn reordered_replies_never_lower_the_deadline() {
        let mut deadline = SessionDeadline::new(TIMEOUT, at(100));
        for sent in [101, 104, 102, 107] {
            deadline.record_reply(at(sent), at(sent));
        }
        assert_eq!(deadline.earliest_expiry(), at(112));
    }
}
