//! Spans that survive a panic of the subscriber, which `tracing` calls to create, enter, leave and close each of them.

use std::pin::Pin;
use std::task::{Context, Poll};

use super::shield;

/// Creates a [`Span`] at the level `DEBUG`. The arguments are those of `tracing`'s macro.
macro_rules! debug_span {
    ($($span:tt)+) => {
        $crate::logs::Span::new(|| $crate::logs::tracing::debug_span!($($span)+))
    };
}
pub(crate) use debug_span;

pub(crate) struct Span(Shielded<tracing::Span>);

impl Span {
    pub(crate) fn new(create: impl FnOnce() -> tracing::Span) -> Self {
        Self(Shielded(shield(create)))
    }

    pub(super) fn current() -> Self {
        Self::new(tracing::Span::current)
    }

    /// Runs `future` in this span.
    pub(crate) fn around<F: Future>(self, future: F) -> Instrumented<F> {
        Instrumented { future: Some(future), span: self }
    }

    /// Stays in the span until the returned value is dropped.
    pub(super) fn enter(&self) -> Option<Shielded<tracing::span::Entered<'_>>> {
        let span = self.0.0.as_ref()?;
        let entered = shield(|| span.enter());
        if entered.is_none() {
            // Some layers may have entered the span before one panicked. They would stay in it for good.
            shield(|| span.with_subscriber(|(id, subscriber)| subscriber.exit(id)));
        }
        Some(Shielded(entered))
    }
}

/// A value whose destructor calls the subscriber.
pub(super) struct Shielded<T>(Option<T>);

impl<T> Drop for Shielded<T> {
    fn drop(&mut self) {
        shield(|| drop(self.0.take()));
    }
}

pin_project_lite::pin_project! {
    /// A future that is polled and dropped in a span. Its own panics pass through.
    pub(crate) struct Instrumented<F> {
        // `None` only during the drop.
        #[pin]
        future: Option<F>,
        span: Span,
    }

    impl<F> PinnedDrop for Instrumented<F> {
        fn drop(this: Pin<&mut Self>) {
            let mut this = this.project();
            let _in_span = this.span.enter();
            this.future.set(None);
        }
    }
}

impl<F: Future> Future for Instrumented<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let _in_span = this.span.enter();
        this.future.as_pin_mut().expect("the future is present until the drop").poll(cx)
    }
}
