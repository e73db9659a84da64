//! Small values that the holder of a mutex publishes for other clients to read.

use std::time::{Duration, SystemTime};

use super::{BoxFuture, Inspection};
use crate::{Error, Name, Result, Target};

/// The purpose of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RecordKind {
    /// The value that the current leader has published, such as its address.
    Election,
    /// The time and outcome of a job's last run.
    Job,
}

impl RecordKind {
    /// Returns the stable lower-case name used in keys, files and tables.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Election => "election",
            Self::Job => "job",
        }
    }
}

/// Identifies a record. Each mutex has one record of each kind.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RecordKey {
    /// The name of the mutex whose holders write the record.
    pub name: Name,
    /// The purpose of the record.
    pub kind: RecordKind,
}

/// Orders the records of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordVersion {
    /// The fencing token of the holder that wrote the record.
    pub token: u64,
    /// Increases with each write by the same holder.
    pub revision: u32,
}

/// Releases up to 0.1.11 write a *placeholder* to test a scheduler's permission. It counts as no record.
const PLACEHOLDER_VERSION: RecordVersion = RecordVersion { token: 0, revision: 0 };
const PLACEHOLDER_VALUE: &str = "withdrawn placeholder";

/// A stored record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Its version.
    pub version: RecordVersion,
    /// Its text.
    pub value: String,
    /// The time since this version's author first wrote the record, on the server's clock. Later revisions with the
    /// same token don't reset the age. Compute it with [`Self::age_at`].
    pub age: Duration,
    /// What the server's clock showed at the read, or `None` if the backend has only its client's clock. A job uses it
    /// to notice that its machine's clock is behind.
    pub server_time: Option<SystemTime>,
}

impl Record {
    /// Returns a record that was first written at `since`, when the server's clock shows `now`. Both count from 1970.
    pub fn on_server(version: RecordVersion, value: String, since: Duration, now: Duration) -> Self {
        Self { version, value, age: Self::age_at(since, now), server_time: SystemTime::UNIX_EPOCH.checked_add(now) }
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        self.version == PLACEHOLDER_VERSION && self.value == PLACEHOLDER_VALUE
    }

    /// Returns the age of a record that was first written at `since`, when the server's clock shows `now`.
    ///
    /// A record that is dated more than a minute ahead was written before the clock was corrected. Its age is unknown,
    /// and is returned as [`Duration::MAX`], so that its job isn't skipped until the clock has caught up.
    pub fn age_at(since: Duration, now: Duration) -> Duration {
        // The clocks of a primary and its successor differ a little.
        const MAX_CLOCK_ERROR: Duration = Duration::from_secs(60);
        if since.saturating_sub(now) > MAX_CLOCK_ERROR { Duration::MAX } else { now.saturating_sub(since) }
    }
}

/// A record to write.
#[derive(Debug, Clone)]
pub struct NewRecord {
    /// Its version.
    pub version: RecordVersion,
    /// Its text: at most [`Self::MAX_BYTES`] bytes, none of them NUL.
    pub value: String,
    /// How long the record must stay readable. The backend may keep it for longer. `None` keeps it until it is replaced.
    pub keep: Option<Duration>,
}

impl NewRecord {
    /// The maximum length of a value, in UTF-8 bytes.
    pub const MAX_BYTES: usize = 2048;
}

/// A job that [`RecordStore::list_jobs`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListedJob {
    /// The name under which [`RecordStore::read`] finds the record. It may be a physical name.
    Named(Name),
    /// A text to show in place of a name that the backend can't recover, and the record.
    Unnamed(String, Record),
    /// The name, as in [`Named`](Self::Named), and the record. It saves a [`RecordStore::read`].
    WithRecord(Name, Record),
}

impl ListedJob {
    /// Names a job by its logical `name` if that is known, and else by its physical one.
    ///
    /// # Errors
    ///
    /// `InvalidName` if neither is valid.
    pub fn named(name: Option<String>, physical: &str) -> Result<Self> {
        name.and_then(|name| Name::new(name).ok()).map_or_else(|| Name::physical(physical), Ok).map(Self::Named)
    }
}

/// A backend's storage for records; see [`Extensions::records`](super::Extensions::records). The engine applies a
/// timeout to each call.
pub trait RecordStore: Sync {
    /// Returns the record, if there is one.
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>>;

    /// Atomically replaces the record, unless the stored one has a later version. Returns whether it was written. Must
    /// be idempotent.
    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>>;

    /// Completes when [`read`](Self::read) would return a later version than `seen`, which is `None` if the caller saw
    /// no record.
    ///
    /// The engine drops the future after about a second, reads the record, and calls this again. The default
    /// implementation never completes.
    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        let _ = (key, seen);
        Box::pin(std::future::pending())
    }

    /// Returns each job that has a record, once, for [`Locks::jobs`](crate::Locks::jobs). A listing can be long, so the
    /// backend applies its own timeouts. The default implementation fails with `Unsupported`.
    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(async { Err(Error::unsupported("this backend can't list its jobs")) })
    }

    /// Returns how many records the engine may read at once, if each read occupies one of a few connections. The engine
    /// then takes many records from [`list_jobs`](Self::list_jobs), which should bring them along.
    fn read_limit(&self) -> Option<usize> {
        None
    }

    /// Announces that a job or an election is about to take the mutex of this name. Does no I/O.
    fn expect_job_or_election(&self, name: &Name) {
        let _ = name;
    }

    /// Inspects the mutex of a job or an election, if the backend has a cheaper way than a full inspection. Only the
    /// holders matter, and for an election only their primitives and tokens.
    fn inspect_mutex<'a>(&'a self, mutex: &'a Target, kind: RecordKind) -> Option<BoxFuture<'a, Result<Inspection>>> {
        let _ = (mutex, kind);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_counts_as_old_only_after_a_large_clock_change() {
        let age = |since, now| Record::age_at(Duration::from_secs(since), Duration::from_secs(now));
        assert_eq!(
            [age(95, 100), age(160, 100), age(161, 100)],
            [Duration::from_secs(5), Duration::ZERO, Duration::MAX]
        );
    }
}
