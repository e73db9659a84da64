//! The public items that 0.1.4 added, each held to its signature in that release. Schedules need a feature, so they are
//! in `compat-all`.

use std::time::{Duration, SystemTime};

use compat_support::{future, typed};
use pilotman_core::backend::{Backend, BoxFuture, Holding, ListedJob, Record};
use pilotman_core::clock::Clock;
use pilotman_core::testing::TestLocks;
use pilotman_core::{JobStatus, LeaseId, Mutex, Name, Result, blocking};

const _: fn(&TestLocks, SystemTime) = TestLocks::set_wall_time;
const _: fn(Name, Record) -> ListedJob = ListedJob::WithRecord;

pub fn status(this: JobStatus) {
    typed::<Option<String>>(this.schedule);
    typed::<bool>(this.is_retired);
}

pub fn lease(mutex: &Mutex, id: &LeaseId) {
    future::<Result<()>>(mutex.renew_lease(id, Duration::ZERO));
    let _: fn(&blocking::Mutex, &LeaseId, Duration) -> Result<()> = blocking::Mutex::renew_lease;
}

pub fn backend<B: Backend>() {
    let _: for<'a> fn(&'a B, &'a Holding, Duration) -> BoxFuture<'a, Result<bool>> = B::renew_detached;
}

pub fn clock(this: &dyn Clock) -> SystemTime {
    this.wall_time()
}
