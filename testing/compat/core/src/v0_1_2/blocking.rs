//! What 0.1.2 added to the blocking locks.

use std::fmt::Debug;
use std::time::Duration;

use compat_support::{implements, typed};
use pilotman_core::backend::Leftover;
use pilotman_core::blocking::{
    CancelToken, Candidate, Election, Job, LeaderStatus, Leadership, Locks, MultiGuard, Term,
};
use pilotman_core::{LastRun, Primitive, Result};

implements!(Candidate: Debug);
implements!(LeaderStatus: Clone + Debug);

pub fn candidate(election: &Election, value: impl Into<String>) {
    typed::<Candidate>(election.candidate(value));
    let _: fn(&mut Candidate) -> Result<Option<Leadership>> = Candidate::next_term;
    let _: fn(&Candidate) -> LeaderStatus = Candidate::status;
    let _: fn(&mut LeaderStatus) -> Option<bool> = LeaderStatus::changed;
    let _: fn(&LeaderStatus) -> bool = LeaderStatus::is_leader;
}

pub fn term<T>(this: Leadership, work: impl FnOnce(Term) -> T) -> T {
    this.run::<T>(work)
}

pub fn locks() {
    let _: fn(&Job) -> Result<Option<LastRun>> = Job::last_run;
    let _: fn(&Locks, Duration) -> Vec<String> = Locks::close_and_report;
    let _: fn(&Locks, Duration) -> Result<Vec<Leftover>> = Locks::prunable;
    let _: fn(&Locks, Duration) -> Result<Vec<Leftover>> = Locks::prune;
    let _: fn(&Locks) -> Duration = Locks::round_trip;
}

pub fn several<I: IntoIterator<Item: AsRef<str>> + Send>() {
    let _: fn(&Locks, I, Primitive) -> Result<MultiGuard> = Locks::acquire_all_as::<I>;
    let _: fn(&Locks, I, Primitive, Duration, Option<&CancelToken>) -> Result<Option<MultiGuard>> =
        Locks::try_acquire_all_as::<I>;
}
