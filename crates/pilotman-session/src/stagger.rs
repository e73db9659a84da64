//! Staggered connection attempts ("happy eyeballs"), so that an unresponsive host doesn't block the others.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::{Error, ErrorKind, Result};
use tokio::task::JoinSet;

/// The advice for a standby or replica. An error with this advice never hides the error of another host.
pub const STANDBY_ADVICE: &str = "connect to the primary; if several hosts are set, read-only ones are skipped";

/// Calls `attempt` for the items, such as hosts, and returns the first success. If all fail, returns one error:
/// preferably a `Misconfigured` one, and one with [`STANDBY_ADVICE`] only as a last resort. Ties go to the earlier
/// item. Without items, returns `None`.
///
/// An attempt starts when another one fails, or `head_start` after the previous one. So a host that doesn't answer
/// delays the next one only briefly.
///
/// # Errors
///
/// Returns the errors of `attempt`.
///
/// # Cancel safety
///
/// Dropping the future ends all attempts.
///
/// # Cost
///
/// Up to one attempt for each item.
pub async fn first_success<T, U, F>(
    clock: &Arc<dyn Clock>,
    items: impl IntoIterator<Item = T>,
    head_start: Duration,
    attempt: impl Fn(T) -> F,
) -> Option<Result<U>>
where
    U: Send + 'static,
    F: Future<Output = Result<U>> + Send + 'static,
{
    let mut items = items.into_iter().enumerate().peekable();
    let mut running = JoinSet::new();
    let mut failures = Vec::new();
    loop {
        if let Some((nth, item)) = items.next() {
            let attempt = attempt(item);
            running.spawn(async move { (nth, attempt.await) });
        }
        let pause = Sleep::new(clock.clone(), head_start);
        let ended = tokio::select! {
            biased;
            ended = running.join_next() => ended,
            () = pause, if items.peek().is_some() => continue,
        };
        match ended {
            Some(Ok((_, Ok(found)))) => return Some(Ok(found)),
            Some(Ok((nth, Err(error)))) => failures.push((nth, error)),
            // The task's runtime has ended.
            Some(Err(_)) => {}
            None => return select_error(&failures).map(Err),
        }
    }
}

/// Returns the most informative error. Marks it as retryable if an earlier item may recover.
fn select_error(failures: &[(usize, Error)]) -> Option<Error> {
    let (selected, error) = failures.iter().min_by_key(|(nth, error)| (rank(error), *nth))?;
    let may_recover = |error: &Error| error.is_retryable() && error.advice() != Some(STANDBY_ADVICE);
    let is_retryable = error.is_retryable() || failures.iter().any(|(nth, error)| nth < selected && may_recover(error));
    Some(error.clone().retryable(is_retryable))
}

/// Orders errors by how much they explain. A host that is down must not hide another's refusal of the password.
fn rank(error: &Error) -> u8 {
    match error.kind() {
        _ if error.advice() == Some(STANDBY_ADVICE) => 2,
        ErrorKind::Misconfigured => 0,
        _ => 1,
    }
}
