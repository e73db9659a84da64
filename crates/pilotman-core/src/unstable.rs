//! What only pilotman's own crates need. **Nothing here is part of the stable API**: any release can change it, which
//! is why those crates depend on each other's exact version.
//!
//! The traits whose names end in `Ext` have the methods that only the command calls.

pub mod logs;
mod password;
pub mod retry;

pub use password::explain_refusal;

pub use crate::acquisition::Acquisition;
#[cfg(feature = "url")]
pub use crate::address::slips::{has_variable, stray_character};
pub use crate::calls::slots::{SlotPermit, Slots};
pub use crate::engine::SHORT_LINE;
pub use crate::error::spell_duration;
pub use crate::job::extension::{JobExt, JobStatusExt, LastRunExt};
pub use crate::job::{JobClaim, JobNotice, MissCause, NoRun, RunEnd, Ticks, WorkEnd, is_job_record_needed};
#[cfg(feature = "schedule")]
pub use crate::job::{OverrunWarning, Scheduler, SchedulerStep};
pub use crate::locks::extension::{GuardExt, LocksExt, MutexExt, check_lease_bounds};
pub use crate::loop_retries::LoopRetries;
#[cfg(feature = "schedule")]
pub use crate::schedule::ScheduleExt;
pub use crate::sync::lock;
pub use crate::waiver::parse_waivers;
