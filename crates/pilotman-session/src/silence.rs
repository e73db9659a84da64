//! The times after which each end of a silent session gives it up.

use std::time::Duration;

/// The longest silence for which a ping gets more time than other statements. It is enough for TCP's fifth
/// retransmission, after 6.7 s. With more, a long heartbeat could outlast the keepalive of a server or pooler.
const MAX_EXTENDED_SILENCE: Duration = Duration::from_millis(9750);
/// What a holder gets to stop its work, after it has learned of its loss.
const TIME_TO_STOP: Duration = Duration::from_secs(10);
/// A busy machine can stop a thread for a while, however short the heartbeat is.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(10);
/// The shortest TCP timeout, and the one that the manual advises for poolers.
const USUAL_TCP_TIMEOUT: Duration = Duration::from_secs(25);
/// The longest keepalive time or interval that Linux accepts.
const MAX_KEEPALIVE: Duration = Duration::from_secs(32_767);

/// The times of a silent session. **Its holder must give up before the server frees its locks.**
///
/// Counted from the server's last answer, with the default heartbeat of 5 s:
///
/// | after | | what happens |
/// |---|---|---|
/// | 2.5 s | [`ping_interval`](Self::ping_interval) | a holder pings, and allows at least a heartbeat for the answer |
/// | 9.75 s | [`ping_limit`](Self::ping_limit) | it gives the session up |
/// | 10 s | [`loss_reported`](Self::loss_reported) | its guards have reported the loss |
/// | 20 s | [`work_stopped`](Self::work_stopped) | its work has stopped |
/// | 25 s | [`server_timeout`](Self::server_timeout) | the server frees the locks |
///
/// The client's own TCP must not end the session earlier, or a long heartbeat would survive no longer outage. A pooler
/// is the exception: see [`client_timeout`](Self::client_timeout).
#[derive(Debug, Clone, Copy)]
pub struct SilenceTimes {
    heartbeat: Duration,
}

impl SilenceTimes {
    /// How long a connection is idle before TCP sends keepalives.
    pub const KEEPALIVE: Duration = Duration::from_secs(10);
    /// How many keepalives the server sends before it gives up.
    pub const SERVER_PROBES: u32 = 3;

    pub(crate) fn new(heartbeat: Duration) -> Self {
        Self { heartbeat }
    }

    /// Returns the silence after which a holder pings. That leaves the ping time to fail within two heartbeats.
    pub fn ping_interval(self) -> Duration {
        self.heartbeat / 2
    }

    /// Returns the silence until which a holder's ping may wait beyond its heartbeat. The server keeps the locks through
    /// an outage of the network, so that is nearly all of the time within which a loss is reported.
    pub fn ping_limit(self) -> Duration {
        self.heartbeat.saturating_add(self.heartbeat - self.heartbeat / 20).min(MAX_EXTENDED_SILENCE)
    }

    /// Returns the time that follows each statement's limit. If this process was suspended, the answer may have arrived
    /// unread.
    pub(crate) fn time_to_read(self) -> Duration {
        self.heartbeat / 10
    }

    /// Returns the silence within which a holder learns of its loss.
    pub fn loss_reported(self) -> Duration {
        self.heartbeat.saturating_mul(2)
    }

    /// Returns the silence after which the timer thread gives a session up, because its task no longer runs.
    pub(crate) fn stall_limit(self) -> Duration {
        self.loss_reported().max(MIN_STALL_LIMIT)
    }

    /// Returns the silence before which no server or proxy may free the locks.
    pub fn work_stopped(self) -> Duration {
        self.loss_reported().saturating_add(TIME_TO_STOP)
    }

    /// Returns the TCP timeout of a server that lets its client set one.
    pub fn server_timeout(self) -> Duration {
        self.work_stopped().max(USUAL_TCP_TIMEOUT)
    }

    /// Returns the whole seconds between that server's keepalives. They grow with the timeout, because not every system
    /// lets the server set the number of probes.
    pub fn server_probe_interval(self) -> Duration {
        let probing = (self.server_timeout() - Self::KEEPALIVE).as_millis();
        let seconds = probing.div_ceil(u128::from(Self::SERVER_PROBES) * 1000);
        Duration::from_secs(seconds.try_into().unwrap_or(u64::MAX)).min(MAX_KEEPALIVE)
    }

