//! Detects forks, so that a child doesn't act as its parent in the lock table.

use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

use pilotman_core::unstable::logs;

static GENERATION: AtomicU32 = AtomicU32::new(0);

/// Returns the number of forks between the process that first called [`start_counting`] and this one. A direct `clone`
/// system call is not counted.
pub(crate) fn generation() -> u32 {
    GENERATION.load(Ordering::Relaxed)
}

/// Starts to count forks.
pub(crate) fn start_counting() {
    extern "C" fn in_child() {
        GENERATION.fetch_add(1, Ordering::Relaxed);
    }
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: the handler only touches an atomic, so it is safe in the child of a threaded process. The handler
        // lives as long as the program.
        #[allow(unsafe_code)]
        let errno = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        if errno != 0 {
            logs::warn!(errno, "can't detect forks; a forked child may use the locks of its parent");
        }
    });
}
