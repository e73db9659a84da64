//! What a backend says about a failure, so that the engine can react to it.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use super::Error;
use crate::{Votes, redact};

/// What a failed operation has changed at the server. [`Error::has_no_effect`] shows it to the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Nothing. Claim this only if it is certain: the engine then doesn't [abandon](crate::backend::Backend::abandon)
    /// the attempt, so a grant would stay until its lease or session ends.
    None,
    /// It may have changed something, or may still do so.
    Unknown,
}

impl Effect {
    /// Returns `None` if `has_no_effect`, and otherwise `Unknown`.
    pub const fn none_if(has_no_effect: bool) -> Self {
        if has_no_effect { Self::None } else { Self::Unknown }
    }
}

/// The causes that pilotman treats differently from others of the same [kind](crate::ErrorKind).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cause {
    /// Nothing is known to have failed. The answer only didn't come in time.
    Silence,
    /// The server refused the lock, perhaps because of this client's own request. That passes.
    Unsettled,
    /// The lock had room, but so many processes wrote its record that this one lost every race.
    Crowded,
    /// The server is up, but the client can get no further connection until one of its own is free.
    PoolFull,
    /// The server is a replica, or a primary that has not been opened for writes yet.
    ReadOnly,
    /// Like `ReadOnly`, but this client has had a session at that address. So a failover is the likely reason.
    OldPrimary,
    /// The server has become read-only during a wait, so its grant was given back. The wait goes on until a writable
    /// server answers.
    Demoted,
    /// No write was sent, because the server's commits wait for a standby.
    StuckCommit,
    /// The server answers, but the call has run out of time behind other calls of its process.
    OwnRequests,
}

/// The constructors and setters of [`Error`] that only backends need.
///
/// Choose the constructor of a transient failure by what has become of the request. All four make a retryable
/// `Unavailable` error.
///
/// | the request | constructor | effect |
/// |---|---|---|
/// | never left this process | [`Error::unsent`](Self::unsent) | none |
/// | was turned down | [`Error::rejected`](Self::rejected) | none |
/// | got no answer in time | [`Error::unanswered`](Self::unanswered) | unknown |
/// | failed in any other way, such as a broken connection | [`Error::unavailable`] | unknown |
///
/// Each setter changes one fact, so their order doesn't matter.
pub trait BackendError: Sized {
    /// Creates the error for a request that was never sent, for example because no connection could be opened.
    fn unsent(message: impl Into<Cow<'static, str>>) -> Self;

    /// Creates the error for a request that has changed nothing, because the server or the system has turned it down.
    fn rejected(message: impl Into<Cow<'static, str>>) -> Self;

    /// Creates the error for a request whose answer didn't come in time.
    fn unanswered(message: impl Into<Cow<'static, str>>) -> Self;

    /// Creates the error for a call that found room on a lock, but no moment to take it.
    fn crowded() -> Self;

    /// Sets the effect, if the operation as a whole differs from the request that failed. For example, a failed login
    /// has no effect on the lock, but an attempt whose second request is rejected may have one.
    #[must_use]
    fn with_effect(self, effect: Effect) -> Self;

    /// Sets the cause.
    #[must_use]
    fn with_cause(self, cause: Cause) -> Self;

    /// Lets pilotman repeat the request within its call, after at least this pause. `None` forbids that.
    #[must_use]
    fn with_retry_after(self, pause: Option<Duration>) -> Self;

    /// Prefixes the message with the affected component, such as one node of a quorum.
    #[must_use]
    fn with_part(self, part: &str) -> Self;

    /// Adds the votes of a quorum.
    #[must_use]
    fn with_votes(self, votes: Votes) -> Self;

    /// Returns the cause, if one was set.
    fn known_cause(&self) -> Option<Cause>;

    /// Returns the shortest pause before the request may be repeated within its call, or `None` if it may not.
    fn retry_after(&self) -> Option<Duration>;

    /// Returns whether the answer only didn't come in time.
    fn is_silent(&self) -> bool {
        self.known_cause() == Some(Cause::Silence)
    }

    /// Returns whether the server was read-only.
    fn is_read_only(&self) -> bool {
        matches!(self.known_cause(), Some(Cause::ReadOnly | Cause::OldPrimary))
    }
}

impl BackendError for Error {
    fn unsent(message: impl Into<Cow<'static, str>>) -> Self {
        Self::unavailable(message).with_effect(Effect::None)
    }

    fn rejected(message: impl Into<Cow<'static, str>>) -> Self {
        Self::unavailable(message).with_effect(Effect::None)
    }

    fn unanswered(message: impl Into<Cow<'static, str>>) -> Self {
        Self::unavailable(message).with_cause(Cause::Silence)
    }

    fn crowded() -> Self {
        Self::unavailable("too many processes use the lock at once")
            .with_cause(Cause::Crowded)
            .with_advice("wait longer, use a longer lease, or spread the work over more names")
    }

    fn with_effect(mut self, effect: Effect) -> Self {
        self.inner_mut().no_effect = effect == Effect::None;
        self
    }

    fn with_cause(mut self, cause: Cause) -> Self {
        self.inner_mut().cause = Some(cause);
        self
    }

    fn with_retry_after(mut self, pause: Option<Duration>) -> Self {
        self.inner_mut().retry_after = pause;
        self
    }

    fn with_part(mut self, part: &str) -> Self {
        let message = format!("{part}: {}", self.0.message);
        self.inner_mut().message = redact::message(message).into();
        self
    }

    fn with_votes(mut self, votes: Votes) -> Self {
        self.inner_mut().votes = Some(Arc::new(votes));
        self
    }

    fn known_cause(&self) -> Option<Cause> {
        self.0.cause
    }

    fn retry_after(&self) -> Option<Duration> {
        self.0.retry_after
    }
}
