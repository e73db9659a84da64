//! Tells the user how far a prune has come. With a million leftovers it takes long, and prints its list only at the end.

use std::io::{IsTerminal, Write, stderr};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use pilotman::blocking::Locks;
use pilotman::unstable::{LocksExt, lock};

use super::count;
use crate::exit::Failure;
use crate::output::say;
use crate::platform;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Shows a running count on a terminal, and says how many leftovers are gone if the prune stops early.
#[derive(Default)]
pub(super) struct Progress {
    /// `None` while nothing is being pruned, as during the question to the user.
    pass: Mutex<Option<Pass>>,
    /// The length of the count that the terminal shows. A stopped terminal keeps this locked, but must not stop the prune.
    drawn: Mutex<usize>,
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
    pub(super) fn start(is_quiet: bool) -> Result<Arc<Self>, Failure> {
        let progress = Arc::new(Self::default());
        let interrupted = progress.clone();
        platform::before_interruption(move || interrupted.stop_early())?;
        if !is_quiet && stderr().is_terminal() {
            let ticking = progress.clone();
            let redraw = move || {
                loop {
                    thread::sleep(REDRAW_INTERVAL);
                    ticking.draw();
                }
            };
            thread::Builder::new().name("pilotman-progress".into()).spawn(redraw).map_err(Failure::no_thread)?;
        }
        Ok(progress)
    }

    pub(super) fn begin(&self, locks: &Locks, is_dry_run: bool) {
        *lock(&self.pass) = Some(Pass { locks: locks.clone(), is_dry_run, in_finished_pages: 0 });
    }

    pub(super) fn add_page(&self, leftovers: usize) {
        if let Some(pass) = &mut *lock(&self.pass) {
            pass.in_finished_pages += leftovers;
        }
    }

    pub(super) fn finish(&self) {
        self.end();
    }

    pub(super) fn stop_early(&self) {
        let removed = self.end().filter(|pass| !pass.is_dry_run).map_or(0, |pass| pass.leftovers());
        if removed > 0 {
            // The request that was under way may have removed more.
            say(&format!("stopped after removing at least {}; it is safe to prune again", count(removed)));
        }
    }

    fn draw(&self) {
        let mut drawn = lock(&self.drawn);
        let line = lock(&self.pass).as_ref().map(|pass| {
            let verb = if pass.is_dry_run { "found" } else { "removed" };
            format!("pilotman: {verb} {} so far", count(pass.leftovers()))
        });
        if let Some(line) = line {
            overwrite(&mut drawn, &line);
        }
    }

    /// Removes the count from the terminal, and returns the pass.
    fn end(&self) -> Option<Pass> {
        let pass = lock(&self.pass).take();
        let mut drawn = lock(&self.drawn);
        if *drawn > 0 {
            overwrite(&mut drawn, "");
        }
        pass
    }
}

/// Leaves the cursor at the start of the line. Spaces erase the old text, because not every terminal has a code for that.
fn overwrite(drawn: &mut usize, line: &str) {
    let width = std::mem::replace(drawn, line.len());
    // From the background, this would overwrite the shell's prompt, or get the process stopped.
    if platform::has_the_terminal() {
        // There is nowhere else to report a failed write.
        let _ = stderr().write_all(format!("\r{line:width$}\r").as_bytes());
    }
}
