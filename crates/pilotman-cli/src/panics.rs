//! Turns panics into errors. Replaces the default panic hook, which prints every panic, even one that the library
//! catches. Printing would block if the user had paused the terminal with Ctrl-S.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook};

use crate::exit::Failure;

thread_local!(static LAST_PANIC_MESSAGE: RefCell<String> = const { RefCell::new(String::new()) });

/// Saves panic messages for [`catch`] instead of printing them.
pub(crate) fn silence() {
    set_hook(Box::new(|panic| {
        // `try_with` fails if the thread is already exiting.
        let _ = LAST_PANIC_MESSAGE.try_with(|last| last.replace(panic.to_string()));
    }));
}

/// Runs `work`. If it panics, returns a `Failure` with the panic message.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Failure> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_| Failure::internal("internal error, please report this bug", LAST_PANIC_MESSAGE.take()))
}
