//! Tells the user how far a prune has come. With a million leftovers it takes long, and prints its list only at the end.

use std::io::{IsTerminal, Write, stderr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use pilotman::blocking::Locks;

use super::count;
use crate::exit::Failure;
use crate::output::say;
use crate::platform;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Shows a running count on a terminal, and says how many leftovers are gone if the prune stops early.
#[derive(Clone)]
pub(super) struct Progress(Arc<Mutex<State>>);

struct State {
    shows_count: bool,
    /// `None` while nothing is being pruned, as during the question to the user.
    pass: Option<Pass>,
    /// The length of the count that the terminal shows.
    drawn: usize,
}

/// One pass over the backend's pages.
struct Pass {
    locks: Locks,
    is_dry_run: bool,
    in_finished_pages: usize,
}

impl Pass {
    /// A backend either has many pages, or reports its progress within its only one.
    fn leftovers(&self) -> usize {
        self.in_finished_pages.max(self.locks.as_async().prune_progress())
    }
}

impl Progress {
    /// Call it before starting any other thread.
    pub(super) fn start(is_quiet: bool) -> Result<Self, Failure> {
        let shows_count = !is_quiet && stderr().is_terminal();
        let progress = Self(Arc::new(Mutex::new(State { shows_count, pass: None, drawn: 0 })));
        let interrupted = progress.clone();
        platform::before_interruption(move || interrupted.stop_early())?;
        if shows_count {
            let ticking = progress.clone();
            let redraw = move || {
                loop {
                    thread::sleep(REDRAW_INTERVAL);
                    ticking.state().draw();
                }
            };
            thread::Builder::new().name("pilotman-progress".into()).spawn(redraw).map_err(Failure::no_thread)?;
        }
        Ok(progress)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self, locks: &Locks, is_dry_run: bool) {
        self.state().pass = Some(Pass { locks: locks.clone(), is_dry_run, in_finished_pages: 0 });
    }

    pub(super) fn add_page(&self, leftovers: usize) {
        let mut state = self.state();
        if let Some(pass) = &mut state.pass {
            pass.in_finished_pages += leftovers;
        }
        state.draw();
    }

    pub(super) fn finish(&self) {
        self.state().end();
    }

    pub(super) fn stop_early(&self) {
        let removed = self.state().end().filter(|pass| !pass.is_dry_run).map_or(0, |pass| pass.leftovers());
        if removed > 0 {
            // The request that was under way may have removed more.
            say(&format!("stopped after removing at least {}; it is safe to prune again", count(removed)));
        }
    }
}

impl State {
    fn draw(&mut self) {
        let Some(pass) = self.pass.as_ref().filter(|_| self.shows_count) else { return };
        let verb = if pass.is_dry_run { "found" } else { "removed" };
        let line = format!("pilotman: {verb} {} so far", count(pass.leftovers()));
        self.overwrite(&line);
    }

    /// Removes the count from the terminal, and returns the pass.
    fn end(&mut self) -> Option<Pass> {
        if self.drawn > 0 {
            self.overwrite("");
        }
        self.pass.take()
    }

    /// Leaves the cursor at the start of the line. Spaces erase the old text, because not every terminal has a code for
    /// that.
    fn overwrite(&mut self, line: &str) {
        let width = std::mem::replace(&mut self.drawn, line.len());
        // There is nowhere else to report a failed write.
        let _ = stderr().write_all(format!("\r{line:width$}\r").as_bytes());
    }
}
