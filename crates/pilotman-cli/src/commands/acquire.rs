//! `pilotman acquire`: waits as `run` does, and exits with the mutex held under one long lease. With
//! `--lease-id`, it renews such a lease instead.

use std::ffi::OsStr;

use pilotman::unstable::MutexExt;
use pilotman::{ErrorKind, Guard, Labels, LeaseId, Mutex, Primitive};

use super::release::lease_has_ended;
use crate::args::slips::name_warnings;
use crate::args::{Acquire, Kind};
use crate::backend::{Backend, Purpose};
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::output::{print, try_print};
use crate::platform::{Host, now};
use crate::supervision::client::{Client, Stop, interruptible};
use crate::supervision::hold::Hold;
use crate::supervision::lock_request::LockRequest;
use crate::supervision::main_loop::MainLoop;
use crate::supervision::other_kind;
use crate::supervision::plan::WaitPlan;
use crate::supervision::release::Cleanup;
use crate::text::printable;

pub(crate) fn acquire(args: &Acquire, backend: Option<String>) -> Ending {
    let reporter = Reporter::new(args.name.clone(), args.verbosity, None);
    let result = Host::new().and_then(|host| {
        let main_loop = MainLoop::new(host);
        main_loop
            .run(async { lock(args, backend, &main_loop, &reporter).await.or_else(|stop| stop.conclude(&reporter)) })
    });
    reporter.finish(result)
}

async fn lock(
    args: &Acquire,
    backend: Option<String>,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<Ending, Stop> {
    let labels = Labels::of(args.labels.iter().cloned()).map_err(|error| Failure::usage(error.to_string()))?;
    let backend = Backend::choose_for_job(backend, Purpose::Lock, OsStr::new("pilotman"), labels)?;
    for warning in backend.warning().iter().chain(&name_warnings([args.name.as_str()])) {
        reporter.warn(warning);
    }
    if let Some(warning) = &args.time.warning {
        reporter.warn(warning);
    }
    let wait = WaitPlan::new(args.wait_options, false, now());
    let client = Client::open(main_loop, reporter, backend, Kind::default(), wait).await?;
    let mutex = client.locks.mutex(&args.name);
    mutex.check_detach(args.time.duration)?;
    if !client.capabilities.cross_process {
        let kind = client.locks.backend_kind();
        let message = format!("a {kind} lock ends with this process; use `run`, or a database URL with scope=lease");
        return Err(Failure::new(Code::Misconfigured, message).into());
    }
    if let Some(id) = &args.lease_id {
        return renew(args, &client, &mutex, id, wait).await.map(|()| Ending::Success);
    }
    let request = LockRequest::one(args.name.clone(), Primitive::Mutex);
    let mut cleanup = Cleanup::new(&client, &request, Some(wait));
    let result = match crate::supervision::acquire::acquire(&client, &request, wait, None).await {
        Ok(Hold::One(guard)) => {
            let checked = other_kind::check(&client, &request, wait).await;
            cleanup.restart();
            match checked {
                Ok(()) => detach(args, &client, &mutex, guard, wait).await,
                // Dropping the guard releases the lock.
                Err(stop) => Err(stop),
            }
        }
        Ok(_) => Err(Failure::new(Code::Internal, "the wait for a mutex ended without its guard").into()),
        Err(stop) => Err(stop),
    };
    cleanup.close(matches!(result, Err(Stop::NotAcquired { .. }))).await;
    result.map(|()| Ending::Success)
}

/// Sets the remaining time of a hold, and prints its id. The caller has that id, so no failure releases the hold.
async fn renew(args: &Acquire, client: &Client<'_>, mutex: &Mutex, id: &LeaseId, wait: WaitPlan) -> Result<(), Stop> {
    let main_loop = client.main_loop;
    let renewal = main_loop.within(wait.overrun(1), mutex.renew_lease(id, args.time.duration));
    match interruptible(main_loop, renewal).await? {
        Some(Err(error)) if error.kind() == ErrorKind::Lost => return Err(lease_has_ended(&args.name).into()),
        Some(renewed) => renewed?,
        None => {
            let name = printable(&args.name);
            let message = format!("the backend did not answer in time, so '{name}' may have its old lease; try again");
            return Err(Failure::new(Code::Unavailable, message).into());
        }
    }
    interruptible(main_loop, async { print(&format!("{id}\n")) }).await??;
    Ok(())
}

/// Extends the lease and prints its id. A signal takes effect only between the two: if it cut the request short, the
/// lock could stay held for days with nobody knowing the id.
async fn detach(args: &Acquire, client: &Client<'_>, mutex: &Mutex, guard: Guard, wait: WaitPlan) -> Result<(), Stop> {
    let Client { main_loop, reporter, locks, .. } = client;
    let granted = now();
    let token = guard.token();
    let id = guard.detach(args.time.duration).await?;
    let stop = match interruptible(main_loop, async { try_print(&format!("{id}\n")) }).await {
        Ok(Ok(true)) => {
            let backend = locks.backend_kind();
            let waited = granted.since(wait.start);
            reporter.report(&Event::Acquired { backend, waited, token, owner: &id.owner_id() });
            return Ok(());
        }
        Ok(Ok(false)) => Failure::internal("can't print the lease id", "nobody reads the output").into(),
        Ok(Err(failure)) => failure.into(),
        Err(stop) => stop,
    };
    let held = now().since(granted);
    match mutex.release_lease(&id).await {
        Ok(_) => reporter.report(&Event::Released { held }),
        Err(error) => {
            reporter.report(&Event::Unreleased { held, reason: &format!("{error}; use `pilotman release --force`") });
        }
    }
    Err(stop)
}
