//! The in-memory store for records: the small values that elections and scheduled jobs keep next to a mutex.

use std::collections::HashMap;
use std::time::Duration;

use super::MemoryBackend;
use super::space::Key;
use crate::backend::{
    BoxFuture, Leftover, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use crate::clock::Time;
use crate::job::is_job_record_needed;
use crate::sync::lock;
use crate::{Primitive, Result, Target};

/// The records of one namespace.
pub(super) type Records = HashMap<RecordKey, StoredRecord>;

pub(super) struct StoredRecord {
    version: RecordVersion,
    value: String,
    /// The time of the first write by the record's current author. Later writes by that author don't change it.
    since: Time,
    expires_at: Time,
}

impl MemoryBackend {
    /// Removes the old records of free mutexes. Nothing else outlasts a hold.
    pub(super) fn prune_records(&self, older_than: Duration, is_dry_run: bool) -> Vec<Leftover> {
        let now = self.environment().clock.now();
        let mut leftovers = Vec::new();
        lock(&self.space.records).retain(|key, stored| {
            let name = key.name.as_str();
            let age = now.since(stored.since);
            let mutex = Key::for_target(&Target { name: key.name.clone(), primitive: Primitive::Mutex });
            let is_leftover = age >= older_than
                && !is_job_record_needed(&stored.value, age)
                && stored.expires_at > now
                && self.space.with(&mutex, now, |entry| entry.state.is_idle());
            if is_leftover {
                leftovers.push(Leftover::new(Some(name.to_owned()), format!("{}:{name}", key.kind.as_str()), age));
            }
            is_dry_run || !is_leftover
        });
        leftovers
    }
}

impl RecordStore for MemoryBackend {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let records = lock(&self.space.records);
            let stored = records.get(key).filter(|stored| stored.expires_at > now);
            Ok(stored.map(|stored| Record {
                version: stored.version,
                value: stored.value.clone(),
                age: now.since(stored.since),
                server_time: None,
            }))
        })
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let now = self.environment().clock.now();
            let mut records = lock(&self.space.records);
            records.retain(|_, stored| stored.expires_at > now);
            let previous = records.get(key);
            if previous.is_some_and(|previous| previous.version > record.version) {
                return Ok(false);
            }
            let own_previous = previous.filter(|previous| previous.version.token == record.version.token);
            let since = own_previous.map_or(now, |previous| previous.since);
            let expires_at = record.keep.map_or(Time::NEVER, |keep| now.after(keep));
            records.insert(
                key.clone(),
                StoredRecord { version: record.version, value: record.value.clone(), since, expires_at },
            );
            drop(records);
            self.space.record_written.notify_waiters();
            Ok(true)
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        let job = |key: &RecordKey| (key.kind == RecordKind::Job).then(|| ListedJob::Named(key.name.clone()));
        Box::pin(async move { Ok(lock(&self.space.records).keys().filter_map(job).collect()) })
    }

    fn changed<'a>(&'a self, key: &'a RecordKey, seen: Option<RecordVersion>) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            loop {
                let written = self.space.record_written.notified();
                if self.read(key).await?.map(|record| record.version) > seen {
                    return Ok(());
                }
                written.await;
            }
        })
    }
}
