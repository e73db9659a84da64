//! What a leader's work can return.

use std::fmt::Display;

/// What the work of [`Leadership::run`](crate::Leadership::run) can return.
///
/// | the work | async `run` returns | if it has dropped the work |
/// |---|---|---|
/// | returns `()` | `Some(())` | `None` |
/// | returns `Ok(value)` | `Ok(Some(value))` | `Ok(None)` |
/// | returns `Err(error)`, which is logged | `Err(error)` | `Ok(None)` |
/// | is an endless loop | | `None` |
///
/// [Blocking work](crate::blocking::Leadership::run) is never dropped, so there `run` returns what the work returned.
#[diagnostic::on_unimplemented(
    message = "a leader's work can't return `{Self}`",
    note = "return `()`, or a `Result` whose error implements `Display`"
)]
pub trait TermReturn: Sized {
    /// What the async `run` returns. An error is on the outside, so that the compiler warns if it is ignored.
    type Output;

    /// Returns the error, if the work has failed.
    #[doc(hidden)]
    fn failure(&self) -> Option<&dyn Display> {
        None
    }

    /// `returned` is `None` if the work was dropped.
    #[doc(hidden)]
    fn into_output(returned: Option<Self>) -> Self::Output;
}

impl TermReturn for () {
    type Output = Option<()>;

    fn into_output(returned: Option<()>) -> Option<()> {
        returned
    }
}

impl TermReturn for ! {
    type Output = Option<!>;

    fn into_output(returned: Option<!>) -> Option<!> {
        returned
    }
}

impl<T, E: Display> TermReturn for Result<T, E> {
    type Output = Result<Option<T>, E>;

    fn failure(&self) -> Option<&dyn Display> {
        self.as_ref().err().map(|error| error as _)
    }

    fn into_output(returned: Option<Self>) -> Self::Output {
        returned.transpose()
    }
}
