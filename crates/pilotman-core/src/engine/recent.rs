//! What the backend prepared for locks that were in use a moment ago: an open file, say. Whoever asks for a lock by its name
//! again and again finds it here, as if the lock had been kept.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use super::spec_key::{LockKey, SpecKey};
use crate::backend::Spec;
use crate::clock::{Clock, Time};
use crate::sync::lock;

/// How long it is kept, and up to twice as long.
const KEPT: Duration = Duration::from_secs(2);
/// For how many locks.
const MOST: usize = 256;

/// See the [module](self).
pub(super) struct Recent {
    clock: Arc<dyn Clock>,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    specs: HashMap<SpecKey, Time>,
    /// An alarm is set to look after them.
    is_watched: bool,
}

impl Recent {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, kept: Mutex::default() })
    }

    pub(super) fn take(&self, wanted: &dyn LockKey) -> Option<Arc<Spec>> {
        lock(&self.kept).specs.remove_entry(wanted).map(|(key, _)| key.0)
    }

    pub(super) fn keep(self: &Arc<Self>, key: SpecKey) {
        // Without alarms it would be kept for ever.
        if self.clock.check().is_err() {
            return;
        }
        let now = self.clock.now();
        let (replaced, is_watched) = {
            let mut kept = lock(&self.kept);
            if kept.specs.len() >= MOST {
                return;
            }
            let replaced = kept.specs.remove_entry(&key);
            kept.specs.insert(key, now);
            (replaced, std::mem::replace(&mut kept.is_watched, true))
        };
        // The backend's code, so not under the mutex.
        drop(replaced);
        if !is_watched {
            self.clean_up_after(now);
        }
    }

    fn clean_up_after(self: &Arc<Self>, now: Time) {
        self.clock.arm(now.after(KEPT), Waker::from(Arc::new(CleanUp(Arc::downgrade(self)))));
    }
}

/// Rings when something may have been kept for long enough.
struct CleanUp(Weak<Recent>);

impl Wake for CleanUp {
    fn wake(self: Arc<Self>) {
        let Some(recent) = self.0.upgrade() else { return };
        let now = recent.clock.now();
        let (old, are_left) = {
            let mut kept = lock(&recent.kept);
            let old: Vec<_> = kept.specs.extract_if(|_, since| now.since(*since) >= KEPT).collect();
            kept.is_watched = !kept.specs.is_empty();
            (old, kept.is_watched)
        };
        drop(old);
        if are_left {
            recent.clean_up_after(now);
        }
    }
}
