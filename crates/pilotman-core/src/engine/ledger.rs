//! Records, for each lock, the requests of this client that are not settled.
//!
//! The server refuses an attempt in the same way whether a rival has the lock or one of those requests does. A request
//! is settled by its reply. One that ends without a reply is a *stray* until it is undone or lapses, and so is a hold
//! during its release. All primitives and options of a name share their entries.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use foldhash::HashMap;
use tokio::sync::Notify;

use crate::Name;
use crate::backend::AttemptId;
use crate::clock::Time;
use crate::sync::lock;

/// How long a stray is remembered after it has lapsed. It outlasts the retries of a job.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
/// The number of sets in the index.
const SHARDS: usize = 128;

#[derive(Default)]
pub(crate) struct Ledger {
    entries: Mutex<Entries>,
    /// Spares a local backend the mutex.
    has_entries: AtomicBool,
    unanswered: AtomicU64,
    pub(super) changed: Notify,
}

struct Entries {
    by_id: HashMap<AttemptId, (Name, Entry)>,
    /// Sorted by the name's hash, the kind and the age, so that a crowd on one lock needs no search. The hash also
    /// selects the set, because small sets are cheaper to change.
    index: [BTreeSet<(u64, Kind, u64, AttemptId)>; SHARDS],
    /// Orders requests and replies.
    sequence: u64,
}

