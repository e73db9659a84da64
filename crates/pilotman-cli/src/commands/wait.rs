//! `pilotman wait`: waits until a lock is free.

use crate::args::Wait;
use crate::args::slips::name_warnings;
use crate::backend::{Backend, Purpose};
use crate::exit::{Ending, Failure};
use crate::output::events::{Event, Reporter};
use crate::platform::{Host, now};
use crate::supervision::acquire::acquire;
use crate::supervision::client::{Client, Stop};
use crate::supervision::lock_request::LockRequest;
use crate::supervision::main_loop::MainLoop;
use crate::supervision::plan::WaitPlan;
use crate::supervision::release::Cleanup;

/// Polls until the lock is free. If the backend can't report holders, acquires the lock and releases it at once.
pub(crate) fn wait(args: Wait, backend: Option<String>) -> Ending {
    let reporter = Reporter::new(args.name.clone(), args.verbosity, None);
    let result = Host::new().and_then(|host| {
        let main_loop = MainLoop::new(host);
        main_loop.run(until_free(&args, backend, &main_loop, &reporter))
    });
    reporter.finish(result)
}

async fn until_free(
    args: &Wait,
    backend: Option<String>,
    main_loop: &MainLoop,
    reporter: &Reporter,
) -> Result<Ending, Failure> {
    let backend = Backend::choose(backend)?;
    backend.check_reach(Purpose::Lock)?;
    for warning in backend.warning().iter().chain(&name_warnings([args.name.as_str()])) {
        reporter.warn(warning);
    }
    let wait = WaitPlan::new(args.wait_options, false, now());
    let client = match Client::open(main_loop, reporter, backend, args.kind, wait).await {
        Ok(client) => client,
        Err(stop) => return stop.conclude(reporter),
    };
    let request = LockRequest::until_free(args.name.clone(), args.kind.primitive());
    let mut cleanup = Cleanup::new(&client, &request, Some(wait));
    let acquired = acquire(&client, &request, wait, None).await;
    let is_refused = matches!(acquired, Err(Stop::NotAcquired { .. }));
    let result = match acquired {
        Ok(hold) => {
            let granted = now();
            // The other holders are gone, so the wait has succeeded even if the release fails.
            if let Err(reason) = cleanup.release(hold, true).await {
                reporter.report(&Event::Unreleased { held: now().since(granted), reason: &reason });
            }
            reporter.report(&Event::Free { waited: now().since(wait.start) });
            Ok(Ending::Success)
        }
        Err(stop) => stop.conclude(reporter),
    };
    cleanup.close(is_refused).await;
    result
}
