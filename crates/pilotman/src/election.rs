//! Leader election: one of several processes does the work, and another takes over when it dies.
//!
//! Use an [`Election`] for a scheduler, a poller or a consumer that must run on only one machine at a time. Every
//! replica runs the same loop as a [`Candidate`]. The one that wins leads for a [`Term`], which lasts until it resigns,
//! dies or loses its lock.
//!
//! ```
//! use std::time::Duration;
//!
//! # #[tokio::main]
//! # async fn main() -> pilotman::Result<()> {
//! let locks = pilotman::Locks::memory();
//! let election = locks.election("scheduler");
//! let shutdown = tokio::time::sleep(Duration::from_millis(100)); // in a service: your shutdown signal
//!
//! // The leader publishes a value, such as its address.
//! let mut candidate = election.candidate("10.0.0.5:8080", shutdown);
//! while let Some(leadership) = candidate.next_term().await? {
//!     // `run` drops the work if the lock is lost. The loop then waits for another term.
//!     leadership.run(async |term| {
//!         println!("leading, with the fencing token {}", term.token());
//!         term.stopping().await; // do the leader's work until this completes
//!     }).await;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The work can also [return a `Result`](TermReturn). [`Leadership::run`] then logs its error, resigns, and returns
//! that error. Use `?` to end the loop, or ignore the error to campaign again.
//!
//! **Two processes can both believe that they lead**, because a leader that was paused doesn't know yet that its term
//! is over. Send [`Term::fence`] with each write, so that the resource can [reject the old leader](crate::fence).
//!
//! An election uses the mutex of the same name, so don't use that name for anything else. Elections work on every
//! backend but `os` and an Azure client for a single blob.
//!
//! # Other tasks
//!
//! - To find out whether this process leads, for example in an HTTP handler, keep the [`LeaderStatus`] that
//!   [`Candidate::status`] returns.
//! - To find the leader from any process, call [`Election::leader`]. An [`Observer`] reports each new [`Leader`].
//! - For synchronous code, use [`blocking::Election`](crate::blocking::Election).
//!
//! The crate's root exports these types too, so `pilotman::Election` is the same as `pilotman::election::Election`.

pub use pilotman_core::{Candidate, Election, Leader, LeaderStatus, Leadership, Observer, Term, TermReturn};
