//! Primitives, engine and backend interface of `pilotman`.
//!
//! Applications should use the `pilotman` crate, which adds the backends and their URLs. This crate is for backend
//! authors: implement [`backend::Backend`], pass it to [`Locks::new`], and test it with `pilotman-conformance`.
//!
//! ```
//! # async fn example() -> pilotman_core::Result<()> {
//! let locks = pilotman_core::Locks::memory();
//! let guard = locks.mutex("invoice:42").acquire().await?;
//! assert!(locks.mutex("invoice:42").try_acquire().await?.is_none());
//! guard.finish().await?;
//! # Ok(())
//! # }
//! # pollster::block_on(example()).unwrap();
//! ```
//!
//! # Logs
//!
//! Events go to [`tracing`] with these fields: `lock.name`, `lock.backend`, `lock.primitive`, `lock.token`,
//! `lock.queue`, `lock.loss`, `lock.remaining_ms`, `lock.local_hand_off`, `lock.count`, `lock.lease`, `error`.
//! Waiting, acquiring and releasing are logged at `DEBUG`. Failed renewals, losses and background errors are logged at
//! `WARN`.
//!
//! The `acquire` span covers a wait, or an attempt on the library's I/O thread. The `renew` span covers a batch of
//! renewals, and the `give_back` span covers a batch of background releases.
//!
//! # Metrics
//!
//! The feature `metrics-0-25` reports these through version 0.25 of the crate `metrics`, and the feature `metrics`
//! through 0.24. Choose the version that your exporter depends on, or it receives nothing.
//!
#![doc = include_str!("metrics.md")]

mod acquisition;
#[cfg(feature = "url")]
pub mod address;
mod attempt_id;
pub mod backend;
pub mod blocking;
mod calls;
mod capabilities;
pub mod clock;
mod election;
mod engine;
mod error;
mod fence;
mod fork;
mod hold_state;
mod job;
mod labels;
mod locks;
mod loop_retries;
mod loss;
pub mod memory;
mod metrics;
mod name;
mod neighbours;
mod outage_log;
mod primitives;
mod provider;
pub mod random;
mod records;
mod redact;
#[cfg(feature = "schedule")]
mod schedule;
mod select;
mod shutdown;
mod sync;
mod target;
pub mod testing;
#[doc(hidden)]
pub mod unstable;
mod votes;
mod waiver;

use unstable::logs;

pub use capabilities::{Capabilities, Fencing, LeaseBounds, Waiting};
pub use election::{Candidate, Election, Leader, LeaderStatus, Leadership, Observer, Term, TermReturn};
pub use error::{Error, ErrorKind, Result};
pub use fence::{Fence, FenceGate};
pub use hold_state::{HoldState, Release};
#[cfg(feature = "schedule")]
pub use job::ScheduledRun;
pub use job::{Job, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, LastRun};
pub use labels::Labels;
pub use locks::{Locks, LocksBuilder};
pub use loss::LossReason;
pub use name::{Name, NameRule};
pub use primitives::{
    Fenced, FencedGuard, FencedHeld, FencedMultiGuard, Guard, Held, LeaseId, Lock, Lost, MultiGuard, Mutex, RwLock,
    Semaphore, UpgradeableGuard,
};
pub use provider::LockProvider;
#[cfg(feature = "schedule")]
pub use schedule::Schedule;
pub use target::{LockOptions, Primitive, Target};
pub use votes::{NodeVote, Verdict, Vote, Votes};
pub use waiver::Waiver;
