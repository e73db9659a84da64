//! Maps lock names to their lock queues.
//!
//! When the last handle of a lock is dropped, the registry keeps the lock's spec: what the backend prepared, such
//! as an open file. So asking for a lock by name each time costs little more than keeping a handle.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use foldhash::HashMap;

use super::contention::SharedNameState;
use super::spec_key::{LockKey, SpecKey};
use super::{Engine, LockQueue};
use crate::Name;
use crate::backend::Spec;
use crate::clock::{Clock, Time};
use crate::sync::lock;

/// The interval between *sweeps*, which drop the idle locks: those that no longer have a handle.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of idle locks to keep.
const MAX_IDLE: usize = 256;

/// The lock queues of one engine. Never drop a lock queue or a spec while holding the mutex: dropping a queue would
/// lock the mutex again, and dropping a spec runs backend code.
pub(crate) struct Registry {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: HashMap<SpecKey, Registration>,
    /// A stray outlives the handles of its lock, so these stay until they are pruned.
    names: HashMap<Name, Arc<SharedNameState>>,
    idle_count: usize,
    is_sweep_scheduled: bool,
}

enum Registration {
    InUse(Weak<LockQueue>),
    Idle(Arc<Spec>, Arc<SharedNameState>),
}

impl State {
    fn name_state(&mut self, name: &Name, clock: &dyn Clock) -> Arc<SharedNameState> {
        if let Some(name_state) = self.names.get(name) {
            return name_state.clone();
        }
        // Pruning only before the map grows keeps the cost constant.
        if self.names.len() == self.names.capacity() {
            self.prune_names(clock.now());
            self.names.reserve(self.names.len());
        }
        self.names.entry(name.clone()).or_default().clone()
    }

    /// Forgets the names that have neither a lock queue nor a stray.
    fn prune_names(&mut self, now: Time) {
        self.names.retain(|_, name_state| Arc::strong_count(name_state) > 1 || name_state.lock().prune(now));
    }

    fn get(&mut self, engine: &Arc<Engine>, key: &dyn LockKey) -> Option<Arc<LockQueue>> {
        let entry = self.entries.get_mut(key)?;
        match entry {
            Registration::InUse(queue) => queue.upgrade(),
            Registration::Idle(spec, name_state) => {
                let queue = Arc::new(LockQueue::new(spec.clone(), name_state.clone(), engine));
                *entry = Registration::InUse(Arc::downgrade(&queue));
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
        let key = SpecKey(spec.clone());
        let mut state = lock(&self.state);
        if let Some(queue) = state.get(engine, &**spec) {
            return queue;
        }
        let queue = Arc::new(LockQueue::new(spec.clone(), state.name_state(&spec.target.name, &*self.clock), engine));
        // Replace the key too: an entry left by a queue that is being dropped still holds the old spec.
        let replaced = state.entries.remove_entry(&key);
        state.entries.insert(key, Registration::InUse(Arc::downgrade(&queue)));
        drop((state, replaced));
        queue
    }

    /// Removes a queue that is being dropped. With `keep_spec`, its spec stays until the next sweep.
    pub(super) fn remove(self: &Arc<Self>, queue: &LockQueue, keep_spec: bool) {
        // If the clock can't set alarms, no sweep would ever drop the spec.
        let keep_spec = keep_spec && self.clock.check().is_ok();
        let key = &*queue.spec as &dyn LockKey;
        let mut state = lock(&self.state);
        let has_room = state.idle_count < MAX_IDLE;

        // A caller may have registered a new queue since this one lost its last handle. That entry must stay.
        let Some(entry) = state.entries.get_mut(key) else { return };
        if !matches!(entry, Registration::InUse(current) if std::ptr::eq(current.as_ptr(), queue)) {
            return;
        }

        if !(keep_spec && has_room) {
            state.entries.remove(key);
            // A burst would otherwise keep all its names until the next prune.
            if Arc::strong_count(&queue.name_state) == 2 && queue.name_state.lock().is_empty() {
                state.names.remove(&queue.spec.target.name);
            }
            return;
        }

        // Keep the spec for the next caller, until a sweep drops it.
        *entry = Registration::Idle(queue.spec.clone(), queue.name_state.clone());
        state.idle_count += 1;
        if !std::mem::replace(&mut state.is_sweep_scheduled, true) {
            drop(state);
            self.clock.arm(self.clock.now().after(SWEEP_INTERVAL), Waker::from(Arc::new(Sweep(Arc::downgrade(self)))));
        }
    }

    /// Returns the state that the locks of this name share.
    pub(super) fn name_state(&self, name: &Name) -> Arc<SharedNameState> {
        lock(&self.state).name_state(name, &*self.clock)
    }

    /// Returns the sorted names of the locks that may still be held, because a release or an undo is not confirmed.
    pub(crate) fn unconfirmed(&self) -> Vec<String> {
        let now = self.clock.now();
        let state = lock(&self.state);
        let names = state.names.iter().filter(|(_, name_state)| name_state.lock().is_unconfirmed(now));
        BTreeSet::from_iter(names.map(|(name, _)| name.as_str().to_owned())).into_iter().collect()
    }

    pub(super) fn in_use(&self) -> Vec<Arc<LockQueue>> {
        let queue = |entry: &Registration| if let Registration::InUse(queue) = entry { queue.upgrade() } else { None };
        lock(&self.state).entries.values().filter_map(queue).collect()
    }

    /// Returns all queues in use, in a repeatable order.
    pub(super) fn in_use_sorted(&self) -> Vec<Arc<LockQueue>> {
        let mut queues = self.in_use();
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
        let idle: Vec<_> = state.entries.extract_if(|_, entry| matches!(entry, Registration::Idle(..))).collect();
        state.idle_count = 0;
        state.is_sweep_scheduled = false;
        drop((state, idle));
        lock(&registry.state).prune_names(registry.clock.now());
    }
}
