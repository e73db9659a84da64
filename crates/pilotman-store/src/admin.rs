//! What an operator does: inspect, list, force-release and prune.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use pilotman_core::backend::{Holder, Inspection, Leftover, ListedJob, Page};
use pilotman_core::unstable::retry::repeat;
use pilotman_core::unstable::{is_job_record_needed, logs};
use pilotman_core::{Name, Result, Target};

use crate::clock::{Comparison, stamp};
use crate::lock_record::{Entry, MAY_BE_JOB, Stamp};
use crate::operation::Decision;
use crate::view::View;
use crate::{Family, Store, StoreBackend, TextFilter};

/// A page may need a request for each key.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_DELETES: usize = 16;

/// One key of a listing.
struct Listed<V> {
    key: String,
    view: View<V>,
    written: Option<Stamp>,
}

impl<S: Store> StoreBackend<S> {
    fn inspection(&self, key: String, name: Option<String>, mut view: View<S::Version>) -> Inspection {
        let clock = &self.requests.environment().clock;
        let own_time = stamp(clock.wall_time());
        if view.store_time > self.requests.store_clock.latest_write(own_time) {
            // A reverse proxy may have replaced the store's time. Only a write could tell which clock is wrong, so
            // believe the one by which the holds last longer.
            view.store_time = own_time;
            for hold in &mut view.record.holds {
                hold.expires = clock.now().after(hold.lasts(own_time, self.requests.settings.clock_resolution));
            }
        }
        view.record.remove_expired(clock.now());
        let mut inspection = Inspection::default();
        inspection.name = name;
        inspection.physical = key;
        inspection.holders = view.record.holds.iter().map(|hold| hold.holder(view.store_time)).collect();
        inspection.token = Some(view.record.token).filter(|token| *token > 0);
        inspection
    }

    pub(crate) async fn inspect_lock(&self, target: &Target) -> Result<Inspection> {
        let lock = self.lock_of(target)?;
        let view = lock.read().await?;
        Ok(self.inspection(lock.key.clone(), view.record.name.clone().or_else(|| lock.name.clone()), view))
    }

    /// Reads a page, and passes the keys that are locks to `select`. A store may hold other things too.
    ///
    /// The `filter` only spares the transfer of keys that `select` or its caller would drop.
    async fn page<T>(
        &self,
        cursor: Option<String>,
        filter: Option<TextFilter>,
        select: impl Fn(Listed<S::Version>) -> Option<T> + Send,
    ) -> Result<Page<T>> {
        self.requests.ready().await?;
        let environment = self.requests.environment();
        let read = repeat(environment, || self.store().list(cursor.clone(), filter));
        let Page { items, next, .. } = environment.within(PAGE_TIMEOUT, read).await?;
        let locks = items.into_iter().filter_map(|(key, snapshot)| {
            let object = snapshot.object?;
            let written = object.written.map(stamp);
            let view = View::new(&self.requests, &key, Some(object), stamp(snapshot.now), None).ok()?;
            select(Listed { key, view, written })
        });
        Ok(Page::new(locks.collect(), next))
    }

    pub(crate) async fn list_locks(
        &self,
        cursor: Option<String>,
        filter: Option<TextFilter>,
    ) -> Result<Page<Inspection>> {
        self.page(cursor, filter, |Listed { key, view, .. }| Some(self.inspection(key, view.record.name.clone(), view)))
            .await
    }

    pub(crate) async fn jobs(&self) -> Result<Vec<ListedJob>> {
        let job = |Listed { key, view: View { record, store_time, .. }, .. }: Listed<S::Version>| {
            let job = record.job?.into_record(&self.requests.settings, store_time);
            let has_key = |name: &Name| self.store().key(name, Family::Mutex).is_ok_and(|found| found == key);
            let physical = self.requests.settings.physical_names.then(|| Name::physical(key.as_str()));
            Some(match record.name.map(Name::new).into_iter().chain(physical).flatten().find(has_key) {
                Some(name) => ListedJob::WithRecord(name, job),
                None => ListedJob::Unnamed(key, job),
            })
        };
        Page::collect(|cursor| self.page(cursor, Some(MAY_BE_JOB), job)).await
    }

