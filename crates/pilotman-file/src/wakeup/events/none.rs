//! A stub event source for systems without inotify: waiters poll, and holders check every second.

use std::time::Duration;

use super::Interest;
use crate::disk::sys::{Errno, Fd};

/// Whether file events are expected to work, so that a failure deserves a warning.
pub(super) const IS_EXPECTED_TO_WORK: bool = false;

/// Never constructed.
#[derive(Debug, Clone, Copy)]
// The variants are used on Linux.
#[allow(dead_code)]
pub(super) enum Report {
    Closed,
    Read,
    Other,
    Ended,
    Missed,
}

/// Never constructed.
pub(super) enum Source {}

impl Source {
    pub(super) fn new() -> Result<Self, Errno> {
        Err(Errno::NOSYS)
    }

    pub(super) fn add(&self, _: Fd<'_>, _: Interest) -> Result<i32, Errno> {
        match *self {}
    }

    pub(super) fn remove(&self, _: i32) {
        match *self {}
    }

    pub(super) fn wait(&self, _: Duration, _: impl FnMut(i32, Report)) {
        match *self {}
    }
}
