//! What only pilotman's own crates need. **Nothing here is part of the stable API**: any release can change it, which
//! is why those crates depend on each other's exact version.
//!
//! A method can't stand in another module than its type. So the same goes for each method and field that is marked
//! `#[doc(hidden)]`.

pub mod logs;
mod password;
pub mod retry;

pub use password::explain_refusal;

pub use crate::acquisition::Acquisition;
pub use crate::calls::slots::{SlotPermit, Slots};
pub use crate::engine::SHORT_LINE;
pub use crate::error::spell_duration;
pub use crate::job::{JobClaim, JobNotice, MissCause, NoRun, RunEnd, Ticks, WorkEnd, is_job_record_needed};
#[cfg(feature = "schedule")]
pub use crate::job::{OverrunWarning, Scheduler, SchedulerStep};
pub use crate::loop_retries::LoopRetries;
pub use crate::waiver::parse_waivers;
