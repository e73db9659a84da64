//! The connection of a subcommand that only queries or administers the backend.

use std::ops::Deref;
use std::time::Duration;

use pilotman::backend::Finding;
use pilotman::blocking::Locks;
use pilotman::unstable::LocksExt;

use super::describe;
use crate::args::Kind;
use crate::output::say;

/// How long closing may wait for a silent server.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A `Locks` handle that is closed when dropped, so that sessions end on every exit path.
#[derive(Debug)]
pub(crate) struct Connection {
    locks: Locks,
    /// The warnings that have been printed.
    reported: Vec<Finding>,
}

impl Connection {
    /// Prints the backend's warnings that are new since the last call, such as what a listing has skipped.
    pub(crate) fn report_warnings(&mut self) {
        for warning in self.locks.as_async().warnings() {
            if !self.reported.contains(&warning) {
                say(&format!("warning: {}", describe(&warning)));
                self.reported.push(warning);
            }
        }
    }

    /// Switches to physical names if the command line asks for them.
    pub(crate) fn with_name_mode(mut self, kind: Kind) -> Self {
        if kind.physical {
            self.locks = Locks::from(self.locks.as_async().with_physical_names());
        }
        self
    }
}

impl From<Locks> for Connection {
    fn from(locks: Locks) -> Self {
        Self { locks, reported: Vec::new() }
    }
}

impl Deref for Connection {
    type Target = Locks;

    fn deref(&self) -> &Locks {
        &self.locks
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // These subcommands hold no lock, so there is nothing to report.
        self.locks.close_and_report(CLOSE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_the_connection_closes_the_locks() {
        let locks = Locks::from(pilotman::Locks::memory());
        let fail = || -> Option<()> {
            let _connection = Connection::from(locks.clone());
            None
        };
        assert_eq!(fail(), None);
        assert_eq!(locks.mutex("a").try_acquire().unwrap_err().kind(), pilotman::ErrorKind::Closed);
    }
}
