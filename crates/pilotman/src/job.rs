//! Jobs: work that several machines start, but that must run only once.
//!
//! A lock alone doesn't achieve that. If a report takes one second and one machine's clock is two seconds behind, that
//! machine finds the lock free again, and writes a second report. So a [`Job`] gives each run a name, its *tick*, and
//! stores the tick on the backend. A machine that finds its tick there skips the run.
//!
//! ```
//! use std::time::Duration;
//!
//! use pilotman::Locks;
//! use pilotman::job::JobOutcome;
//!
//! async fn write_report() -> std::io::Result<()> {
//!     Ok(())
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> pilotman::Result<()> {
//! let locks = Locks::memory();
//! // `at_most` drops work that hangs, so that it can't block the next run.
//! let job = locks.mutex("report").job().tick("2026-03-29").at_most(Duration::from_secs(3600));
//! assert!(matches!(job.run(async |_| write_report().await).await?, JobOutcome::Ran(())));
//!
//! // Another machine starts the same run a little later.
//! assert!(job.run(async |_| write_report().await).await?.is_skipped());
//! # Ok(())
//! # }
//! ```
//!
//! Give each job its own name: two jobs with one name count as one. Ticks work on every backend but `os` and an Azure
//! client for a single blob.
//!
//! # When the work fails
//!
//! [`Job::run`] then returns the error [`Failed`](crate::ErrorKind::Failed), with the work's error as its source. At
//! the time limit, it returns [`Overran`](crate::ErrorKind::Overran).
//!
//! A run that fails or whose machine dies is not repeated, because half of its work may have been done. Later calls for
//! its tick return `Failed` too, unless they have [`skip_if_held`](Job::skip_if_held). If your work is safe to repeat,
//! add [`retry_failed`](Job::retry_failed).
//!
//! ```
//! use std::error::Error;
//! use std::io;
//!
//! use pilotman::{ErrorKind, Locks};
//!
//! # #[tokio::main]
//! # async fn main() -> pilotman::Result<()> {
//! let job = Locks::memory().mutex("report").job().tick("2026-03-29");
//! let error = job.run(async |_| Err::<(), _>(io::Error::other("disk full"))).await.unwrap_err();
//! assert_eq!(error.kind(), ErrorKind::Failed);
//! assert!(error.source().is_some_and(|source| source.is::<io::Error>()));
//!
//! // Another machine learns that the tick is not done.
//! assert_eq!(job.run(async |_| ()).await.unwrap_err().kind(), ErrorKind::Failed);
//! job.retry_failed().run(async |_| println!("writing the report")).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # On a schedule
//!
//! With the feature `schedule`, call [`run_on_schedule`](Job#method.run_on_schedule) in every replica of your service.
//! This *scheduler* waits for each due time, and uses that time as the tick. After downtime, it catches up on the
//! latest one.
//!
//! ```
//! # #[cfg(feature = "schedule")]
//! # #[tokio::main]
//! # async fn main() -> pilotman::Result<()> {
//! # let (locks, shutdown) = (pilotman::Locks::memory(), async {});
//! let job = locks.mutex("report").job().schedule("0 3 * * * Europe/Berlin".parse()?);
//! job.run_on_schedule(
//!     shutdown, // a future that completes when the service should stop
//!     async |run| println!("writing the report that was due at {}", run.tick()),
//!     |_due, outcome| println!("report: {outcome:?}"),
//! )
//! .await?;
//! # Ok(())
//! # }
//! # #[cfg(not(feature = "schedule"))]
//! # fn main() {}
//! ```
//!
//! # Other tasks
//!
//! - To monitor a job from any machine, call [`Job::status`]. It returns a [`JobStatus`] with the [`LastRun`].
//! - For work that isn't a future, such as a child process, [`Job::start`] records the start and gives you a [`JobRun`]
//!   to finish.
//! - For synchronous code, use [`blocking::Job`](crate::blocking::Job).
//!
//! The crate's root exports these types too, so `pilotman::Job` is the same as `pilotman::job::Job`.

pub use pilotman_core::{Job, JobOutcome, JobReturn, JobRun, JobStart, JobState, JobStatus, LastRun};
#[cfg(feature = "schedule")]
pub use pilotman_core::{Schedule, ScheduledRun};
