//! Errors: what happened, to which lock, on which backend, and what to do.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::votes::{Vote, Votes};
use crate::{LossReason, redact};

mod backend;

pub use backend::{BackendError, Cause, Effect};

/// The result of the operations of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an [`Error`], which says what the caller can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Others held the lock until the timeout. Try again later.
    TimedOut,
    /// The hold ended before its release. Stop the protected work.
    Lost,
    /// The backend can't be reached, or is currently refusing requests. [`Error::is_retryable`] says whether trying
    /// again can help.
    Unavailable,
    /// Too few nodes of a quorum answered, or too few agreed.
    NoQuorum,
    /// An option, address, permission or credential is wrong. Retrying won't help.
    Misconfigured,
    /// The backend doesn't support this operation. Check its capabilities to find out in advance.
    Unsupported,
    /// The name is not valid.
    InvalidName,
    /// The server found a deadlock and chose this acquire as its victim.
    Deadlock,
    /// A resource rejected a write because a newer holder has already written to that resource. Stop the protected
    /// work.
    Stale,
    /// The [`Locks`](crate::Locks) instance was closed, or is being used in a forked child of the process that created
    /// it.
    Closed,
    /// A blocking wait was ended by its [`CancelToken`](crate::blocking::CancelToken).
    Cancelled,
    /// The work of a [`Job`](crate::Job) has failed, and its error is the [`source`](std::error::Error::source).
    /// Without a source, the job's [tick](crate::Job::tick) has failed or crashed earlier, and was not repeated.
    Failed,
    /// The work of a [`Job`](crate::Job) reached its [time limit](crate::Job::at_most). Part or all of it may be done.
    Overran,
    /// A bug in this library, or an invalid response from the server.
    Internal,
}

impl ErrorKind {
    /// Returns the stable lower-case name used in logs and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::TimedOut => "timed_out",
            Self::Lost => "lost",
            Self::Unavailable => "unavailable",
            Self::NoQuorum => "no_quorum",
            Self::Misconfigured => "misconfigured",
            Self::Unsupported => "unsupported",
            Self::InvalidName => "invalid_name",
            Self::Deadlock => "deadlock",
            Self::Stale => "stale",
            Self::Closed => "closed",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
            Self::Overran => "overran",
            Self::Internal => "internal",
        }
    }
}

