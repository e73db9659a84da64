//! Fork detection. A forked child must not use the parent's threads, connections or holds.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::Result;
use crate::sync::lock;

static GENERATION: AtomicU32 = AtomicU32::new(0);

/// Returns a counter that is incremented in the child after each fork.
pub(crate) fn generation() -> u32 {
    GENERATION.load(Ordering::Relaxed)
}

/// A lazily started value, such as a thread, that a forked child must start again.
///
/// Consecutive generations use different mutexes, because a thread of the parent may have held one at the fork.
pub(crate) struct PerProcess<T>([Mutex<Option<(u32, T)>>; 8]);

impl<T: Clone> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self([const { Mutex::new(None) }; 8])
    }

    /// Returns the value if this process has started it.
    pub(crate) fn get(&self) -> Option<T> {
        let generation = generation();
        let slot = lock(&self.0[generation as usize % self.0.len()]);
        slot.as_ref().filter(|(started_in, _)| *started_in == generation).map(|(_, value)| value.clone())
    }

    /// Returns the value of this process. A failure of `start` is not cached: resources may become available later.
    pub(crate) fn get_or_start(&self, start: impl FnOnce() -> Result<T>) -> Result<T> {
        start_counting();
        let generation = generation();
        let mut slot = lock(&self.0[generation as usize % self.0.len()]);
        if let Some((_, value)) = slot.as_ref().filter(|(started_in, _)| *started_in == generation) {
            return Ok(value.clone());
        }
        let value = start()?;
        // An ancestor's value must not be dropped here.
        std::mem::forget(slot.replace((generation, value.clone())));
        Ok(value)
    }
}

impl<T: Clone + Default> PerProcess<T> {
    /// Like [`get_or_start`](Self::get_or_start), for a value that can't fail to start.
    pub(crate) fn get_or_default(&self) -> T {
        self.get_or_start(|| Ok(T::default())).unwrap_or_default()
    }
}

/// Starts counting forks. A raw `clone` system call goes unnoticed.
#[cfg(unix)]
pub(crate) fn start_counting() {
    use std::sync::Once;

    extern "C" fn in_child() {
        GENERATION.fetch_add(1, Ordering::Relaxed);
    }
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the handler only touches an atomic, so it is safe in the child of a threaded process, and it lives
        // as long as the program.
        #[allow(unsafe_code)]
        let error_code = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        if error_code != 0 {
            crate::logs::warn!(errno = error_code, "can't install the fork handler; forks will go undetected");
        }
    });
}

#[cfg(not(unix))]
pub(crate) fn start_counting() {}
