//! What 0.1.2 added to the asynchronous locks.

use std::fmt::Debug;
use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman_core::backend::Leftover;
use pilotman_core::testing::TestLocks;
use pilotman_core::{
    Candidate, Capabilities, Election, Error, Job, JobRun, LastRun, LeaderStatus, Leadership, LockOptions,
    LockProvider, Locks, MultiGuard, Primitive, Result, Term,
};

implements!(Candidate: Debug);
implements!(LeaderStatus: Clone + Debug);

pub fn candidate(election: &Election, value: impl Into<String>, shutdown: impl Future<Output = ()> + Send + 'static) {
    let mut candidate: Candidate = election.candidate(value, shutdown);
    future::<Result<Option<Leadership>>>(candidate.next_term());
    future::<Option<bool>>(candidate.status().changed());
    let _: fn(&Candidate) -> LeaderStatus = Candidate::status;
    let _: fn(&LeaderStatus) -> bool = LeaderStatus::is_leader;
}

pub fn term<T: Send, F: FnOnce(Term) -> Fut + Send, Fut: Future<Output = T> + Send>(
    this: Leadership,
    term: &Term,
    work: F,
) {
    future::<Option<T>>(this.run::<T, F, Fut>(work));
    future::<()>(term.stopping());
}

pub fn capabilities(this: Capabilities) {
    typed::<[bool; 5]>([this.polls_queue, this.needs_runtime, this.prune, this.local, this.mutex_is_writer]);
    typed::<[Option<Duration>; 2]>([this.min_poll_interval, this.yield_pause]);
    typed::<Option<usize>>(this.batch_size);
}

pub fn job(this: &Job) {
    future::<Result<Option<LastRun>>>(this.last_run());
    let _: fn(&JobRun) -> Option<&str> = JobRun::warning;
    let _: fn(&Error) -> bool = Error::is_quarantine;
}

pub fn options(this: LockOptions) {
    typed::<(Option<Duration>, bool)>((this.operation_timeout, this.will_wait));
    let _: fn(LockOptions, Duration) -> LockOptions = LockOptions::operation_timeout;
}

pub fn locks(this: &Locks, provider: &dyn LockProvider, time: Duration) {
    future::<Vec<String>>(this.close_and_report(time));
    future::<Result<Vec<Leftover>>>(this.prunable(time));
    future::<Result<Vec<Leftover>>>(this.prune(time));
    typed::<Duration>(this.round_trip());
    typed::<Election>(provider.election("a"));
    let _: fn() -> TestLocks = TestLocks::with_tokio_time;
}

pub fn several<I: IntoIterator<Item: AsRef<str>> + Send>(this: &Locks, names: fn() -> I, primitive: Primitive) {
    future::<Result<MultiGuard>>(this.acquire_all_as::<I>(names(), primitive));
    future::<Result<Option<MultiGuard>>>(this.try_acquire_all_as::<I>(names(), primitive, Duration::ZERO));
}
