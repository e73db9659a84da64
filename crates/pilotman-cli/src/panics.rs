//! Turns panics into errors. The default hook would write to a terminal that may be stopped, even for panics that the
//! library catches.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook};

use crate::exit::Failure;

thread_local!(static LAST: RefCell<String> = const { RefCell::new(String::new()) });

/// Saves panic messages for [`catch`] instead of printing them.
pub(crate) fn silence() {
    set_hook(Box::new(|panic| {
        // This fails while the thread exits.
        let _ = LAST.try_with(|last| last.replace(panic.to_string()));
    }));
}

/// Runs `work`, and returns a panic as a failure.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Failure> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| Failure::internal("internal error, please report this bug", LAST.take()))
}
