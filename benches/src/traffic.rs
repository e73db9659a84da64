//! A service's traffic: calls arrive at a fixed rate, and the network stalls once.
//!
//! Tasks that wait for their answers slow down with the server, so they never build a backlog. Real requests keep coming.

mod call;
mod case;
pub(crate) mod rows;
mod server;
mod stream;

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use tokio::runtime::Runtime;

use self::call::Call;
use self::case::Case;
pub(crate) use self::server::Backend;
use self::server::Server;
use crate::Result;

/// The first argument of a process that measures chosen traffic.
pub(crate) const FLAG: &str = "--traffic";
const USAGE: &str = "usage: bench --traffic [backend=NAMES] [call=NAMES] [names=COUNTS] [rate=N] [timeout-ms=N|none] \
                     [replicas=N] [round-trip-ms=N] [stall-ms=N] [tasks=N]";

const NAME_COUNTS: [usize; 3] = [1, 20, 1000];

/// Measures the cases that the arguments select, and prints a line for each.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let (mut backends, mut calls, mut name_counts) = (Backend::ALL.to_vec(), Call::ALL.to_vec(), NAME_COUNTS.to_vec());
    let (mut case, mut tasks) = (Case::default(), None);
    for argument in arguments {
        match argument.split_once('=').ok_or(USAGE)? {
            ("backend", names) => backends = select(&Backend::ALL, Backend::name, names)?,
            ("call", names) => calls = select(&Call::ALL, Call::name, names)?,
            ("names", counts) => name_counts = parse_counts(counts)?,
            ("rate", rate) => case.rate = Some(rate.parse::<NonZeroU32>()?.get().into()),
            ("timeout-ms", "none") => case.limit = Duration::MAX,
            ("timeout-ms", millis) => case.limit = Duration::from_millis(millis.parse()?),
            ("replicas", count) => case.replicas = count.parse()?,
            ("round-trip-ms", millis) => case.round_trip = Duration::from_millis(millis.parse()?),
            ("stall-ms", millis) => case.stall = Duration::from_millis(millis.parse()?),
            ("tasks", count) => tasks = Some(count.parse()?),
            _ => return Err(USAGE.into()),
        }
    }
    let runtime = Runtime::new()?;
    for backend in backends {
        let server = backend.start()?;
        for &call in &calls {
            for &names in &name_counts {
                runtime.block_on(print_case(&server, Case { call, names, ..case }, tasks))?;
            }
        }
    }
    Ok(())
}

async fn print_case(server: &Server, case: Case, tasks: Option<usize>) -> Result<()> {
    let label = format!("{:14} {:10} {:4} names", server.backend.name(), case.call.name(), case.names);
    if let Some(tasks) = tasks {
        if let Some(rate) = case.run_tasks(server, tasks).await? {
            println!("{label} {rate:5.1} per round trip");
        }
        return Ok(());
    }
    for outcome in case.run_at_rate(server).await? {
        println!("{label} {outcome}");
    }
    Ok(())
}

fn parse_counts(list: &str) -> Result<Vec<usize>> {
    list.split(',').map(|count| Ok(count.parse::<NonZeroUsize>()?.get())).collect()
}

/// Returns the items that a list with commas names.
fn select<T: Copy>(all: &[T], name_of: fn(T) -> &'static str, list: &str) -> Result<Vec<T>> {
    let known = Vec::from_iter(all.iter().map(|item| name_of(*item))).join(", ");
    let find = |name: &str| all.iter().copied().find(|item| name_of(*item) == name);
    list.split(',').map(|name| find(name).ok_or_else(|| format!("{name:?} is not one of {known}").into())).collect()
}
