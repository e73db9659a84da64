//! `pilotman cron --check`: the steps of a start, up to its first request, and then a [`probe`] of the backend.
//!
//! It must pass on a build machine, which may have no backend, certificates or credentials.

use std::rc::Rc;

use pilotman::backend::Severity;
use pilotman::unstable::LocksExt;

use super::crontab::{self, Crontab};
use super::prepare::{PreparedJob, check_without_backend, choose_backend, open_chosen};
use super::probe::probe;
use crate::args::Verbosity;
use crate::backend::{Backend, Purpose, VARIABLE, credentials};
use crate::exit::{Ending, Failure};
use crate::output::events::Reporter;
use crate::output::say;
use crate::platform::Host;
use crate::supervision::client::{Client, Stop};
use crate::supervision::main_loop::MainLoop;

/// `backend` is that of the command line. The crontab's is in the environment by now. No thread has started yet.
pub(super) fn check(crontab: Crontab, backend: Option<String>, is_offline: bool) -> Result<Ending, Failure> {
    for warning in crontab.alerts.iter().chain(&crontab.warnings) {
        say(&format!("warning: {warning}"));
    }
    // Print first: once the main loop has taken over the signals, they couldn't end a blocked write.
    crontab::print(&crontab)?;

    if !Backend::is_named(backend.as_deref()) {
        check_without_backend(&crontab)?;
        check_default_backend(&crontab)?;
        say(&format!("{VARIABLE} names no backend here, so what depends on one is not checked"));
        return Ok(Ending::Success);
    }

    let main_loop = MainLoop::new(Host::new()?);
    let reporter = Reporter::new(String::new(), Verbosity::default(), None);
    let result = main_loop.run(async {
        match check_with_backend(&Rc::new(crontab), backend, is_offline, &main_loop, &reporter).await {
            Ok(()) => Ok(Ending::Success),
            Err(stop) => stop.conclude(&reporter),
        }
    });
    Ok(reporter.finish(result))
}

/// Only an empty assignment in the file fails everywhere. Otherwise, the jobs may get a backend where they run.
fn check_default_backend(crontab: &Crontab) -> Result<(), Failure> {
    match Backend::find_default().and_then(|backend| backend.check_reach(Purpose::Replicas)) {
        Err(failure) if crontab.backend.is_some() => return Err(failure),
        Err(failure) => say(&format!("warning: a start would fail here: {}", failure.message)),
        Ok(()) => {}
    }
    Ok(())
}

async fn check_with_backend(
    crontab: &Rc<Crontab>,
    backend: Option<String>,
    is_offline: bool,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<(), Stop> {
    let is_inherited = backend.is_none() && crontab.backend.is_none();
    let backend = choose_backend(crontab, backend, reporter)?;
    let Some((client, has_stand_in)) = open_with_stand_ins(backend, main_loop, reporter).await? else {
        reporter.warn("without that, the rest of what depends on the backend is not checked");
        return Ok(check_without_backend(crontab)?);
    };
    match PreparedJob::all(crontab, &client, |_| true) {
        Ok(_) => {}
        // A build machine may have a lock directory of its own, while the jobs are meant for a server with leases.
        Err(failure) if is_inherited && client.capabilities.local => {
            check_without_backend(crontab)?;
            reporter.warn(&format!("a start would fail here: {}", failure.message));
        }
        Err(failure) => return Err(failure.into()),
    }
    // No request has been sent, so a problem that the backend knows of is one of its options.
    let mut warnings = client.locks.warnings().into_iter();
    if let Some(problem) = warnings.find(|finding| finding.severity == Severity::Problem) {
        return Err(Failure::from(problem.into_refusal()).into());
    }
    // A backend that finds its server in a file reads that only when it needs it.
    let lacks_server = client.backend.lacks_server(&client.locks)?;
    if lacks_server {
        reporter.warn("a start would fail here: no usable configuration, such as a kubeconfig, names the server");
    }
    client.report_warnings();
    if is_offline || has_stand_in || lacks_server { Ok(()) } else { probe(&client).await }
}

/// Warns of each missing certificate or credential. Returns the client and whether it has a stand-in, or `None` if
/// nothing can stand in for one.
async fn open_with_stand_ins<'a>(
    mut backend: Backend,
    main_loop: &'a MainLoop,
    reporter: &'a Reporter,
) -> Result<Option<(Client<'a>, bool)>, Stop> {
    let mut has_stand_in = false;
    loop {
        let failure = match open_chosen(backend.clone(), main_loop, reporter).await {
            Err(Stop::Failed(failure)) if credentials::are_missing(&failure) => failure,
            other => return other.map(|client| Some((client, has_stand_in))),
        };
        reporter.warn(&format!("a start would fail here: {}", failure.message));
        let Some(next) = credentials::with_stand_in(&backend, &failure) else { return Ok(None) };
        backend = next;
        has_stand_in = true;
    }
}
