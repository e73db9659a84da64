//! Runs a command under a lock, for `pilotman run`. `elect` is a `run` that publishes a value, and may start over.
//! `cron`, `wait` and `acquire` use only some of the phases.
//!
//! The options become a [`plan`]. Then one future, the [`machine`], goes through these phases:
//!
//! | phase | work | deadline | a signal |
//! |---|---|---|---|
//! | [`acquire`] | waits for the lock | `-w` | ends the wait |
//! | start | checks the [`other_kind`], writes the [`record`], starts the job | `-w`, the hold limit | ends the wait |
//! | [`supervise`] | watches the job and the [`hold`] | the end of the hold, minus the grace period | goes to the job |
//! | stop | signals and then kills the job's processes, as [`loss`] decides | the end of the hold | goes to the job |
//! | [`release`] | releases the lock, disconnects | 375 ms, or longer for a job with a record | ends the extra time |
//!
//! The library judges errors. Its `Acquisition` decides which of them end the first phase, and its `JobClaim` whether a
//! scheduled job or a candidate repeats the first two.
//!
//! A phase that ends early returns a [`Stop`](client::Stop), and the release follows all the same. With `--restart`,
//! the next round begins after the pause that the library chooses.
//!
//! The [`main_loop`] polls that future and waits for signals. Nothing on its thread waits for a server, a terminal or a
//! reader of the output, and every time limit is a [`within`](main_loop::MainLoop::within). Processes, signals and the
//! terminal are behind [`platform`](crate::platform).
//!
//! The deadlines have exceptions. A job gives the server 1 s to read its tick or record its start, even if `-w` ends
//! sooner. A distant server gets four round trips for the release. On a store, a shared or contended lock gets an
//! operation timeout for each try. A nested call has 100 ms to release its lock when the outer job is ended.
//!
//! Only three things get a thread, because they can hang in a system call: reading the URL's secret files, a query that
//! the backend says may block, and the watch on a held lock.

#![allow(clippy::future_not_send, reason = "the main thread polls these futures")]

use std::ops::ControlFlow;

#[cfg(unix)]
use crate::args::Run;
use crate::exit::{Ending, Failure};
use crate::output::events::Reporter;
use crate::panics;
use crate::platform::{self, Host};

pub(crate) mod acquire;
pub(crate) mod client;
pub(crate) mod hold;
pub(crate) mod limits;
pub(crate) mod lock_request;
pub(crate) mod loss;
mod machine;
pub(crate) mod main_loop;
pub(crate) mod nested;
pub(crate) mod other_kind;
pub(crate) mod plan;
pub(crate) mod program;
pub(crate) mod record;
pub(crate) mod release;
pub(crate) mod supervise;
mod tick;
pub(crate) mod variables;
pub(crate) mod watch;

use main_loop::MainLoop;
use plan::Plan;

/// Refuses option values that contradict each other on any backend.
#[cfg(unix)]
pub(crate) fn check_options(args: Run) -> Result<(), Failure> {
    Plan::new(args, None, false)?.check()
}

/// Fails only before there can be events, which need the name and the status descriptor.
pub(crate) fn execute(plan: Result<Plan, Failure>, backend: Option<String>) -> Result<Ending, Failure> {
    let plan = plan?;
    let open = |number| {
        platform::open_status_output(number).map_err(|error| Failure::usage(format!("--status-fd {number}: {error}")))
    };
    let status_output = plan.args.status_fd.map(open).transpose()?;
    // The reporter starts no thread before its first line, so it is safe to fork.
    let reporter =
        Reporter::new(plan.request.shown(), plan.args.verbosity, status_output).skip_if_held(plan.args.skip_if_held);
    let main_loop = match Host::for_jobs() {
        Ok(ControlFlow::Continue(host)) => MainLoop::new(host),
        Ok(ControlFlow::Break(ending)) => return Ok(ending),
        Err(failure) => return Ok(reporter.finish(Err(failure))),
    };
    let result = panics::catch(|| main_loop.run(machine::run(&plan, backend, &main_loop, &reporter)));
    let ending = reporter.finish(result.flatten());
    main_loop.host.resume();
    Ok(ending)
}
