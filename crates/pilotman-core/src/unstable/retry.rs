//! Decides whether and when a backend repeats a request after throttling or a transient error of an HTTP server.
//!
//! The protocols use this, and the HTTP clients never retry: after a 5xx, the outcome of a write is unknown.

use std::time::{Duration, SystemTime};

use crate::backend::{BackendError, Budget, Effect, Environment, before_timeout, next_pause};
use crate::clock::{Sleep, Time};
use crate::{Error, Result};

const SHORTEST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Returns whether a response with this status is worth a retry.
pub fn is_transient(status: u16) -> bool {
    matches!(status, 408 | 429 | 500 | 502 | 503 | 504)
}

/// Returns the pause that a response's `Retry-After` asks for, or zero. A date counts from the server's own `Date`.
pub fn requested_pause<'a>(
    header: impl Fn(&'static str) -> Option<&'a str>,
    parse_date: impl Fn(&str) -> Option<SystemTime>,
) -> Duration {
    let until = |date| parse_date(date)?.duration_since(parse_date(header("date")?)?).ok();
    let parse = |value: &'a str| value.parse().ok().map(Duration::from_secs).or_else(|| until(value));
    header("retry-after").and_then(parse).unwrap_or_default()
}

/// The pauses between the tries of one request. They end within an operation timeout of the first failure.
#[derive(Debug, Default)]
pub struct Backoff {
    ends: Option<Time>,
    last_pause: Duration,
}

impl Backoff {
    /// Waits until the request that failed with `error` may be repeated.
    ///
    /// # Errors
    ///
    /// `error`, if it has no [`retry_after`](BackendError::retry_after), or if the call has no time for the pause.
    pub async fn pause(&mut self, environment: &Environment, error: Error) -> Result<()> {
        let Some(requested) = error.retry_after() else { return Err(error) };
        let Environment { clock, random, .. } = environment;
        let now = clock.now();
        let time_left = self.ends.get_or_insert(now.after(before_timeout(environment.operation_timeout))).since(now);
        if requested >= time_left {
            return Err(error);
        }
        let shortest = self.last_pause.clamp(SHORTEST_PAUSE, LONGEST_PAUSE / 2);
        self.last_pause = next_pause(random.next(), shortest, shortest, LONGEST_PAUSE);
        let resumes = now.after((requested + self.last_pause).min(time_left));
        // The call may have less time, as the renewal of a short lease does. So its budget limits the pause, like a
        // request that brings no answer.
        let pause = async {
            Sleep::until(clock.clone(), resumes).await;
            Err::<(), _>(error.clone())
        };
        let _ = Budget::current().request(pause).await;
        if clock.now() < resumes { Err(error) } else { Ok(()) }
    }
}

/// Sends a request that is safe to repeat, until it succeeds or its [`Backoff`] ends.
///
/// # Errors
///
/// The error of the last try.
pub async fn repeat<T, F: Future<Output = Result<T>>>(environment: &Environment, request: impl Fn() -> F) -> Result<T> {
    let mut backoff = Backoff::default();
    let mut has_no_effect = true;
    loop {
        let error = match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        has_no_effect &= error.has_no_effect();
        backoff.pause(environment, error.with_effect(Effect::none_if(has_no_effect))).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_on_the_servers_clock() {
        let date =
            |text: &str| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(text.strip_prefix('T')?.parse().ok()?));
        let pause = |value| requested_pause(|name| if name == "date" { Some("T10") } else { value }, date).as_secs();
        assert_eq!([Some("3"), Some("T12"), Some("T9"), Some("-1"), None].map(pause), [3, 2, 0, 0, 0]);
    }
}
