//! Catches panics in user code (wakers and listeners) on the threads that own the locks. If such a thread
//! died, its holds would end, and waiters would not be notified.

use std::panic::{AssertUnwindSafe, catch_unwind};

use pilotman_core::unstable::logs;

/// Runs `work` and returns whether it finished. A panic is logged and not propagated.
pub(crate) fn runs_without_panic(work: impl FnOnce()) -> bool {
    let finished = catch_unwind(AssertUnwindSafe(work)).is_ok();
    if !finished {
        logs::error!("a callback panicked on the thread that owns the locks; the locks are still held");
    }
    finished
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_is_caught() {
        assert!(runs_without_panic(|| {}));
        assert!(!runs_without_panic(|| panic!("on purpose")));
    }
}
