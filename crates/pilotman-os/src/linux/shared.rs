//! The state that all locks of one backend share.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use pilotman_core::backend::{BackendError, Environment};
use pilotman_core::clock::{Clock, SystemClock};
use pilotman_core::random::{Random, SystemRandom};
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Result};

use super::join::join;
use super::layout::LABEL_BYTES;
use super::process::{Process, now};
use super::removed;
use super::stalled_owner::StalledOwners;
use super::table::TablePath;
use crate::OsOptions;
use crate::options::Scope;

/// The default directory of the table.
const DEFAULT_DIRECTORY: &str = "/dev/shm";
/// How often a blocked caller checks whether another process has finished resetting the table.
const RESET_CHECK_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) struct Shared {
    pub(crate) options: OsOptions,
    pub(crate) location: TablePath,
    environment: OnceLock<Environment>,
    /// The joined tables: first any replaced ones that still contain holds, then the current one.
    joined: Mutex<Vec<Arc<Process>>>,
    /// Times another process's reset of the table across attempts, as if the whole table were a single bucket.
    reset: StalledOwners,
}

impl Shared {
    pub(crate) fn new(options: OsOptions) -> Result<Self> {
        let refuse = |what: &str| {
            Err(Error::misconfigured(format!("{what} is only supported on Windows"))
                .with_backend("os")
                .with_advice("omit it on this system"))
        };
        if options.dotnet_compatible {
            return refuse("the option dotnet_compatible");
        }
        if options.security.is_some() {
            return refuse("the option security");
        }
        if options.scope != Scope::Machine {
            return refuse("the option scope");
        }
        let directory = options.directory.as_deref().unwrap_or(Path::new(DEFAULT_DIRECTORY));
        let location = TablePath::new(directory, options.shared).map_err(|error| error.with_backend("os"))?;
        Ok(Self {
            options,
            location,
            environment: OnceLock::new(),
            joined: Mutex::default(),
            reset: StalledOwners::default(),
        })
    }

    pub(crate) fn start(&self, environment: Environment) {
        if self.environment.set(environment).is_err() {
            logs::warn!("an os backend was started twice; it keeps its first environment");
        }
    }

    pub(crate) fn environment(&self) -> Option<&Environment> {
        self.environment.get()
    }

    pub(crate) fn clock(&self) -> Arc<dyn Clock> {
        self.environment.get().map_or_else(|| Arc::new(SystemClock::new()) as _, |known| known.clock.clone())
    }

    pub(crate) fn random(&self) -> u64 {
        self.environment.get().map_or_else(|| SystemRandom::new().next(), |known| known.random.next())
    }

    /// Returns this process's membership in the current table, joining the table first if necessary. Blocks while
    /// another process resets the table.
    pub(crate) fn join_table(&self) -> Result<Arc<Process>> {
        loop {
            match self.try_join_table()? {
                Some(process) => return Ok(process),
                None => std::thread::sleep(RESET_CHECK_INTERVAL),
            }
        }
    }

    /// Like [`join_table`](Self::join_table), but returns `None` instead of blocking. Both fail once a reset has lasted
    /// [`STALL_TIMEOUT`](super::stalled_owner::STALL_TIMEOUT), which allows for a slow disk just after boot.
    pub(crate) fn try_join_table(&self) -> Result<Option<Arc<Process>>> {
        let mut joined = lock(&self.joined);
        if let Some(last) = joined.last().filter(|last| last.is_this_process() && last.is_current(now())) {
            return Ok(Some(last.clone()));
        }
        joined.retain(|process| process.is_this_process() && process.has_holds_or_waits());
        let Some(process) = join(&self.location)? else {
            return if self.reset.record(0, 0, Instant::now()) { Ok(None) } else { Err(self.reset_error()) };
        };
        self.reset.clear(0);
        if let Some(environment) = self.environment().filter(|environment| !environment.labels.as_str().is_empty()) {
            process.member().set_labels(environment.labelled("", LABEL_BYTES + 1).trim_start());
        }
        joined.push(process.clone());
        Ok(Some(process))
    }

    /// Makes the next join check that the current table still exists, even if the last check is recent.
    pub(crate) fn recheck_table(&self) {
        if let Some(current) = lock(&self.joined).last() {
            current.recheck();
        }
    }

    /// Fails if the last try to join the table found another process resetting it.
    pub(crate) fn check_no_reset(&self) -> Result<()> {
        if self.reset.is_empty() { Ok(()) } else { Err(self.reset_error()) }
    }

    fn reset_error(&self) -> Error {
        let path = self.location.path.display();
        Error::rejected(format!("another process is resetting {path}, or it has just been removed"))
    }

    /// Calls `work` with each table that might contain holds, newest first, until `work` returns `Some`.
    pub(crate) fn find_in_tables<T>(&self, mut work: impl FnMut(&Process) -> Result<Option<T>>) -> Result<Option<T>> {
        let (newest, older) = {
            let joined = lock(&self.joined);
            let mut not_inherited = joined.iter().rev().filter(|process| process.is_this_process());
            let newest = not_inherited.next().cloned();
            // Usually there is no other table, and so no allocation.
            (newest, not_inherited.cloned().collect::<Vec<_>>())
        };
        // An error with one table must not hide what is in another.
        let mut first_error = None;
        for process in newest.into_iter().chain(older) {
            match work(&process) {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        first_error.map_or(Ok(None), Err)
    }

    /// Like [`join_table`](Self::join_table), but returns `None` instead of creating a table that nobody has used.
    pub(crate) fn join_existing_table(&self) -> Result<Option<Arc<Process>>> {
        let is_missing = matches!(rustix::fs::lstat(&self.location.path), Err(rustix::io::Errno::NOENT));
        if is_missing && removed::open_all(&self.location).is_empty() {
            return Ok(None);
        }
        self.join_table().map(Some)
    }

    /// Returns the removed tables that still have holds, and then the current one if it exists.
    pub(crate) fn tables_with_holds(&self) -> Result<Vec<Arc<Process>>> {
        let Some(current) = self.join_existing_table()? else { return Ok(Vec::new()) };
        let mut tables = current.removed.with_holds();
        tables.push(current);
        Ok(tables)
    }
}
