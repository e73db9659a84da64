//! The lines that the library's threads have left for later. One thread at a time writes them, and ends with the last.
//!
//! That thread is no task of the I/O runtime. An async task would block the I/O thread. A blocking one would start that
//! thread for good in a program that has given us its own runtime, and Tokio can't tell us that it has no thread for it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;

use super::shield;
use super::span::Span;
use crate::fork::PerProcess;
use crate::logs;
use crate::sync::lock;

/// Bounds the memory that a blocked log costs, and still has room for the losses of a very busy program.
const MAX_LINES: usize = 200_000;

static BACKLOG: PerProcess<Arc<Backlog>> = PerProcess::new();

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
struct Backlog(Mutex<State>);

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
        let mut state = lock(&backlog.0);
        let kept = lines.len().min(MAX_LINES - state.lines.len());
        state.has_overflowed |= kept < lines.len();
        state.lines.extend(lines.drain(..kept));
        std::mem::replace(&mut state.has_writer, true)
    };
    if had_writer {
        return;
    }
    let shared = backlog.clone();
    if std::thread::Builder::new().name("pilotman-log".into()).spawn(move || shared.write_all()).is_err() {
        backlog.write_all();
    }
}

impl Backlog {
    fn write_all(&self) {
        loop {
            let mut state = lock(&self.0);
            if let Some(line) = state.lines.pop_front() {
                drop(state);
                line.write();
            } else if std::mem::take(&mut state.has_overflowed) {
                drop(state);
                logs::warn!("the log was blocked for so long that some lines were dropped");
            } else {
                state.has_writer = false;
                return;
            }
        }
    }
}
