//! Maps lock names to their lock queues.
//!
//! When the last handle of a lock is dropped, the registry keeps the lock's spec: what the backend prepared, such
//! as an open file. So asking for a lock by name each time costs little more than keeping a handle.

use std::collections::hash_map;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use foldhash::HashMap;

use super::spec_key::{LockKey, SpecKey};
use super::{Engine, LockQueue};
use crate::backend::Spec;
use crate::clock::Clock;
use crate::sync::lock;
use crate::{Name, Target};

/// The interval between *sweeps*, which drop the idle locks: those that no longer have a handle.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of idle locks to keep.
const MAX_IDLE: usize = 256;

/// The lock queues of one engine. Never drop a lock queue or a spec while holding the mutex: dropping a queue would
/// lock the mutex again, and dropping a spec runs backend code.
pub(super) struct Registry {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: HashMap<SpecKey, Entry>,
    /// How many entries have a name with this hash. Nearly always one, which spares a search.
    namesakes: HashMap<u64, u32>,
    idle_count: usize,
    is_sweep_scheduled: bool,
}

enum Entry {
    InUse(Weak<LockQueue>),
    Idle(Arc<Spec>),
}

impl State {
    fn hash(&self, name: &Name) -> u64 {
        self.namesakes.hasher().hash_one(name)
    }

    fn forget_name(&mut self, name: &Name) {
        if let hash_map::Entry::Occupied(mut count) = self.namesakes.entry(self.hash(name)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn get(&mut self, engine: &Arc<Engine>, key: &dyn LockKey) -> Option<Arc<LockQueue>> {
        let entry = self.entries.get_mut(key)?;
        match entry {
            Entry::InUse(queue) => queue.upgrade(),
            Entry::Idle(spec) => {
                let queue = Arc::new(LockQueue::new(spec.clone(), engine));
                *entry = Entry::InUse(Arc::downgrade(&queue));
                self.idle_count -= 1;
                Some(queue)
            }
        }
    }
}

impl Registry {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, state: Mutex::default() })
    }

    /// Returns the queue of a lock that is in use or idle.
    pub(super) fn get(&self, engine: &Arc<Engine>, key: &dyn LockKey) -> Option<Arc<LockQueue>> {
        lock(&self.state).get(engine, key)
    }

    /// Returns a queue for a newly prepared lock. If another thread has prepared the same lock in the meantime, returns
    /// that thread's queue instead.
    pub(super) fn insert(&self, engine: &Arc<Engine>, spec: &Arc<Spec>) -> Arc<LockQueue> {
        let (key, mut state) = (SpecKey(spec.clone()), lock(&self.state));
        if let Some(queue) = state.get(engine, &**spec) {
            return queue;
        }
        let queue = Arc::new(LockQueue::new(spec.clone(), engine));
        // Replace the key too: an entry left by a queue that is being dropped still holds the old spec.
        let replaced = state.entries.remove_entry(&key);
        let hash = state.hash(&spec.target.name);
        *state.namesakes.entry(hash).or_default() += u32::from(replaced.is_none());
        state.entries.insert(key, Entry::InUse(Arc::downgrade(&queue)));
        drop((state, replaced));
        queue
    }

    /// Removes a queue that is being dropped. With `keep_spec`, its spec stays until the next sweep.
    pub(super) fn remove(self: &Arc<Self>, queue: &LockQueue, keep_spec: bool) {
        // If the clock can't set alarms, no sweep would ever drop the spec.
        let keep_spec = keep_spec && self.clock.check().is_ok();
        let (key, mut state) = (&*queue.spec as &dyn LockKey, lock(&self.state));
        let has_room = state.idle_count < MAX_IDLE;
        let Some(entry) = state.entries.get_mut(key) else { return };
        if !matches!(entry, Entry::InUse(current) if std::ptr::eq(current.as_ptr(), queue)) {
            return;
        }
        if !(keep_spec && has_room) {
            state.entries.remove(key);
            return state.forget_name(queue.name());
        }
        *entry = Entry::Idle(queue.spec.clone());
        state.idle_count += 1;
        if !std::mem::replace(&mut state.is_sweep_scheduled, true) {
            drop(state);
            self.clock.arm(self.clock.now().after(SWEEP_INTERVAL), Waker::from(Arc::new(Sweep(Arc::downgrade(self)))));
        }
    }

    /// Returns whether there may be several locks of this name, with different primitives or options.
    pub(super) fn has_namesakes(&self, name: &Name) -> bool {
        let state = lock(&self.state);
        state.namesakes.get(&state.hash(name)).is_some_and(|count| *count > 1)
    }

    /// Returns the queues in use whose targets match.
    pub(super) fn in_use(&self, matches: impl Fn(&Target) -> bool) -> Vec<Arc<LockQueue>> {
        let queue = |(key, entry): (&SpecKey, &Entry)| match entry {
            Entry::InUse(queue) if matches(&key.0.target) => queue.upgrade(),
            _ => None,
        };
        lock(&self.state).entries.iter().filter_map(queue).collect()
    }

    /// Returns all queues in use, in a repeatable order.
    pub(super) fn in_use_sorted(&self) -> Vec<Arc<LockQueue>> {
        let mut queues = self.in_use(|_| true);
        // Primitives and options have no order of their own.
        let key = |Spec { target, options, .. }: &Spec| {
            format!("{} {:?} {options:?}", target.name.as_str(), target.primitive)
        };
        queues.sort_by_cached_key(|queue| key(&queue.spec));
        queues
    }
}

/// A waker that drops all idle locks, even recently used ones. Preparing those again is cheaper than timestamping every
/// release.
struct Sweep(Weak<Registry>);

impl Wake for Sweep {
    fn wake(self: Arc<Self>) {
        let Some(registry) = self.0.upgrade() else { return };
        let mut state = lock(&registry.state);
        let idle: Vec<_> = state.entries.extract_if(|_, entry| matches!(entry, Entry::Idle(_))).collect();
        idle.iter().for_each(|(key, _)| state.forget_name(&key.0.target.name));
        (state.idle_count, state.is_sweep_scheduled) = (0, false);
        drop((state, idle));
    }
}
