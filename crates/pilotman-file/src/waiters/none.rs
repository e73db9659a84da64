//! A stub waiter table for systems where waiters poll and need no wake-up.

use std::path::Path;

use pilotman_core::clock::Time;

use crate::directory::Trust;

/// Whether others wait for a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// The other variants are used on Linux.
#[allow(dead_code)]
pub(crate) enum OtherWaiters {
    Nobody,
    Somebody,
    Unknown,
}

/// The waiters for a directory's locks. This stub records none, and always reports them as unknown.
#[derive(Debug)]
pub(crate) struct Waiters(());

impl Waiters {
    pub(crate) fn open(_: &Path, _: Trust) -> Self {
        Self(())
    }

    pub(crate) fn mark(&self, _: u64) {}

    pub(crate) fn take(&self, _: u64) -> OtherWaiters {
        OtherWaiters::Unknown
    }

    pub(crate) fn peek(&self, _: u64) -> OtherWaiters {
        OtherWaiters::Unknown
    }

    pub(crate) fn is_current(&self, _: Time) -> bool {
        true
    }
}
