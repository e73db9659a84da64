//! Future combinators that work on any executor.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::clock::{Clock, Sleep, Time};

/// The output of whichever future finished first.
pub(crate) enum Either<A, B> {
    First(A),
    Second(B),
}

/// Waits for one of two futures without dropping the other. Polls `a` first.
pub(crate) async fn either<A: Future, B: Future>(
    mut a: Pin<&mut A>,
    mut b: Pin<&mut B>,
) -> Either<A::Output, B::Output> {
    std::future::poll_fn(|cx| {
        if let Poll::Ready(first) = a.as_mut().poll(cx) {
            return Poll::Ready(Either::First(first));
        }
        b.as_mut().poll(cx).map(Either::Second)
    })
    .await
}

/// Runs `work` with a timeout. Drops it and returns `None` if it takes longer than `limit`.
pub async fn within<F: Future>(clock: &Arc<dyn Clock>, limit: Duration, work: F) -> Option<F::Output> {
    let work = pin!(work);
    let limit = pin!(Sleep::new(clock.clone(), limit));
    match either(work, limit).await {
        Either::First(done) => Some(done),
        Either::Second(()) => None,
    }
}

/// Like [`within`], for a deadline that can be postponed while `work` runs.
pub(crate) async fn until<F: Future>(
    clock: &Arc<dyn Clock>,
    deadline: impl Fn() -> Time,
    work: F,
) -> Option<F::Output> {
    let mut work = pin!(work);
    loop {
        match either(work.as_mut(), pin!(Sleep::until(clock.clone(), deadline()))).await {
            Either::First(done) => return Some(done),
            Either::Second(()) if clock.now() >= deadline() => return None,
            Either::Second(()) => {}
        }
    }
}
