//! A background thread waits for a kernel object on behalf of a task. This module passes the result to that task.

use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use pilotman_core::Result;
use pilotman_core::unstable::lock;

use crate::panics::runs_without_panic;

/// A one-shot slot for the result of a wait.
#[derive(Debug)]
pub(crate) struct Cell(Mutex<State>);

#[derive(Debug)]
enum State {
    Pending(Option<Waker>),
    Done(Result<()>),
    Taken,
}

impl Default for Cell {
    fn default() -> Self {
        Self(Mutex::new(State::Pending(None)))
    }
}

impl Cell {
    /// Sets the result and wakes the waiter. Later results are ignored.
    pub(super) fn complete(&self, result: Result<()>) {
        let waker = {
            let mut state = lock(&self.0);
            let State::Pending(waker) = &mut *state else { return };
            let waker = waker.take();
            *state = State::Done(result);
            waker
        };
        if let Some(waker) = waker {
            runs_without_panic(|| waker.wake());
        }
    }

    pub(crate) fn poll(&self, cx: &Context<'_>) -> Poll<Result<()>> {
        let mut state = lock(&self.0);
        match std::mem::replace(&mut *state, State::Taken) {
            State::Done(result) => Poll::Ready(result),
            _ => {
                *state = State::Pending(Some(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}
