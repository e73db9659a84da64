//! Staggered connection attempts ("happy eyeballs"), so that an unresponsive host doesn't block the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use pilotman_core::backend::BackendError;
use pilotman_core::clock::{Clock, Sleep};
use pilotman_core::{Error, ErrorKind, Result};

use crate::panics::catch_connect_panic;

/// How long to wait for one address of a host before the host's next address is tried as well.
pub(crate) const ADDRESS_HEAD_START: Duration = Duration::from_millis(250);

/// The advice in the error for a host that is a standby or replica. If another host fails for a different reason, that
/// error takes precedence.
pub const STANDBY_ADVICE: &str = "connect to the primary; if several hosts are set, read-only ones are skipped";

/// Calls `attempt` for the items, such as hosts, and returns the first success. If all fail, returns one error.
/// `Misconfigured` errors are preferred, and errors with [`STANDBY_ADVICE`] come last. Ties go to the earlier item. If
/// there are no items, returns `None`.
///
/// An attempt starts when another one fails, or when `head_start` has passed since the previous one started. So a host
/// that doesn't answer delays the next one only briefly.
///
/// # Errors
///
/// Returns the errors of `attempt`. An attempt that panics counts as `Unavailable`.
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
    let pause = move || Sleep::new(clock.clone(), head_start);
    match race(items, pause, move |item| catch_connect_panic(attempt(item))).await {
        Ok(found) => Some(Ok(found)),
        Err(errors) => errors.into_iter().min_by_key(rank).map(Err),
    }
}

/// Returns the first success of `attempt`, or all errors in the order of the items. An attempt starts when another one
/// fails, or after a `pause`.
pub(crate) async fn race<T, U, E, P: Future<Output = ()>, F: Future<Output = Result<U, E>>>(
    items: impl IntoIterator<Item = T>,
    pause: impl Fn() -> P,
    attempt: impl Fn(T) -> F,
) -> Result<U, Vec<E>> {
    let mut items = items.into_iter().enumerate().peekable();
    let mut running = FuturesUnordered::new();
    let mut failures = BTreeMap::new();
    loop {
        if let Some((nth, item)) = items.next() {
            let attempt = Box::pin(attempt(item));
            running.push(async move { (nth, attempt.await) });
        }
        let ended = tokio::select! {
            biased;
            ended = running.next() => ended,
            () = pause(), if items.peek().is_some() => continue,
        };
        match ended {
            Some((_, Ok(found))) => return Ok(found),
            Some((nth, Err(error))) => drop(failures.insert(nth, error)),
            None => return Err(failures.into_values().collect()),
        }
    }
}

/// Combines the errors of a list of hosts, given in the order of that list.
pub(crate) fn host_list_error(errors: &[Error]) -> Option<Error> {
    let (position, error) = errors.iter().enumerate().min_by_key(|(_, error)| rank(error))?;
    let summary = match errors[..position].iter().find(|earlier| earlier.is_retryable() && !is_standby(earlier)) {
        // An earlier host is down. It may be the primary, and the host that refused the session may be just a standby
        // with different access rules. So a retry can still succeed.
        Some(down) => format!("{down}; a later host failed too"),
        // During a switchover, all hosts are read-only for a moment.
        None if errors.len() > 1 && is_standby(error) => "no host is the primary".to_owned(),
        None => return Some(error.clone()),
    };
    Some(Error::unsent(summary).with_source(error.clone()))
}

fn is_standby(error: &Error) -> bool {
    error.advice() == Some(STANDBY_ADVICE)
}

/// Ranks an error; lower is more informative. An unreachable host must not mask a wrong-password error from another.
fn rank(error: &Error) -> u8 {
    match error.kind() {
        _ if is_standby(error) => 2,
        ErrorKind::Misconfigured => 0,
        _ => 1,
    }
}
