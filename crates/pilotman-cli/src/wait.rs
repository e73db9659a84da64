//! `pilotman wait`: waits until a lock is free.

use crate::args::Wait;
use crate::backend::Backend;
use crate::events::{Event, Reporter};
use crate::exit::{Ending, Failure};
use crate::run::acquire::{self, Acquire};
use crate::run::clock::Moment;
use crate::run::hold::{Hold, unreleased_reason};
use crate::run::lock_request::LockRequest;
use crate::run::nested::OuterHolds;
use crate::run::signals::{BlockedSignals, Signals};
use crate::run::wrapper::Wrapper;

/// Polls until the lock is free. If the backend can't report holders, acquires the lock and releases it at once.
pub(crate) fn wait(args: Wait, backend: Option<String>) -> Ending {
    let mut reporter = Reporter::new(args.name.clone(), args.verbosity, None);
    let result = until_free(&args, backend, &mut reporter);
    reporter.finish(result)
}

fn until_free(args: &Wait, backend: Option<String>, reporter: &mut Reporter) -> Result<Ending, Failure> {
    let blocked = BlockedSignals::take()?;
    let (signals, wrapper) = (Signals::new(blocked)?, Wrapper::without_guardian(blocked));
    let backend = Backend::choose(backend)?;
    for warning in backend.warning().into_iter().chain(backend.slips([args.name.as_str()])) {
        reporter.warn(&warning);
    }
    let start = Moment::now();
    let locks = match acquire::open(&backend, args.wait_options, &signals, &wrapper)? {
        Ok(locks) => locks.with_name_mode(args.kind),
        Err(ending) => return Ok(ending),
    };
    reporter.explain(|| format!("backend: {}", backend.shown()));
    let request = LockRequest::until_free(args.name.clone(), args.kind.primitive());
    let nested_limit = OuterHolds::from_env().wait_limit(&request, &locks.as_async().clone().into(), &backend)?;
    let acquire = Acquire {
        locks: &locks,
        wait_options: args.wait_options,
        waits_out_quarantine: false,
        start,
        signals: &signals,
        wrapper: &wrapper,
        nested_limit,
        campaign: None,
    };
    acquire.run(&request, reporter).and_then(|acquired| match acquired {
        Ok(hold) => {
            let (granted, is_held, lease_left) = (Moment::now(), !matches!(hold, Hold::Free), hold.lease_left());
            if hold.release(&locks).transpose()?.is_none() && is_held {
                // The other holders are gone, so the wait has succeeded all the same.
                let reason = unreleased_reason(None, lease_left, &locks);
                reporter.report(&Event::Unreleased { held: granted.elapsed(), reason: &reason });
            }
            reporter.report(&Event::Free { waited: start.elapsed() });
            Ok(Ending::Success)
        }
        Err(ending) => Ok(ending),
    })
}
