//! One version of a lock's record, with the times at which its entries expire on this process's clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::Result;
use pilotman_core::clock::Time;

use crate::clock::stamp;
use crate::lock_record::{LONG_LEASE, LockRecord, Stamp};
use crate::requests::Requests;
use crate::{Object, Store};

pub(crate) type SharedView<S> = Arc<View<<S as Store>::Version>>;

/// One version of a record.
pub(crate) struct View<V> {
    pub(crate) record: LockRecord,
    /// `None` if the key doesn't exist.
    pub(crate) version: Option<V>,
    /// A time that the store's clock has reached.
    pub(crate) store_time: Stamp,
}

impl<V> View<V> {
    /// Parses what `key` holds. An entry expires when it has gone unrenewed for its lease, so one that `earlier` has too
    /// keeps its time.
    pub(crate) fn new<S: Store<Version = V>>(
        requests: &Requests<S>,
        key: &str,
        object: Option<Object<V>>,
        store_time: Stamp,
        earlier: Option<&Self>,
    ) -> Result<Self> {
        let Some(object) = object else { return Ok(Self { record: LockRecord::default(), version: None, store_time }) };
        let mut record = LockRecord::parse(key, &object.body, object.foreign.as_ref())?;
        let written = object.written.map(stamp);
        let latest = requests.store_clock.latest_write(store_time);
        record.stamp_published(written.unwrap_or(store_time).min(latest));
        if let Some(round) = &mut record.round {
            let age = Duration::from_micros(written.map_or(0, |written| store_time.saturating_sub(written)));
            let earlier = earlier.and_then(|view| view.record.round);
            round.observe(earlier, age.saturating_sub(requests.settings.clock_resolution), requests.now());
        }
        let earlier = earlier.into_iter().flat_map(|view| view.record.holds.iter().chain(&view.record.queue));
        let known: BTreeMap<_, _> = earlier.map(|entry| ((&*entry.id, &*entry.renewal), entry)).collect();
        for entry in record.entries() {
            if let Some(known) = known.get(&(&*entry.id, &*entry.renewal)) {
                entry.expires = known.expires;
                entry.outlasted = known.outlasted;
                // The text can't keep the time of a foreign hold over a write of this process.
                entry.renewed = entry.renewed.or(known.renewed.filter(|_| entry.is_foreign));
            }
        }
        record.stamp_entries(written);
        Ok(Self::watching(requests, record, object.version, store_time))
    }

    /// Starts the time of each entry that is seen for the first time. A long lease is judged anew at each read, so that
    /// a waiter is not hours behind a newcomer.
    pub(crate) fn watching<S: Store>(
        requests: &Requests<S>,
        mut record: LockRecord,
        version: V,
        store_time: Stamp,
    ) -> Self {
        let now = requests.now();
        let judged_at = if requests.store_clock.is_distrusted(now) { 0 } else { store_time };
        for entry in record.entries().filter(|entry| entry.expires == Time::NEVER || entry.lease() > LONG_LEASE) {
            entry.expires = entry.expires.min(now.after(entry.lasts(judged_at, requests.settings.clock_resolution)));
            entry.outlasted = entry.outlasted.min(now.after(entry.lasts(0, requests.settings.clock_resolution)));
        }
        Self { record, version: Some(version), store_time }
    }
}
