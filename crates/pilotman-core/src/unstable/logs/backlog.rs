//! The lines that the library's threads have left for later. One thread at a time writes them, and ends when idle.
//!
//! That thread is no task of the I/O runtime. An async task would block the I/O thread. A blocking one would start that
//! thread for good in a program that has given us its own runtime, and Tokio can't tell us that it has no thread for it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

use super::shield;
use super::span::Span;
use crate::fork::{self, PerProcess};
use crate::logs;
use crate::sync::lock;

/// Bounds the memory that a blocked log costs, and still has room for the losses of a very busy program.
const MAX_LINES: usize = 200_000;
/// How long the writer waits for another line. Without that, a debug log would start a thread for each.
const LINGER: Duration = Duration::from_millis(50);
const NO_PROCESS: u32 = u32::MAX;

static BACKLOG: PerProcess<Arc<Backlog>> = PerProcess::new();
/// The fork generation that has unwritten lines. The exit reads this, and must not wait for a mutex.
static UNWRITTEN_IN: AtomicU32 = AtomicU32::new(NO_PROCESS);

/// An event, with the context in which it happened.
pub(super) struct Line {
    write: Box<dyn FnOnce() + Send>,
    span: Span,
    /// Some subscribers spawn tasks.
    runtime: Option<Handle>,
}

impl Line {
    pub(super) fn new(write: Box<dyn FnOnce() + Send>) -> Self {
        Self { write, span: Span::current(), runtime: Handle::try_current().ok() }
    }

    pub(super) fn write(self) {
        let _in_span = self.span.enter();
        shield(|| {
            let _in_runtime = self.runtime.as_ref().map(Handle::enter);
            (self.write)();
        });
    }
}

#[derive(Default)]
struct Backlog {
    state: Mutex<State>,
    added: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Line>,
    has_writer: bool,
    has_overflowed: bool,
}

/// Has `lines` written after those that are waiting already. Writes them on this thread if no other can start.
pub(super) fn add(mut lines: Vec<Line>) {
    let backlog = BACKLOG.get_or_default();
    let had_writer = {
        let mut state = lock(&backlog.state);
        UNWRITTEN_IN.store(fork::generation(), Ordering::Release);
        let kept = lines.len().min(MAX_LINES - state.lines.len());
        state.has_overflowed |= kept < lines.len();
        state.lines.extend(lines.drain(..kept));
        std::mem::replace(&mut state.has_writer, true)
    };
    if had_writer {
        return backlog.added.notify_one();
    }
    // The exit waits for the lines. With only local locks, nothing else has installed its handler.
    crate::engine::install_exit_handler();
    let shared = backlog.clone();
    if std::thread::Builder::new().name("pilotman-log".into()).spawn(move || shared.write_all(LINGER)).is_err() {
        backlog.write_all(Duration::ZERO);
    }
}

/// Returns whether the library's threads have left lines that are not written yet.
pub(crate) fn has_backlog() -> bool {
    UNWRITTEN_IN.load(Ordering::Acquire) == fork::generation()
}

/// Completes when the lines that are waiting now have been written, or at once if the backlog is full.
pub(crate) async fn written() {
    if has_backlog() {
        let (reached, on_reached) = oneshot::channel::<()>();
        add(vec![Line::new(Box::new(move || drop(reached)))]);
        let _ = on_reached.await;
    }
}

impl Backlog {
    fn write_all(&self, linger: Duration) {
        loop {
            let mut state = lock(&self.state);
            if let Some(line) = state.lines.pop_front() {
                drop(state);
                line.write();
            } else if std::mem::take(&mut state.has_overflowed) {
                drop(state);
                logs::warn!("the log was blocked for so long that some lines were dropped");
            } else {
                UNWRITTEN_IN.store(NO_PROCESS, Ordering::Release);
                let waited = self.added.wait_timeout_while(state, linger, |state| state.lines.is_empty());
                let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
                if state.lines.is_empty() {
                    state.has_writer = false;
                    return;
                }
            }
        }
    }
}
