//! Decides when a line is written, and by which thread.

use std::cell::{Cell, RefCell};
use std::marker::PhantomData;
use std::mem::ManuallyDrop;

use super::backlog::{self, Line};

// None of these has a destructor, because a guard in another thread-local value logs while its thread ends.
thread_local! {
    static IS_LIBRARY_THREAD: Cell<bool> = const { Cell::new(false) };
    /// The number of [`HeldBack`] values on this thread.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    /// Empty while the depth is zero.
    static LINES: RefCell<ManuallyDrop<Vec<Line>>> = const { RefCell::new(ManuallyDrop::new(Vec::new())) };
}

/// Marks the calling thread as one of the library's. A blocked log must never stop such a thread, so it leaves all its
/// lines to the backlog.
pub fn mark_library_thread() {
    IS_LIBRARY_THREAD.set(true);
}

/// Holds back this thread's lines until the returned value is dropped. Keep it from finding a loss until the last
/// holder is awake, and for a line on the way there.
pub fn hold_back() -> HeldBack {
    DEPTH.set(DEPTH.get() + 1);
    HeldBack { not_send: PhantomData }
}

/// See [`hold_back`]. Don't keep it across an `await`.
#[derive(Debug)]
#[must_use]
pub struct HeldBack {
    not_send: PhantomData<*const ()>,
}

impl Drop for HeldBack {
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
        if DEPTH.get() > 0 {
            return;
        }
        let lines = LINES.with_borrow_mut(|lines| std::mem::take(&mut **lines));
        if !IS_LIBRARY_THREAD.get() {
            lines.into_iter().for_each(Line::write);
        } else if !lines.is_empty() {
            backlog::add(lines);
        }
    }
}

/// Returns whether a line of this thread must go through [`write_later`] now.
pub fn is_held_back() -> bool {
    DEPTH.get() > 0 || IS_LIBRARY_THREAD.get()
}

/// Calls `write` after the lines that this thread has held back so far.
pub fn write_later(write: impl FnOnce() + Send + 'static) {
    let _held_back = hold_back();
    let line = Line::new(Box::new(write));
    LINES.with_borrow_mut(|lines| lines.push(line));
}
