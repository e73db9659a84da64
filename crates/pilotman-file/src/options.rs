//! The options of the file backend.

use std::path::PathBuf;

use pilotman_core::NameRule;

/// Options for a [`FileBackend`](crate::FileBackend).
///
/// ```
/// use pilotman_core::NameRule;
/// use pilotman_file::FileOptions;
///
/// let options = FileOptions::new("/var/lib/myjob/locks").names(NameRule::Strict).record_holder(true);
/// assert!(!options.shared);
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct FileOptions {
    /// The directory of the lock files. The first acquire creates it with mode 0700 if it is missing. A relative path
    /// is resolved when the backend is created.
    pub directory: PathBuf,
    /// How names are mapped to file names. Default: [`NameRule::DotNet`].
    pub names: NameRule,
    /// Whether several users share the directory. If not, the backend rejects a directory that others can write to, and
    /// lock files that other users own. Default: `false`.
    pub shared: bool,
    /// Whether holders of a mutex, a write lock or a permit record who they are in a file next to the lock. This costs
    /// a few writes for each hold. Default: `false`.
    pub record_holder: bool,
    /// The command stored in the holder record. `None` means the name of this program. Everybody who can read the
    /// directory can read the record, so leave out secrets.
    pub holder_command: Option<String>,
    /// Whether each fencing token is flushed to the disk before its guard is returned, for a machine whose clock may
    /// go back in a power failure. Default: `false`.
    pub durable_tokens: bool,
    /// The percentage of time that a contended mutex is left free, so that polling programs can acquire it. The range
    /// is 1 to 90. Default: 0, which never leaves a mutex free.
    pub leave_free: u32,
}

impl FileOptions {
    /// Returns the default options for this directory.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            names: NameRule::DotNet,
            shared: false,
            record_holder: false,
            holder_command: None,
            durable_tokens: false,
            leave_free: 0,
        }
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

    /// Sets [`record_holder`](Self::record_holder).
    #[must_use]
    pub fn record_holder(mut self, record: bool) -> Self {
        self.record_holder = record;
        self
    }

    /// Sets [`holder_command`](Self::holder_command).
    #[must_use]
    pub fn holder_command(mut self, command: impl Into<String>) -> Self {
        self.holder_command = Some(command.into());
        self
    }

    /// Sets [`durable_tokens`](Self::durable_tokens).
    #[must_use]
    pub fn durable_tokens(mut self, durable: bool) -> Self {
        self.durable_tokens = durable;
        self
    }

    /// Sets [`leave_free`](Self::leave_free).
    #[must_use]
    pub fn leave_free(mut self, percent: u32) -> Self {
        self.leave_free = percent;
        self
    }
}
