//! The functions that accept work that is not `Send` since 0.1.9, each held to its signature in that release.

use std::ops::ControlFlow;

use compat_support::local_future;
use pilotman_core::{Election, Fenced, Held, Leadership, Lock, Result, Term};

pub fn lock<F: FnOnce(Held) -> Fut, Fut: Future<Output = T>, T>(this: &Lock, work: F) {
    local_future::<Result<T>>(this.run::<F, Fut, T>(work));
}

pub fn fenced<F: FnOnce(Held) -> Fut, Fut: Future<Output = T>, T>(this: &Fenced, work: F) {
    local_future::<Result<T>>(this.run::<F, Fut, T>(work));
}

pub fn election<T, F: FnMut(Term) -> Fut, Fut: Future<Output = ControlFlow<T>>>(this: &Election, work: F) {
    local_future::<Result<T>>(this.run::<T, F, Fut>("value", work));
}

pub fn leadership<T, F: FnOnce(Term) -> Fut, Fut: Future<Output = T>>(this: Leadership, work: F) {
    local_future::<Option<T>>(this.run::<T, F, Fut>(work));
}