    /// Returns the client's TCP timeout. It grows with the heartbeat only if the other end's does too. A pooler keeps
    /// its own timeout, and a holder that waited longer would work on after the pooler has freed its lock.
    pub fn client_timeout(self, may_be_pooled: bool) -> Duration {
        if may_be_pooled { USUAL_TCP_TIMEOUT } else { self.server_timeout() }
    }

    /// Returns the TCP timeout of MySQL's TLS tunnel.
    pub fn tunnel_timeout(self) -> Duration {
        self.server_timeout().max(Self::KEEPALIVE * 3)
    }

    /// Returns the keepalive time for a driver that can't set the probes, as MySQL's. They add only 10 s on Windows, so
    /// this time covers the two heartbeats.
    pub fn keepalive_without_probes(self) -> Duration {
        self.loss_reported().clamp(Self::KEEPALIVE, MAX_KEEPALIVE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A heartbeat, and its times in the order of the test below. All are in seconds.
    const TIMES: [(f64, [f64; 9]); 9] = [
        (0.001, [0.0005, 0.0001, 0.00195, 0.002, 10.002, 25.0, 5.0, 30.0, 10.0]),
        (1.0, [0.5, 0.1, 1.95, 2.0, 12.0, 25.0, 5.0, 30.0, 10.0]),
        (5.0, [2.5, 0.5, 9.75, 10.0, 20.0, 25.0, 5.0, 30.0, 10.0]),
        (7.5, [3.75, 0.75, 9.75, 15.0, 25.0, 25.0, 5.0, 30.0, 15.0]),
        (8.0, [4.0, 0.8, 9.75, 16.0, 26.0, 26.0, 6.0, 30.0, 16.0]),
        (10.0, [5.0, 1.0, 9.75, 20.0, 30.0, 30.0, 7.0, 30.0, 20.0]),
        (30.0, [15.0, 3.0, 9.75, 60.0, 70.0, 70.0, 20.0, 70.0, 60.0]),
        (3600.0, [1800.0, 360.0, 9.75, 7200.0, 7210.0, 7210.0, 2400.0, 7210.0, 7200.0]),
        (86400.0, [43200.0, 8640.0, 9.75, 172800.0, 172810.0, 172810.0, 32767.0, 172810.0, 32767.0]),
    ];

    #[test]
    fn times_keep_their_released_values() {
        for (heartbeat, expected) in TIMES {
            let times = SilenceTimes::new(Duration::from_secs_f64(heartbeat));
            let actual = [
                times.ping_interval(),
                times.time_to_read(),
                times.ping_limit(),
                times.loss_reported(),
                times.work_stopped(),
                times.server_timeout(),
                times.server_probe_interval(),
                times.tunnel_timeout(),
                times.keepalive_without_probes(),
            ];
            assert_eq!(actual, expected.map(Duration::from_secs_f64), "{heartbeat}");
            assert_eq!(times.client_timeout(false), times.server_timeout());
            assert_eq!(times.client_timeout(true), Duration::from_secs(25));
        }
    }

    #[test]
    fn holder_gives_up_before_the_server_frees_its_locks() {
        for (heartbeat, _) in TIMES {
            let times = SilenceTimes::new(Duration::from_secs_f64(heartbeat));
            let gives_up = times.ping_limit().max(times.ping_interval() + times.heartbeat + times.time_to_read());
            assert!(gives_up <= times.loss_reported(), "{heartbeat}");
            assert!(gives_up <= times.stall_limit() && times.stall_limit() + TIME_TO_STOP <= times.server_timeout());
            assert!(gives_up + TIME_TO_STOP <= times.server_timeout(), "{heartbeat}");
        }
    }

    #[test]
    fn longest_heartbeat_does_not_overflow() {
        let times = SilenceTimes::new(Duration::MAX);
        assert_eq!((times.ping_limit(), times.tunnel_timeout()), (MAX_EXTENDED_SILENCE, Duration::MAX));
        assert_eq!([times.server_probe_interval(), times.keepalive_without_probes()], [MAX_KEEPALIVE; 2]);
    }
}
