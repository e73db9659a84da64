//! The public lock and guard types.

mod acquire_all;
mod acquisition;
mod all;
mod election;
mod fenced;
mod guard;
mod job;
mod lease;
mod lock;
mod observer;
mod records;
mod retries;
mod run;
mod rw_lock;
mod shutdown;

pub(crate) use acquire_all::acquire_all;
pub use acquisition::Acquisition;
pub use all::MultiGuard;
pub use election::{Candidate, Election, LeaderStatus, Leadership, Term};
pub use fenced::{Fenced, FencedGuard};
pub use guard::{Guard, Held, Lost};
pub(crate) use job::BeginOutcome;
#[cfg(feature = "schedule")]
pub use job::ScheduledRun;
#[cfg(feature = "schedule")]
pub(crate) use job::catch_panic;
pub use job::{
    Job, JobClaim, JobNotice, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, LastRun, MissCause,
    Refusal, RunEnd, StartOutcome, Ticks, WorkEnd, is_job_record_needed,
};
#[cfg(feature = "schedule")]
pub use job::{NoRun, OverrunWarning, Scheduler, SchedulerStep};
pub use lease::LeaseId;
pub use lock::{Lock, Mutex, Semaphore};
pub use observer::{Leader, Observer};
pub use retries::LoopRetries;
pub use rw_lock::{RwLock, UpgradeableGuard};
