//! What an operator does: inspect, list, force-release and prune.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use pilotman_core::backend::{Holder, Inspection, Leftover, ListedJob};
use pilotman_core::retry::repeat;
use pilotman_core::{Name, Result, Target};

use crate::lock::{Decision, View};
use crate::record::{Entry, Stamp};
use crate::requests::stamp;
use crate::{Family, Store, StoreBackend};

/// A listing may need a request for each key.
const LIST_LIMIT: Duration = Duration::from_secs(60);

/// One key of a listing.
struct Listed<V> {
    key: String,
    view: View<V>,
    written: Option<Stamp>,
}

impl<S: Store> StoreBackend<S> {
    fn inspection(&self, key: String, name: Option<String>, mut view: View<S::Version>) -> Inspection {
        view.record.remove_expired(self.requests.now());
        let mut inspection = Inspection::default();
        (inspection.name, inspection.physical) = (name, key);
        inspection.holders = view.record.holds.iter().map(|hold| hold.holder(view.store_time)).collect();
        inspection.token = Some(view.record.token).filter(|token| *token > 0);
        inspection
    }

    pub(crate) async fn inspect_lock(&self, target: &Target) -> Result<Inspection> {
        let lock = self.lock_of(target)?;
        let view = lock.read().await?;
        Ok(self.inspection(lock.key.clone(), view.record.name.clone().or_else(|| lock.name.clone()), view))
    }

    /// Returns the keys that are locks. A store may hold other things too.
    async fn listing(&self) -> Result<Vec<Listed<S::Version>>> {
        self.requests.ready().await?;
        let environment = self.requests.environment();
        let listed = environment.within(LIST_LIMIT, repeat(environment, || self.requests.store.list())).await?;
        let locks = listed.into_iter().filter_map(|(key, snapshot)| {
            let object = snapshot.object?;
            let written = object.written.map(stamp);
            let view = View::new(&self.requests, &key, Some(object), stamp(snapshot.now), None).ok()?;
            Some(Listed { key, view, written })
        });
        Ok(locks.collect())
    }

    pub(crate) async fn list_locks(&self) -> Result<Vec<Inspection>> {
        let inspect =
            |Listed { key, view, .. }: Listed<S::Version>| self.inspection(key, view.record.name.clone(), view);
        Ok(self.listing().await?.into_iter().map(inspect).collect())
    }

    pub(crate) async fn jobs(&self) -> Result<Vec<ListedJob>> {
        let job = |Listed { key, view: View { record, store_time, .. }, .. }: Listed<S::Version>| {
            let job = record.job?;
            let has_key = |name: &Name| self.store().key(name, Family::Mutex).is_ok_and(|found| found == key);
            let physical = S::PHYSICAL_NAMES.then(|| Name::physical(key.as_str()));
            Some(match record.name.map(Name::new).into_iter().chain(physical).flatten().find(has_key) {
                Some(name) => ListedJob::Named(name),
                None => ListedJob::Unnamed(key, job.into_record::<S>(store_time)),
            })
        };
        Ok(self.listing().await?.into_iter().filter_map(job).collect())
    }

    /// Ends the holds of `only`, or all, in one write.
    pub(crate) async fn end_holds(&self, target: &Target, only: Option<&[Holder]>) -> Result<Vec<Holder>> {
        let lock = self.lock_of(target)?;
        // Only the holders of the first reading are ended, so a repeated write can't hit their successors.
        let View { record, store_time, .. } = lock.read().await?;
        let is_chosen = |hold: &&Entry| only.is_none_or(|only| hold.holder(store_time).is_among(only));
        let chosen: Vec<_> = record.holds.iter().filter(is_chosen).collect();
        if chosen.is_empty() {
            return Ok(Vec::new());
        }
        let ended = lock.update(|draft| {
            let is_ended = |hold: &Entry| {
                chosen.iter().any(|one| one.id == hold.id && (only.is_none() || one.token == hold.token))
            };
            let (ended, kept): (Vec<_>, _) = std::mem::take(&mut draft.record.holds).into_iter().partition(is_ended);
            draft.record.holds = kept;
            let holders = ended.iter().map(|hold| hold.holder(draft.store_time)).collect();
            if ended.is_empty() { Decision::Keep(holders) } else { Decision::Write(holders) }
        });
        ended.await
    }

    pub(crate) async fn prune_locks(&self, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
        if !S::DELETES {
            return Ok(Vec::new());
        }
        let (listing, now) = (self.listing().await?, self.requests.now());
        let prune = |Listed { key, view: View { mut record, version, store_time }, written }: Listed<S::Version>| async move {
            let (Some(version), Some(written)) = (version, written) else { return Ok(None) };
            let age = Duration::from_micros(store_time.saturating_sub(written));
            record.remove_expired(now);
            // A key without a nonce is another program's. After the delete, the next token is the store's time.
            let is_unused = record.entries().next().is_none() && !record.nonce.is_empty();
            if !is_unused || age < older_than || record.token >= store_time {
                return Ok(None);
            }
            let is_removed = is_dry_run || self.requests.delete(&key, &version).await?;
            Ok(is_removed.then(|| Leftover::new(record.name, key, age)))
        };
        let pruned: Vec<_> = listing.into_iter().map(prune).collect();
        let pruned: Result<Vec<_>> = stream::iter(pruned).buffered(16).try_collect().await;
        Ok(pruned?.into_iter().flatten().collect())
    }
}
