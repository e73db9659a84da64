//! Helpers for mutexes and wakers. Poisoning is ignored, because no critical section leaves its data inconsistent.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use crate::logs;

/// Locks a mutex, even if a thread has panicked while holding it. Renewals and releases must go on after a panic.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Wakes all wakers, even if some of them panic. The caller must not hold a mutex.
pub(crate) fn wake_all(wakers: impl IntoIterator<Item = Waker>) {
    for waker in wakers {
        if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| waker.wake())).is_err() {
            logs::error!("a waker panicked");
        }
    }
}

/// The tasks waiting for a one-time event. Each task removes its own waker when it stops waiting.
#[derive(Debug, Default)]
pub(crate) struct Wakers {
    waiting: Vec<(u64, Waker)>,
    last_id: u64,
}

impl Wakers {
    /// Registers or updates a waker. A task's first call assigns it an id, and stores that in `id`. Returns the
    /// replaced waker, if any, which the caller must drop while holding no mutex.
    #[must_use]
    pub(crate) fn set(&mut self, id: &mut Option<u64>, waker: &Waker) -> Option<Waker> {
        let id = *id.get_or_insert_with(|| {
            self.last_id += 1;
            self.last_id
        });
        match self.waiting.iter_mut().find(|(known, _)| *known == id) {
            Some((_, known)) if known.will_wake(waker) => None,
            Some((_, known)) => Some(std::mem::replace(known, waker.clone())),
            None => {
                self.waiting.push((id, waker.clone()));
                None
            }
        }
    }

    /// Removes a waker and returns it. Drop it while holding no mutex, because dropping a waker can run arbitrary code.
    #[must_use]
    pub(crate) fn remove(&mut self, id: u64) -> Option<Waker> {
        let index = self.waiting.iter().position(|(known, _)| *known == id)?;
        Some(self.waiting.swap_remove(index).1)
    }

    /// Removes all wakers.
    #[must_use]
    pub(crate) fn take(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.waiting).into_iter().map(|(_, waker)| waker).collect()
    }
}