impl Default for Entries {
    fn default() -> Self {
        Self { by_id: HashMap::default(), index: [const { BTreeSet::new() }; SHARDS], sequence: 0 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Asking,
    Answered,
    Stray,
}

#[derive(Clone, Copy)]
enum Entry {
    Open(Request),
    Stray(Stray),
}

/// The latest request of an attempt.
#[derive(Clone, Copy)]
struct Request {
    is_for_wait: bool,
    is_answered: bool,
    /// When the request was sent, and then when it was answered.
    sequence: u64,
    /// The earliest [`Stray::since`] of the strays that overlapped the request.
    rival_until: Time,
    is_rival_shown: bool,
}

/// Something of this client that may keep the lock although no caller has it.
#[derive(Clone, Copy)]
pub(super) struct Stray {
    /// Until this time a caller had the lock, and was a real rival.
    pub(super) since: Time,
    pub(super) lapses: Time,
    /// Until when [`Ledger::unconfirmed`] lists the lock.
    pub(super) reported_until: Time,
    /// Set for a refused waiter that is leaving the server's queue. The next wait just takes its place.
    pub(super) spares_waits: bool,
}

impl Stray {
    /// Returns a stray that the engine doesn't keep trying to undo.
    pub(super) fn lapsing(lapses: Time) -> Self {
        Self { since: Time::ZERO, lapses, reported_until: Time::ZERO, spares_waits: false }
    }

    pub(super) fn undoing(lapses: Time) -> Self {
        Self { reported_until: Time::NEVER, ..Self::lapsing(lapses) }
    }

    fn counts(&self, is_for_wait: bool, now: Time) -> bool {
        now < self.lapses && !(self.spares_waits && is_for_wait)
    }
}

impl Entries {
    /// Adds, replaces or removes an entry.
    fn set(&mut self, id: AttemptId, new: Option<(&Name, Entry)>) {
        let old = self.by_id.remove(&id);
        let key = |name: &Name, entry| match (self.by_id.hasher().hash_one(name), entry) {
            (hash, Entry::Open(request)) if request.is_answered => (hash, Kind::Answered, 0, id),
            (hash, Entry::Open(request)) => (hash, Kind::Asking, request.sequence, id),
            (hash, Entry::Stray(stray)) => (hash, Kind::Stray, stray.since.as_nanos(), id),
        };
        if let Some((name, entry)) = old {
            let key = key(&name, entry);
            self.index[key.0 as usize % SHARDS].remove(&key);
        }
        if let Some((name, entry)) = new {
            let key = key(name, entry);
            self.index[key.0 as usize % SHARDS].insert(key);
            self.by_id.insert(id, (name.clone(), entry));
        }
    }

    fn oldest_first(&self, name: &Name, kind: Kind) -> impl Iterator<Item = (u64, AttemptId)> {
        let hash = self.by_id.hasher().hash_one(name);
        let keys = (hash, kind, 0, AttemptId(0))..(hash, kind, u64::MAX, AttemptId(0));
        self.index[hash as usize % SHARDS].range(keys).map(|key| (key.2, key.3))
    }

    fn request(&mut self, id: AttemptId) -> Option<&mut Request> {
        if let (_, Entry::Open(request)) = self.by_id.get_mut(&id)? { Some(request) } else { None }
    }

    fn rival_until(&self, name: &Name, is_for_wait: bool, now: Time) -> Time {
        let counts = |id| matches!(self.by_id[&id].1, Entry::Stray(stray) if stray.counts(is_for_wait, now));
        self.oldest_first(name, Kind::Stray)
            .find(|key| counts(key.1))
            .map_or(Time::NEVER, |key| Time::from_nanos(key.0))
    }

    fn overlap(&mut self, name: &Name, stray: Stray) {
        let open: Vec<_> =
            self.oldest_first(name, Kind::Asking).chain(self.oldest_first(name, Kind::Answered)).collect();
        for (_, id) in open {
            if let Some(request) = self.request(id).filter(|request| stray.counts(request.is_for_wait, Time::ZERO)) {
                request.rival_until = request.rival_until.min(stray.since);
            }
        }
    }
}

impl Ledger {
    fn update(&self, change: impl FnOnce(&mut Entries)) {
        let mut entries = lock(&self.entries);
        entries.sequence += 1;
        change(&mut entries);
        self.has_entries.store(!entries.by_id.is_empty(), Ordering::Release);
        drop(entries);
        self.changed.notify_waiters();
    }

    /// Records a request that may be granted.
    pub(super) fn ask(&self, id: AttemptId, name: &Name, is_for_wait: bool, now: Time) {
        self.update(|entries| {
            let (sequence, rival_until) = (entries.sequence, entries.rival_until(name, is_for_wait, now));
            let request = Request { is_for_wait, is_answered: false, sequence, rival_until, is_rival_shown: false };
            entries.set(id, Some((name, Entry::Open(request))));
        });
    }

    /// Records that the request holds nothing. If it `has_failed`, it may have held the lock for a moment.
    pub(super) fn answer(&self, id: AttemptId, name: &Name, has_failed: bool) {
        self.update(|entries| {
            let Some(&mut request) = entries.request(id) else { return };
            let answered = Request { is_answered: true, sequence: entries.sequence, ..request };
            entries.set(id, Some((name, Entry::Open(answered))));
            if has_failed && !request.is_answered {
                entries.overlap(name, Stray::lapsing(Time::NEVER));
            }
        });
    }

    /// Records that the server's answer shows another holder.
    pub(super) fn show_rival(&self, id: AttemptId) {
        lock(&self.entries).request(id).into_iter().for_each(|request| request.is_rival_shown = true);
    }

    pub(super) fn is_asking(&self, id: AttemptId) -> bool {
        lock(&self.entries).request(id).is_some_and(|request| !request.is_answered)
    }

    /// Returns the time until which a refused request is known to have had a rival: [`Time::NEVER`] without any doubt,
    /// and [`Time::ZERO`] if the refusal proves nothing. `None` while a request that overlapped it awaits its reply.
    pub(super) fn rival_until(&self, id: AttemptId, name: &Name) -> Option<Time> {
        let mut entries = lock(&self.entries);
        let &mut Request { sequence, rival_until, is_rival_shown, .. } = entries.request(id)?;
        let is_open = entries.oldest_first(name, Kind::Asking).next().is_some_and(|(sent, _)| sent < sequence);
        if is_rival_shown { Some(Time::NEVER) } else { (!is_open || rival_until == Time::ZERO).then_some(rival_until) }
    }

    pub(super) fn add_stray(&self, id: AttemptId, name: &Name, stray: Stray, now: Time) {
        self.update(|entries| {
            // Pruning only before the map grows keeps the cost constant.
            if entries.by_id.len() == entries.by_id.capacity() {
                let is_over = |stray: &Stray| now >= stray.lapses.after(REMEMBERED_FOR).max(stray.reported_until);
                entries.by_id.retain(|_, (_, entry)| !matches!(entry, Entry::Stray(stray) if is_over(stray)));
                entries.index.iter_mut().for_each(|shard| shard.retain(|(.., id)| entries.by_id.contains_key(id)));
                entries.by_id.reserve(entries.by_id.len());
            }
            self.unanswered.fetch_add((stray.counts(true, now) && stray.since == Time::ZERO).into(), Ordering::Relaxed);
            entries.set(id, Some((name, Entry::Stray(stray))));
            entries.overlap(name, stray);
        });
    }

    /// Records that undoing a stray has failed.
    pub(super) fn fail(&self, id: AttemptId, reported_until: Time) {
        if let Some((_, Entry::Stray(stray))) = lock(&self.entries).by_id.get_mut(&id) {
            (stray.reported_until, stray.spares_waits) = (reported_until, false);
        }
    }

    pub(super) fn settle(&self, id: AttemptId) {
        self.update(|entries| entries.set(id, None));
    }

    /// Returns how many strays so far may have been grants that no caller got.
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered.load(Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_entries.load(Ordering::Acquire)
    }

    /// Returns whether a stray could keep out a call that began at `since`.
    pub(super) fn has_stray(&self, name: &Name, since: Time, now: Time) -> bool {
        lock(&self.entries).rival_until(name, false, now) <= since
    }

    /// Returns whether a stray that counted at `since` or later is still not undone, even if it has lapsed.
    pub(crate) fn has_unsettled(&self, name: &Name, since: Time) -> bool {
        lock(&self.entries).rival_until(name, true, since) != Time::NEVER
    }

    /// Returns the sorted names of the locks that may still be held, because a release or an undo is not confirmed.
    pub(crate) fn unconfirmed(&self, now: Time) -> Vec<String> {
        let entries = lock(&self.entries);
        let is_reported = |entry: &Entry| matches!(entry, Entry::Stray(stray) if now < stray.reported_until);
        let names = entries.by_id.values().filter(|(_, entry)| is_reported(entry)).map(|(name, _)| name.as_str());
        names.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
    }
}
