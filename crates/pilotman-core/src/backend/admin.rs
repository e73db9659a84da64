//! The extensions through which operators look at locks, break them and clean up after them.

use std::time::Duration;

use super::{BoxFuture, Finding, Holder, Identity, Inspection, Leftover, Page};
use crate::{Error, Primitive, Result, Target};

/// Whether an extension works, as the backend is configured.
///
/// Only [`Always`](Self::Always) claims the capability. The engine calls the extension in each case, so that its error
/// can say what is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// It works on a server with default settings.
    Always,
    /// It depends on the server's settings, so only a call can tell.
    DependsOnServer,
    /// The backend's options or the operating system rule it out.
    Never,
}

impl From<bool> for Support {
    fn from(is_supported: bool) -> Self {
        if is_supported { Self::Always } else { Self::Never }
    }
}

/// Tells who holds a lock.
pub trait Inspect: Sync {
    /// Returns the holders of a lock. They include the holders of other primitives with the same name, as far as the
    /// backend can distinguish them.
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>>;

    /// Returns whether one inspection has the holders of the mutex, the reader-writer lock and the semaphore of its name.
    fn shows_all_kinds(&self) -> bool {
        false
    }

    /// Returns `false` if the lock is free, or if one round trip can't tell. The command asks this before it inspects a
    /// mutex or a reader-writer lock, while it holds the other of the two. Override it if [`Self::inspect`] then costs
    /// more than one round trip.
    fn may_be_held<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<bool>> {
        let _ = target;
        Box::pin(async { Ok(true) })
    }
}

/// Which locks a listing needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListFilter {
    /// All that the backend knows, held or not.
    All,
    /// Those with a holder or a waiter. The filter only saves work, so a backend may return others too.
    InUse,
}

/// Lists locks.
pub trait List: Sync {
    /// Returns the page that has this cursor, or the first. A backend that reads all its locks at once returns them
    /// through [`Page::whole`].
    fn list(&self, filter: ListFilter, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>>;

    /// Returns whether listing works.
    fn support(&self) -> Support {
        Support::Always
    }
}

/// Breaks the holds of others.
pub trait ForceRelease: Sync {
    /// Ends the holds of a target, and returns their holders. Fencing tokens must keep increasing.
    ///
    /// `only` comes from [`Inspect::inspect`], and limits the call to the holders that [are among](Holder::is_among)
    /// those. A holder that has acquired the lock since that inspection should keep it.
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>>;

    /// Returns whether a force release works.
    fn support(&self) -> Support {
        Support::Always
    }

    /// Returns whether it ends the holds of all readers or of none, even of those that an inspection doesn't show.
    fn breaks_readers_together(&self) -> bool {
        false
    }
}

/// Removes what unused locks leave behind.
pub trait Prune: Sync {
    /// Removes what was last used at least `older_than` ago, and returns it; a dry run only returns it. It works on the
    /// page that has this cursor, or on the first.
    ///
    /// It must spare held and awaited locks, whatever changes during the call, and anything without which a token could
    /// go back.
    fn prune(
        &self,
        older_than: Duration,
        is_dry_run: bool,
        cursor: Option<String>,
    ) -> BoxFuture<'_, Result<Page<Leftover>>>;

    /// Returns whether pruning works.
    fn support(&self) -> Support {
        Support::Always
    }
}

/// When the command asks for [warnings](Diagnose::warnings).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// It is using the backend. A finding of the severity `Problem` says why requests fail at the moment.
    Running,
    /// It has given up its holds, and is about to exit. Warn if the server may keep a lock for long after that.
    Exiting,
}

/// Finds unsafe setups. Without it, `pilotman doctor` only calls [`Backend::check`](super::Backend::check).
pub trait Diagnose: Sync {
    /// Checks that the backend is configured safely, without changing anything. A check that can't run is reported as a
    /// note, not as an error.
    fn diagnose(&self) -> BoxFuture<'_, Result<Vec<Finding>>>;

    /// Returns what the backend has noticed so far, for the command, which reads no logs. Does no I/O.
    fn warnings(&self, stage: Stage) -> Vec<Finding> {
        let _ = stage;
        Vec::new()
    }
}

/// Says where a backend keeps its locks, and why it lacks some kinds. No method does I/O.
pub trait Describe: Sync {
    /// Says where the locks are, so that a `pilotman run` inside a job recognizes the outer job's locks under another
    /// spelling of the URL. `url` is the address that opened this backend. The default is empty, and the command then
    /// compares whole URLs.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the URL can't be read.
    fn identity(&self, url: &str) -> Result<Identity> {
        let _ = url;
        Ok(Identity::default())
    }

    /// Returns an error that explains why this backend lacks `primitive`, or `None` for the engine's generic error.
    fn unsupported(&self, primitive: Primitive) -> Option<Error> {
        let _ = primitive;
        None
    }
}
