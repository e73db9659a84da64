//! Awaits the requests of one acquire or release, which has at most one for each node.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::Stream;
use pilotman_core::backend::BoxFuture;

/// Yields the replies as they arrive. Each wakeup polls all requests: with so few, that costs less than the wakers and
/// allocations with which `FuturesUnordered` tells them apart.
pub(super) struct InFlight<T>(Vec<BoxFuture<'static, T>>);

impl<T> InFlight<T> {
    pub(super) fn push(&mut self, request: BoxFuture<'static, T>) {
        self.0.push(request);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

impl<T> Default for InFlight<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T> Stream for InFlight<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        for index in 0..self.0.len() {
            if let Poll::Ready(reply) = self.0[index].as_mut().poll(cx) {
                drop(self.0.remove(index));
                return Poll::Ready(Some(reply));
            }
        }
        if self.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}