    /// Ends the holds of `only`, or all, in one write.
    pub(crate) async fn end_holds(&self, target: &Target, only: Option<&[Holder]>) -> Result<Vec<Holder>> {
        let lock = self.lock_of(target)?;
        // Only the holders of the first reading are ended, so a repeated write can't hit their successors.
        let View { record, store_time, .. } = lock.read().await?;
        let is_chosen = |hold: &&Entry| only.is_none_or(|only| hold.holder(store_time).is_among(only));
        let chosen: Vec<_> = record.holds.iter().filter(is_chosen).cloned().collect();
        if chosen.is_empty() {
            return Ok(Vec::new());
        }
        self.ready_to_write().await?;
        let ends_all = only.is_none();
        let ended = lock.update(move |draft| {
            let is_ended =
                |hold: &Entry| chosen.iter().any(|one| one.id == hold.id && (ends_all || one.token == hold.token));
            let (ended, kept): (Vec<_>, _) = std::mem::take(&mut draft.record.holds).into_iter().partition(is_ended);
            draft.record.holds = kept;
            let holders = ended.iter().map(|hold| hold.holder(draft.store_time)).collect();
            if ended.is_empty() { Decision::Keep(holders) } else { Decision::Write(holders) }
        });
        ended.await
    }

    pub(crate) async fn prune_locks(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> Result<Page<Leftover>> {
        if !self.requests.settings.can_delete {
            return Ok(Page::new(Vec::new(), None));
        }
        let leftover = |Listed { key, view, written }: Listed<S::Version>| {
            let mut record = view.record;
            let version = view.version?;
            let store_time = view.store_time;
            let age = Duration::from_micros(store_time.saturating_sub(written?));
            let holds = record.holds.clone();
            record.remove_expired(self.requests.now());
            // A key without a nonce is another program's. After the delete, the next token is the store's time.
            let is_unused = record.entries().next().is_none() && !record.nonce.is_empty();
            let is_needed = record.job.as_ref().is_some_and(|job| is_job_record_needed(&job.value, age));
            (is_unused && !is_needed && age >= older_than && record.token < store_time)
                .then(|| (holds, ((key.clone(), version), Leftover::new(record.name, key, age))))
        };
        let Page { mut items, next, .. } = self.page(cursor, None, leftover).await?;
        if !self.requests.settings.has_one_clock && !is_dry_run && items.iter().any(|(holds, _)| !holds.is_empty()) {
            let proven = self.proven_time().await?;
            items.retain(|(holds, _)| {
                holds.iter().all(|hold| hold.lasts(proven, self.requests.settings.clock_resolution).is_zero())
            });
        }
        let (keys, mut items): (Vec<_>, Vec<_>) = items.into_iter().map(|(_, item)| item).unzip();
        if !is_dry_run && !keys.is_empty() {
            let mut are_deleted = self.delete_unchanged(&keys).await?.into_iter();
            items.retain(|_| are_deleted.next() == Some(true));
        }
        Ok(Page::new(items, next))
    }

    /// Returns the time by which holds may be ended, which takes a write.
    async fn proven_time(&self) -> Result<Stamp> {
        let compared = async {
            self.ready_to_write().await?;
            self.compare_clocks().await
        };
        match compared.await {
            Ok((Comparison::Agree(written), _)) => return Ok(written),
            Ok(_) => {}
            Err(error) if error.is_retryable() => return Err(error),
            // The user may be allowed only to list and to delete.
            Err(error) => logs::warn!(%error, "can't compare the store's clocks; keeping the locks of dead holders"),
        }
        Ok(0)
    }

    /// Deletes each key that still has its version, and returns which ones had.
    async fn delete_unchanged(&self, keys: &[(String, S::Version)]) -> Result<Vec<bool>> {
        let environment = self.requests.environment();
        if let Some(store) = self.store().batches().deletes {
            return environment.within(PAGE_TIMEOUT, repeat(environment, || store.delete_batch(keys))).await;
        }
        let deletes: Vec<_> = keys.iter().map(|(key, version)| self.requests.delete(key, version)).collect();
        stream::iter(deletes).buffered(CONCURRENT_DELETES).try_collect().await
    }
}