/// An error from a lock operation.
///
/// Errors are cheap to clone and never contain secrets. The message includes the lock, the backend and any advice. Use
/// [`kind`](Self::kind) to decide how to react, and [`has_no_effect`](Self::has_no_effect) to check whether the
/// operation is known to have changed nothing.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// use std::time::Duration;
///
/// let mutex = locks.mutex("invoice:42");
/// let _guard = mutex.acquire().await?;
/// let error = mutex.acquire_timeout(Duration::ZERO).await.unwrap_err();
/// assert_eq!(error.kind(), pilotman::ErrorKind::TimedOut);
/// assert!(error.is_retryable() && error.has_no_effect());
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Clone)]
pub struct Error(Arc<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    message: Cow<'static, str>,
    lock: Option<Arc<str>>,
    backend: Option<&'static str>,
    advice: Option<Cow<'static, str>>,
    cause: Option<Cause>,
    retryable: bool,
    retry_after: Option<Duration>,
    no_effect: bool,
    loss: Option<LossReason>,
    votes: Option<Arc<Votes>>,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

impl Error {
    /// Creates an error. `message` says what happened. Leave out the lock and the backend, which are added separately.
    ///
    /// By default, `TimedOut`, `Unavailable`, `NoQuorum` and `Deadlock` are retryable. The operation is assumed to have
    /// had no effect, unless the kind is [`ErrorKind::Unavailable`], [`ErrorKind::NoQuorum`], [`ErrorKind::Lost`],
    /// [`ErrorKind::Failed`], [`ErrorKind::Overran`] or [`ErrorKind::Internal`].
    pub fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        use ErrorKind::*;
        Self(Arc::new(Inner {
            kind,
            message: match message.into() {
                Cow::Owned(text) => redact::message(text).into(),
                literal @ Cow::Borrowed(_) => literal,
            },
            lock: None,
            backend: None,
            advice: None,
            cause: None,
            retryable: matches!(kind, TimedOut | Unavailable | NoQuorum | Deadlock),
            no_effect: !matches!(kind, Unavailable | NoQuorum | Lost | Failed | Overran | Internal),
            retry_after: None,
            loss: None,
            votes: None,
            source: None,
        }))
    }

    /// Creates an [`ErrorKind::Unavailable`] error.
    pub fn unavailable(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Creates an [`ErrorKind::Misconfigured`] error.
    pub fn misconfigured(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Misconfigured, message)
    }

    /// Creates an [`ErrorKind::Unsupported`] error.
    pub fn unsupported(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::Unsupported, message)
    }

    /// Creates an [`ErrorKind::InvalidName`] error.
    pub fn invalid_name(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::InvalidName, message)
    }

    /// Creates an [`ErrorKind::Lost`] error.
    pub fn lost(reason: LossReason) -> Self {
        let mut error = Self::new(ErrorKind::Lost, reason.message());
        error.inner_mut().loss = Some(reason);
        error
    }

    /// Creates the error for a refusal that proves no rival.
    pub(crate) fn unsettled() -> Self {
        Self::unavailable("an earlier request of this client got no answer, and may be what holds the lock")
            .with_cause(Cause::Unsettled)
            .with_advice("try again in a few seconds, and check the network and the server's load")
    }

    /// Keeps the message, which explains a delay, for a call that has timed out with its request still under way.
    pub(crate) fn into_timeout(self) -> Self {
        self.with_cause(Cause::Silence).with_effect(Effect::Unknown)
    }

    pub(crate) fn is_old_primary(&self) -> bool {
        self.known_cause() == Some(Cause::OldPrimary)
    }

    /// Returns the same error as a retryable `Unavailable`.
    pub(crate) fn into_outage(mut self) -> Self {
        self.inner_mut().kind = ErrorKind::Unavailable;
        self.retryable(true)
    }

    /// Takes the message and the advice of `other`, and keeps the rest.
    pub(crate) fn reworded(mut self, other: &Self) -> Self {
        let inner = self.inner_mut();
        inner.message.clone_from(&other.0.message);
        inner.advice.clone_from(&other.0.advice);
        self
    }

    fn inner_mut(&mut self) -> &mut Inner {
        Arc::make_mut(&mut self.0)
    }

    /// Sets the lock name, unless it is already set. Long names are truncated for display.
    #[must_use]
    pub fn with_lock(mut self, lock: &str) -> Self {
        if self.0.lock.is_none() {
            self.inner_mut().lock = Some(lock.into());
        }
        self
    }

    /// Sets the backend, unless it is already set.
    #[must_use]
    pub fn with_backend(mut self, backend: &'static str) -> Self {
        if self.0.backend.is_none() {
            self.inner_mut().backend = Some(backend);
        }
        self
    }

    /// Adds advice: what the reader can do.
    #[must_use]
    pub fn with_advice(mut self, advice: impl Into<Cow<'static, str>>) -> Self {
        self.inner_mut().advice = Some(advice.into());
        self
    }

    /// Adds the cause. If it shows a URL with credentials, a masked copy of its text takes its place. It must not
    /// contain any other secret.
    ///
    /// If the cause is a lack of file descriptors, a `Misconfigured` error becomes a retryable `Unavailable` one: the
    /// file that couldn't be opened may be fine.
    #[must_use]
    pub fn with_source(self, source: impl std::error::Error + Send + Sync + 'static) -> Self {
        self.with_boxed_source(Box::new(source))
    }

    /// Like [`Self::with_source`]. The cause is what the box contains, so that callers can downcast it.
    pub(crate) fn with_boxed_source(mut self, source: Box<dyn std::error::Error + Send + Sync>) -> Self {
        let inner = self.inner_mut();
        if inner.kind == ErrorKind::Misconfigured && is_out_of_descriptors(&*source) {
            inner.kind = ErrorKind::Unavailable;
            inner.retryable = true;
        }
        inner.source = Some(redact::source(source));
        self
    }

    /// Sets whether trying again can help.
    #[must_use]
    pub fn retryable(mut self, retryable: bool) -> Self {
        self.inner_mut().retryable = retryable;
        self
    }

    /// Returns the kind, which says what the caller can do.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Returns whether trying again can help.
    pub fn is_retryable(&self) -> bool {
        self.0.retryable
    }

    /// Returns whether the backend is temporarily down or unreachable.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_retryable() && matches!(self.kind(), ErrorKind::Unavailable | ErrorKind::NoQuorum)
    }

    /// Returns whether an acquire on a quorum failed because nodes are quarantined, although enough of them are up. A
    /// quarantine ends by itself, so a later attempt can succeed.
    pub fn is_quarantine(&self) -> bool {
        let Some(votes) = self.votes().filter(|_| self.kind() == ErrorKind::NoQuorum) else { return false };
        let mut up = votes.nodes.iter().filter(|node| !matches!(node.vote, Vote::Failed(_)));
        up.clone().count() >= votes.needed && up.any(|node| matches!(node.vote, Vote::SetAside))
    }

    /// Returns whether the operation is known to have changed nothing at the backend.
    pub fn has_no_effect(&self) -> bool {
        self.0.no_effect
    }

    /// Returns the name of the lock.
    pub fn lock(&self) -> Option<&str> {
        self.0.lock.as_deref()
    }

    /// Returns the backend, such as `"file"`.
    pub fn backend(&self) -> Option<&'static str> {
        self.0.backend
    }

    /// Returns the advice.
    pub fn advice(&self) -> Option<&str> {
        self.0.advice.as_deref()
    }

    /// Returns why the hold was lost, for an [`ErrorKind::Lost`] error.
    pub fn loss(&self) -> Option<&LossReason> {
        self.0.loss.as_ref()
    }

    /// Returns the votes of the nodes, if an acquire on a quorum failed.
    pub fn votes(&self) -> Option<&Votes> {
        self.0.votes.as_deref()
    }
}

