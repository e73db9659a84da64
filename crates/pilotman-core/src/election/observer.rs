//! Watches an election for leader changes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::Election;
use crate::Result;
use crate::backend::RecordVersion;
use crate::clock::{Clock, Sleep, Time};

/// The poll interval. It varies by up to 25%, so that observers don't poll in lockstep.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot of the leader of an [`Election`].
#[derive(Clone)]
pub struct Leader {
    pub(super) value: String,
    pub(super) version: RecordVersion,
    pub(super) read_at: Time,
    pub(super) clock: Arc<dyn Clock>,
}

impl Leader {
    /// Returns the value that the leader has published, such as its address.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Returns the fencing token of the leader's term.
    pub fn token(&self) -> u64 {
        self.version.token
    }

    /// Returns the age of this snapshot. The leader may have changed since.
    pub fn age(&self) -> Duration {
        self.clock.now().since(self.read_at)
    }
}

impl fmt::Debug for Leader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Leader").field("value", &self.value).field("token", &self.token()).finish_non_exhaustive()
    }
}

/// Reports leader changes in an [`Election`]; see [`Election::observe`].
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// let election = locks.election("scheduler");
/// let mut observer = election.observe();
/// assert!(observer.next().await?.is_none()); // no leader yet
///
/// let _leadership = election.campaign("10.0.0.5:8080").await?;
/// assert!(observer.next().await?.is_some_and(|leader| leader.value() == "10.0.0.5:8080"));
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug)]
pub struct Observer {
    election: Election,
    /// When to poll next.
    next_poll: Time,
    /// The version last reported, or `Some(None)` for "no leader". `None` before the first report and after an error.
    reported: Option<Option<RecordVersion>>,
    /// The newest version reported so far. A leader with an older version is not reported.
    newest: Option<RecordVersion>,
    /// The version of the election's stored record at the last read, whether or not there was a leader.
    last_read_version: Option<RecordVersion>,
    last_read_failed: bool,
}

impl Observer {
    pub(super) fn new(election: Election) -> Self {
        Self {
            election,
            next_poll: Time::ZERO,
            reported: None,
            newest: None,
            last_read_version: None,
            last_read_failed: false,
        }
    }

    /// Waits for a change and returns the new leader, or `None` if there is none. The first call returns the current
    /// leader.
    ///
    /// The Redis, Redlock, ZooKeeper and memory backends notify the observer of a new leader or value immediately. All
    /// backends are also polled about once a second. Leadership terms are reported in order, but short ones may be
    /// missed.
    ///
    /// # Errors
    ///
    /// An outage is reported once. The next call waits until the backend is reachable again. An error that is not
    /// [retryable](crate::Error::is_retryable), such as a rejected password or `Closed`, is returned by every call.
    ///
    /// # Cancel safety
    ///
    /// No change is lost if the future is dropped.
    ///
    /// # Cost
    ///
    /// Two requests each second, and up to three more on backends that notify the observer of changes.
    pub async fn next(&mut self) -> Result<Option<Leader>> {
        let clock = self.election.clock().clone();
        loop {
            if self.last_read_failed {
                Sleep::until(clock.clone(), self.next_poll).await;
            } else {
                self.election.records()?.changed(self.last_read_version, self.next_poll).await;
            }
            self.election.check_open()?;
            let found = self.election.read().await;
            // In a failover, the address leads to the old primary for a while.
            let found = found.map_err(|error| if error.is_old_primary() { error.into_outage() } else { error });
            let jitter = self.election.random() % (POLL_INTERVAL.as_nanos() as u64 / 2);
            self.next_poll = clock.now().after(POLL_INTERVAL * 3 / 4 + Duration::from_nanos(jitter));
            let (leader, record_version) = match found {
                Ok(found) => found,
                Err(error) if self.last_read_failed && error.is_retryable() => continue,
                Err(error) => {
                    self.last_read_failed = true;
                    self.reported = None;
                    return Err(error);
                }
            };
            self.last_read_failed = false;
            self.last_read_version = record_version;
            let version = leader.as_ref().map(|leader| leader.version);
            if version.is_some() && version < self.newest || self.reported == Some(version) {
                continue;
            }
            self.newest = self.newest.max(version);
            self.reported = Some(version);
            return Ok(leader);
        }
    }
}
