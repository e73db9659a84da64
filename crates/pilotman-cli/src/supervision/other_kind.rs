//! Refuses a mutex while the reader-writer lock of the same name is held, and the reverse.
//!
//! They are separate locks, but whoever knows `flock` expects `run db` to wait for `run -s db`. The check follows the
//! grant, so of two calls that start together, at least one sees the other.

use std::time::Duration;

use futures_util::future::join_all;
use pilotman::Primitive;
use pilotman::backend::Holder;
use pilotman::unstable::LocksExt;

use super::client::{Client, Stop, interruptible};
use super::lock_request::LockRequest;
use super::nested::OuterHolds;
use super::plan::WaitPlan;
use crate::exit::{Code, Failure};
use crate::output::events::describe_holders;
use crate::output::holder::actual_holders;
use crate::platform::now;
use crate::text::printable;

/// How long the check may delay the job. It equals the default operation timeout.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How many names of `--all` are checked. More requests would not fit into one round trip.
const MAX_NAMES: usize = 64;

/// Fails if others hold the other kind of one of the granted locks. A check that fails, or is late, refuses nothing.
pub(crate) async fn check(client: &Client<'_>, request: &LockRequest, wait: WaitPlan) -> Result<(), Stop> {
    let other = match request.primitive {
        Primitive::Mutex => Primitive::Write,
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => Primitive::Mutex,
        Primitive::Permit(_) => return Ok(()),
    };
    let capabilities = &client.capabilities;
    if !(capabilities.cross_process && capabilities.inspect && capabilities.supports(other)) {
        return Ok(());
    }

    let most = if capabilities.local || client.tuning.pipelines_attempts { MAX_NAMES } else { 1 };
    let outer = OuterHolds::from_env();
    let names = request.names.iter().take(most).filter(|name| is_foreign(client, &outer, name, other));
    let queries = join_all(names.map(|name| async move { Some((name, holders(client, name, other).await?)) }));
    let deadline = now().after(CHECK_TIMEOUT).min(wait.overrun(2));
    let answers = interruptible(client.main_loop, client.main_loop.within(deadline, queries)).await?;

    match answers.into_iter().flatten().flatten().next() {
        Some((name, holders)) => Err(refusal(name, other, &holders).into()),
        None => Ok(()),
    }
}

/// Returns whether a hold of the `other` kind would be somebody else's.
fn is_foreign(client: &Client<'_>, outer: &OuterHolds, name: &str, other: Primitive) -> bool {
    let physical = |primitive| client.locks.physical_name(name, primitive).ok();
    let is_one_lock = client.capabilities.mutex_is_writer && physical(Primitive::Mutex) == physical(Primitive::Write);
    // A script that nests both kinds knows that they differ.
    !is_one_lock && outer.has_lock(name, other, &client.locks, &client.backend).is_ok_and(|is_outer| !is_outer)
}

/// Returns the holders of a lock, or `None` if there is no evidence of any.
async fn holders(client: &Client<'_>, name: &str, primitive: Primitive) -> Option<Vec<Holder>> {
    if !client.locks.may_be_held(name, primitive).await.ok()? {
        return None;
    }
    // After a grant, no query blocks for long. A thread for it would count against the job's limit on processes.
    let inspection = client.locks.inspect(name, primitive).await.ok()?;
    let mut holders = actual_holders(primitive, &inspection.holders);
    // A store lists a dead holder until somebody acquires that lock again.
    holders.retain(|holder| holder.remaining != Some(Duration::ZERO));
    (!holders.is_empty()).then_some(holders)
}

fn refusal(name: &str, other: Primitive, holders: &[Holder]) -> Failure {
    let (held, granted) = match other {
        Primitive::Mutex => ("the mutex", "-s or -x"),
        _ => ("the reader-writer lock", "a call without -s or -x"),
    };
    let message = format!(
        "{held} '{}' is {}, but {granted} takes a separate lock, so both would work at once; give each reader -s and \
         each writer -x, or use two names",
        printable(name),
        describe_holders(holders)
    );
    Failure::new(Code::Misconfigured, message)
}
