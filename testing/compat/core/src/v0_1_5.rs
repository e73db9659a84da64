//! The public items that 0.1.5 added, each held to its signature in that release.

use compat_support::typed;
use pilotman_core::{Job, LastRun, blocking};

const _: fn(Job, u32) -> Job = Job::max_attempts;
const _: fn(blocking::Job, u32) -> blocking::Job = blocking::Job::max_attempts;

pub fn last_run(this: LastRun) {
    typed::<u32>(this.attempts);
}
