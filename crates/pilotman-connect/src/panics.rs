//! Turns a driver's panic into an error.

use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::task::Poll;

use pilotman_core::Error;
use pilotman_core::backend::BackendError;

/// Runs `work`, and turns a panic into an error by passing a message to `make_error`. Close the connection after such
/// an error: its state is unknown.
pub async fn catch_panic<T, E>(
    work: impl Future<Output = Result<T, E>> + Send,
    make_error: impl Fn(&'static str) -> E + Send,
) -> Result<T, E> {
    let mut work = pin!(work);
    poll_fn(move |cx| {
        catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(cx)))
            .unwrap_or_else(|_| Poll::Ready(Err(make_error("the driver can't read the server's answer"))))
    })
    .await
}

/// Runs `connect`, and turns a panic into `Unavailable`. Tokio's resolver panics if the system refuses it a thread.
pub async fn catch_connect_panic<T>(connect: impl Future<Output = Result<T, Error>> + Send) -> Result<T, Error> {
    let make_error = |_| {
        Error::unsent("the driver or the resolver panicked while connecting")
            .with_advice("check the process's limits on threads and open files")
    };
    catch_panic(connect, make_error).await
}
