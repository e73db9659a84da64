//! The public items that 0.1.3 added, each held to its signature in that release.

use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{future, implements, typed};
use pilotman_core::backend::{
    AttemptId, Backend, BoxFuture, Holding, Inspection, ListedJob, Page, Record, RecordStore, Released,
};
use pilotman_core::{
    Capabilities, Error, FencedGuard, Guard, Job, JobState, JobStatus, LastRun, LeaseId, Locks, Mutex, Name, Release,
    Result, blocking,
};

implements!(JobState: Copy + Debug + Eq + Hash);
implements!(JobStatus: Clone + Debug + Eq);
implements!(LeaseId: Clone + Debug + Display + Eq + FromStr<Err = Error> + Hash);
implements!(ListedJob: Clone + Debug + Eq);
implements!(Page<u8>: Clone + Debug + Eq);

const _: &str = JobState::Running.as_str();
const _: [JobState; 4] = [JobState::Succeeded, JobState::Failed, JobState::Crashed, JobState::Unfinished];

pub fn jobs(locks: &Locks, job: Job, tick: impl Into<String>) {
    future::<Result<Vec<JobStatus>>>(locks.jobs());
    future::<Result<JobStatus>>(job.status());
    typed::<Job>(job.tick(tick));
}

pub fn status(this: JobStatus, run: LastRun) {
    typed::<(String, Option<LastRun>, Option<Duration>)>((this.name, this.last_run, this.last_success));
    typed::<(JobState, Option<String>)>((run.state, run.tick));
    typed::<(Option<Duration>, Option<u32>)>((run.duration, run.exit_status));
}

pub fn lease(guard: Guard, fenced: FencedGuard, mutex: &Mutex, id: &LeaseId, capabilities: Capabilities) {
    future::<Result<LeaseId>>(guard.detach(Duration::ZERO));
    future::<Result<LeaseId>>(fenced.detach(Duration::ZERO));
    future::<Result<Release>>(mutex.release_lease(id));
    typed::<bool>(capabilities.detach);
    let _: fn(&LeaseId) -> String = LeaseId::owner_id;
}

pub fn page<T>(locks: &Locks, cursor: Option<String>, this: Page<T>) {
    future::<Result<Page<Inspection>>>(locks.list_page(cursor));
    typed::<(Vec<T>, Option<String>)>((this.items, this.next));
    let _: fn(Vec<T>, Option<String>) -> Page<T> = Page::new;
}

pub fn blocking(job: blocking::Job, tick: impl Into<String>) {
    typed::<blocking::Job>(job.tick(tick));
    let _: fn(&blocking::Job) -> Result<JobStatus> = blocking::Job::status;
    let _: fn(&blocking::Locks) -> Result<Vec<JobStatus>> = blocking::Locks::jobs;
    let _: fn(&blocking::Locks, Option<String>) -> Result<Page<Inspection>> = blocking::Locks::list_page;
    let _: fn(blocking::Guard, Duration) -> Result<LeaseId> = blocking::Guard::detach;
    let _: fn(blocking::FencedGuard, Duration) -> Result<LeaseId> = blocking::FencedGuard::detach;
    let _: fn(&blocking::Mutex, &LeaseId) -> Result<Release> = blocking::Mutex::release_lease;
}

pub fn backend<B: Backend, R: RecordStore>() {
    let _: fn(&B, Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> = B::list_page;
    let _: for<'a> fn(&'a B, &'a Holding, AttemptId, Duration) -> BoxFuture<'a, Result<bool>> = B::detach;
    let _: for<'a> fn(&'a B, &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> = B::release_detached;
    let _: fn(&R) -> BoxFuture<'_, Result<Vec<ListedJob>>> = R::list_jobs;
    let _: fn(Name) -> ListedJob = ListedJob::Named;
    let _: fn(String, Record) -> ListedJob = ListedJob::Unnamed;
    let _: fn(Option<String>, &str) -> Result<ListedJob> = ListedJob::named;
}
