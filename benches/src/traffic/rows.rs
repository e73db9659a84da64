//! The rows that sum up the traffic of one backend.

use super::NAME_COUNTS;
use super::call::Call;
use super::case::Case;
use super::server::Backend;
use crate::comparison::Length;
use crate::figure::Figure;
use crate::{Options, Result};

const TASKS: usize = 64;

/// Runs each call at its usual rate. Returns the worst figures of all cases, and prints each case.
pub(crate) async fn recovery(options: Options, backend: Backend) -> Result<Vec<Figure>> {
    let server = backend.start()?;
    let name_counts = if matches!(options.length, Length::Short) { &NAME_COUNTS[1..2] } else { &NAME_COUNTS[..] };
    let (mut served, mut unrelated, mut slowdown) = (100.0_f64, 100.0_f64, 0.0_f64);
    for call in Call::ALL {
        for &names in name_counts {
            for outcome in (Case { call, names, ..Case::default() }).run_at_rate(&server).await? {
                eprintln!("{:10} {names:4} names {outcome}", call.name());
                served = served.min(outcome.calls.served());
                unrelated = unrelated.min(outcome.unrelated.served());
                // A slow stream may have no call in one of the two windows.
                slowdown = slowdown.max(outcome.slowdown().unwrap_or_default());
            }
        }
    }
    Ok(vec![
        Figure::single(("served", "%"), served),
        Figure::single(("unrelated", "%"), unrelated),
        Figure::single(("slowdown", "×"), slowdown),
    ])
}

/// Returns how many of each call the tasks of one process make per round trip.
pub(crate) async fn capacity(backend: Backend) -> Result<Vec<Figure>> {
    let server = backend.start()?;
    let mut figures = Vec::new();
    for call in Call::ALL {
        // Readers and permits are slowest on one name. The other calls would share a request there, or wait for a rival.
        let is_shared = matches!(call, Call::Read | Call::Permit | Call::TryRead | Call::TryPermit);
        let case = Case { call, names: if is_shared { 1 } else { TASKS }, ..Case::default() };
        figures.extend(case.run_tasks(&server, TASKS).await?.map(|rate| Figure::single((call.name(), ""), rate)));
    }
    Ok(figures)
}
