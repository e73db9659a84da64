//! Starts the servers that all tests in a run share.

use std::ffi::OsString;
use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result};
use pilotman_testkit::servers::{self, SEARCH_VARIABLE};
use pilotman_testkit::{BackendNeeds, Running, ServerKind};

/// Servers that run until this is dropped.
#[derive(Debug)]
pub(super) struct Servers {
    running: Vec<(&'static str, Running)>,
    search_path: Vec<PathBuf>,
}

/// Returns the distinct servers that these backends need, excluding skipped ones. If `full` is set, also includes
/// the servers that only the full test tier needs.
pub(super) fn needed(backends: &[&BackendNeeds], full: bool, skipped: &[String]) -> Vec<&'static ServerKind> {
    let mut kinds: Vec<&'static ServerKind> = Vec::new();
    for kind in backends.iter().flat_map(|needs| needs.servers_of(full)).filter_map(servers::find) {
        let is_skipped = skipped.iter().any(|name| name == kind.name);
        if !is_skipped && kinds.iter().all(|other| other.name != kind.name) {
            kinds.push(kind);
        }
    }
    kinds
}

impl Servers {
    /// Starts the servers in parallel and waits until each answers.
    ///
    /// # Errors
    ///
    /// Fails if a server doesn't start. In that case, the other servers are stopped.
    pub(super) fn start(kinds: &[&'static ServerKind], search_path: Vec<PathBuf>) -> Result<Self> {
        if !kinds.is_empty() {
            let names: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
            eprintln!("starting servers: {}", names.join(", "));
        }
        let started: Vec<Result<(&'static str, Running)>> = thread::scope(|scope| {
            let search_path = &search_path;
            let starts: Vec<_> =
                kinds.iter().map(|kind| (kind.name, scope.spawn(move || servers::start(kind, search_path)))).collect();
            let done = starts.into_iter().map(|(name, start)| match start.join() {
                Ok(running) => running.map(|running| (name, running)).with_context(|| format!("cannot start {name}")),
                Err(panic) => std::panic::resume_unwind(panic),
            });
            done.collect()
        });
        Ok(Self { running: started.into_iter().collect::<Result<_>>()?, search_path })
    }

    /// Returns the environment variables that point tests to the servers' programs.
    ///
    /// # Errors
    ///
    /// Fails if the program directories can't be joined into a `PATH`-style list.
    pub(super) fn environment(&self) -> Result<Vec<(String, OsString)>> {
        let search_path =
            std::env::join_paths(&self.search_path).context("cannot add the build directory to the search path")?;
        Ok(vec![(SEARCH_VARIABLE.to_owned(), search_path)])
    }

    /// Returns the environment variables that point tests to these servers. Without them, a test starts its own.
    pub(super) fn variables(&self) -> Vec<(String, OsString)> {
        self.running.iter().flat_map(|(name, running)| servers::variables(name, running)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_testkit::needs;

    #[test]
    fn needed_servers_exclude_duplicates_and_skips() {
        let Some(needs) = needs::of("redis").filter(|needs| !needs.servers.is_empty()) else { return };
        let names = |skipped: &[String]| -> Vec<&str> {
            needed(&[needs, needs], false, skipped).iter().map(|kind| kind.name).collect()
        };
        assert_eq!(names(&[]), needs.servers);
        let skipped = [needs.servers[0].to_owned()];
        assert_eq!(names(&skipped), needs.servers[1..]);
    }

    #[test]
    fn starting_no_servers_is_a_no_op() {
        let servers = Servers::start(&[], vec![PathBuf::from("/some/where")]).unwrap();
        let expected = vec![(SEARCH_VARIABLE.to_owned(), OsString::from("/some/where"))];
        assert_eq!(servers.environment().unwrap(), expected);
    }
}