/// Returns whether the error or one of its causes is `ENFILE` or `EMFILE`.
fn is_out_of_descriptors(error: &(dyn std::error::Error + 'static)) -> bool {
    let code = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::raw_os_error);
    cfg!(unix) && matches!(code, Some(23 | 24)) || error.source().is_some_and(is_out_of_descriptors)
}

/// Formats a duration for a message, exactly: `500ms`, `90s`, `1 hour 30 minutes`, `8 days`.
pub fn spell_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 120 {
        return format!("{duration:?}");
    }
    let rest = Duration::new(seconds % 60, duration.subsec_nanos()).as_secs_f64();
    let whole = [(seconds / 86_400, "day"), (seconds / 3_600 % 24, "hour"), (seconds / 60 % 60, "minute")];
    let parts = whole.map(|(count, unit)| (count.to_string(), unit)).into_iter().chain([(rest.to_string(), "second")]);
    let spell = |(count, unit): (String, &str)| format!("{count} {unit}{}", if count == "1" { "" } else { "s" });
    parts.filter(|(count, _)| count != "0").map(spell).collect::<Vec<_>>().join(" ")
}

/// Returns an error's message, followed by those of its causes that it doesn't include already.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |cause| cause.source()) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {}", redact::message(cause));
        }
    }
    text
}

/// Returns the first 80 characters of a name, with control characters escaped.
pub(crate) fn printable_name(name: &str) -> String {
    let mut shown: String = name.chars().take(80).flat_map(char::escape_debug).collect();
    if name.chars().nth(80).is_some() {
        shown.push('…');
    }
    shown
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = &*self.0;
        if let Some(lock) = &inner.lock {
            write!(f, "lock '{}'", printable_name(lock))?;
            if let Some(backend) = inner.backend {
                write!(f, " ({backend})")?;
            }
            f.write_str(": ")?;
        } else if let Some(backend) = inner.backend {
            write!(f, "{backend}: ")?;
        }
        f.write_str(&inner.message)?;
        if let Some(source) = &inner.source {
            write!(f, ": {source}")?;
        }
        if let Some(votes) = &inner.votes {
            write!(f, ": {votes}")?;
        }
        if let Some(advice) = &inner.advice {
            write!(f, "; {advice}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Error")
            .field("kind", &self.0.kind)
            .field("message", &format_args!("{self}"))
            .field("retryable", &self.0.retryable)
            .field("no_effect", &self.0.no_effect)
            .finish()
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_includes_lock_backend_cause_and_advice() {
        let error = Error::unavailable("can't create the lock file")
            .with_source(std::io::Error::other("disk full"))
            .with_advice("free some space")
            .with_lock("nightly")
            .with_backend("file");
        assert_eq!(error.to_string(), "lock 'nightly' (file): can't create the lock file: disk full; free some space");
        assert!(error.is_retryable() && !error.has_no_effect());
    }

    #[test]
    fn lock_name_is_truncated_and_escaped() {
        let error = Error::invalid_name("too long").with_lock(&format!("\u{1b}[2J{}", "x".repeat(500)));
        assert!(error.to_string().len() < 200);
        assert!(!error.to_string().contains('\u{1b}'));
    }
}
