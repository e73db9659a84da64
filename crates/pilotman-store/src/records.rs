//! The records of elections and jobs. They are part of the mutex's record.

use std::sync::atomic::Ordering;
use std::time::Duration;

use pilotman_core::backend::{
    BoxFuture, ListedJob, NewRecord, Record, RecordKey, RecordKind, RecordStore, RecordVersion,
};
use pilotman_core::{Error, Name, Result};

use crate::lock_record::{Entry, LockRecord, Published, Stamp};
use crate::operation::Decision;
use crate::{Family, Settings, Store, StoreBackend};

/// A store that allows more requests at once reads many records fast enough without a listing, which may be long.
const FEW_REQUESTS: usize = 16;

fn slot(record: &mut LockRecord, kind: RecordKind) -> Result<&mut Option<Published>> {
    match kind {
        RecordKind::Election => Ok(&mut record.election),
        RecordKind::Job => Ok(&mut record.job),
        _ => Err(Error::unsupported(format!("this backend has no {} records", kind.as_str()))),
    }
}

impl Published {
    pub(crate) fn into_record(self, settings: &Settings, store_time: Stamp) -> Record {
        // The store rounds down. Err on the young side, so that a job never runs twice in its interval.
        let since = Duration::from_micros(self.since.unwrap_or(store_time)) + settings.clock_resolution;
        Record::on_server(self.version(), self.value, since, Duration::from_micros(store_time))
    }

    fn version(&self) -> RecordVersion {
        RecordVersion { token: self.token, revision: self.revision }
    }
}

impl<S: Store> RecordStore for StoreBackend<S> {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        Box::pin(async move {
            let mut view = self.lock(&key.name, Family::Mutex)?.read().await?;
            Ok(slot(&mut view.record, key.kind)?
                .take()
                .map(|published| published.into_record(&self.requests.settings, view.store_time)))
        })
    }

    fn list_jobs(&self) -> BoxFuture<'_, Result<Vec<ListedJob>>> {
        Box::pin(self.jobs())
    }

    fn read_limit(&self) -> Option<usize> {
        Some(self.requests.settings.max_requests).filter(|requests| *requests <= FEW_REQUESTS)
    }

    fn expect_job_or_election(&self, name: &Name) {
        // The attempt reports an invalid name.
        if let Ok(lock) = self.lock(name, Family::Mutex) {
            lock.is_job_or_election.store(true, Ordering::Relaxed);
        }
    }

    fn write<'a>(&'a self, key: &'a RecordKey, new: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let RecordVersion { token, revision } = new.version;
            let kind = key.kind;
            let new = new.clone();
            let requests = self.requests.clone();
            let lock = self.lock(&key.name, Family::Mutex)?;
            let written = lock.update(move |draft| match slot(&mut draft.record, kind) {
                Err(error) => Decision::Keep(Err(error)),
                Ok(Some(stored)) if stored.version() > new.version => Decision::Keep(Ok((false, None))),
                Ok(slot) => {
                    let since = slot.take().filter(|stored| stored.token == token).and_then(|stored| stored.since);
                    *slot = Some(Published { token, revision, value: new.value.clone(), since });
                    // A slow write delays the leader's renewal, so it takes that along.
                    let is_at_risk = |hold: &&mut Entry| hold.token == token && requests.is_slow_for(hold.lease());
                    let is_ours = !draft.record.has_foreign_hold();
                    let leader = draft.record.holds.iter_mut().find(is_at_risk);
                    let renewed = leader.filter(|_| kind == RecordKind::Election && is_ours).and_then(|hold| {
                        hold.renew(draft.nonce);
                        hold.attempt().zip(Some(draft.now))
                    });
                    Decision::Write(Ok((true, renewed)))
                }
            });
            let (is_written, renewed) = written.await??;
            if let Some((id, sent)) = renewed {
                self.requests.environment().events.extended(id, sent);
            }
            Ok(is_written)
        })
    }
}
