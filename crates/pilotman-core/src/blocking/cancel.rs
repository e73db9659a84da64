//! Cancellation of blocking waits.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use crate::sync::{Wakers, lock, wake_all};

/// Cancels blocking waits from another thread. Clones share their state, and cancellation is permanent. Locks that are
/// already held are unaffected.
///
/// ```
/// # use pilotman_core as pilotman;
/// # fn main() -> pilotman::Result<()> {
/// # let locks = pilotman::blocking::Locks::memory();
/// let mutex = locks.mutex("invoice:42");
/// let _guard = mutex.acquire()?;
///
/// let token = pilotman::blocking::CancelToken::new();
/// let waiter = std::thread::spawn({
///     let mutex = mutex.with_cancel(&token);
///     move || mutex.acquire().map(drop)
/// });
/// token.cancel();
/// let error = waiter.join().unwrap().unwrap_err();
/// assert_eq!(error.kind(), pilotman::ErrorKind::Cancelled);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
pub struct CancelToken(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    cancelled: AtomicBool,
    wakers: Mutex<Wakers>,
}

impl CancelToken {
    /// Creates a token that is not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Cancels all current and future waits that use this token.
    pub fn cancel(&self) {
        self.0.cancelled.store(true, Ordering::Release);
        let wakers = lock(&self.0.wakers).take();
        wake_all(wakers);
    }

    /// Returns whether the token has been cancelled.
    pub fn is_cancelled(&self) -> bool {
        self.0.cancelled.load(Ordering::Acquire)
    }

    /// Completes when the token is cancelled.
    pub(super) fn cancelled(&self) -> Cancelled<'_> {
        Cancelled { token: self, waker_id: None }
    }
}

/// The future returned by [`CancelToken::cancelled`].
pub(super) struct Cancelled<'a> {
    token: &'a CancelToken,
    waker_id: Option<u64>,
}

impl Future for Cancelled<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let mut wakers = lock(&self.token.0.wakers);
        if self.token.is_cancelled() {
            return Poll::Ready(());
        }
        let replaced = wakers.set(&mut self.waker_id, cx.waker());
        drop(wakers);
        drop(replaced);
        Poll::Pending
    }
}

impl Drop for Cancelled<'_> {
    fn drop(&mut self) {
        if let Some(waker_id) = self.waker_id {
            let waker = lock(&self.token.0.wakers).remove(waker_id);
            drop(waker);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    #[test]
    fn dropped_waits_remove_their_wakers() {
        let token = CancelToken::new();
        for _ in 0..10 {
            let mut wait = Box::pin(token.cancelled());
            assert!(wait.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert!(lock(&token.0.wakers).take().is_empty());
        token.cancel();
        pollster::block_on(token.cancelled());
    }
}
