//! Options of the backend.

use std::path::PathBuf;

use pilotman_core::NameRule;

/// Options of an [`OsBackend`](crate::OsBackend). Options for another operating system are refused, not ignored.
///
/// ```
/// use pilotman_core::NameRule;
/// use pilotman_os::OsOptions;
///
/// let options = OsOptions::new().names(NameRule::Strict);
/// assert!(!options.shared);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct OsOptions {
    /// How lock names become physical names. Default: [`NameRule::DotNet`].
    pub names: NameRule,
    /// Whether all users of the machine share the locks. Otherwise only this user can open them. Default: `false`.
    pub shared: bool,
    /// Linux: the absolute path of the lock table's directory. Default: `/dev/shm`. A missing directory is created with
    /// mode 0700, or 1777 with [`shared`](Self::shared).
    pub directory: Option<PathBuf>,
    /// Windows: whether the locks are shared by all Windows sessions (`Global\`) or only within the current session
    /// (`Local\`). Default: all sessions.
    pub scope: Scope,
    /// Windows: whether mutexes and semaphores use the kernel objects of the .NET DistributedLock library, so that
    /// holders from both libraries exclude each other. A dead holder's mutex is then freed after 2 to 4 s, or never
    /// while several .NET processes wait for it. Its permit is freed when no process has the semaphore open.
    /// Default: `false`.
    pub dotnet_compatible: bool,
    /// Windows: who can open the objects, as a security descriptor in Microsoft's text form (SDDL). Default: this user,
    /// or every logged-on user with [`shared`](Self::shared).
    pub security: Option<String>,
}

/// Which sessions of a Windows machine share the locks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Scope {
    /// All sessions: `Global\`.
    #[default]
    Machine,
    /// This session: `Local\`.
    Session,
}

impl OsOptions {
    /// Returns the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets [`names`](Self::names).
    #[must_use]
    pub fn names(mut self, rule: NameRule) -> Self {
        self.names = rule;
        self
    }

    /// Sets [`shared`](Self::shared).
    #[must_use]
    pub fn shared(mut self, shared: bool) -> Self {
        self.shared = shared;
        self
    }

    /// Sets [`directory`](Self::directory).
    #[must_use]
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Sets [`scope`](Self::scope).
    #[must_use]
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self
    }

    /// Sets [`dotnet_compatible`](Self::dotnet_compatible).
    #[must_use]
    pub fn dotnet_compatible(mut self, compatible: bool) -> Self {
        self.dotnet_compatible = compatible;
        self
    }

    /// Sets [`security`](Self::security).
    #[must_use]
    pub fn security(mut self, descriptor: impl Into<String>) -> Self {
        self.security = Some(descriptor.into());
        self
    }
}
