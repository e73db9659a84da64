//! A server that many test processes share. `cargo xtask test` starts it once. If the tests are run in another way,
//! each test process starts its own.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use super::{Running, find, missing, start};
use crate::harness;
use crate::needs::SUBSTITUTES;

/// The environment variable with a comma-separated list of the servers whose tests are skipped.
pub const SKIP_VARIABLE: &str = "PILOTMAN_TEST_SKIP";
/// The environment variable with extra directories to search for programs. It has the format of `PATH`, and takes
/// precedence over `PATH`.
pub const SEARCH_VARIABLE: &str = "PILOTMAN_TEST_PATH";

/// A server that many tests use at the same time. A test must not inject faults into it. A test that makes load
/// has the [`LOAD_MARK`](crate::timing::LOAD_MARK) in its name, and then gets a server to itself.
#[derive(Debug, Clone)]
pub struct Shared {
    urls: Vec<String>,
    directory: PathBuf,
}

impl Shared {
    /// Returns the URLs for `Locks::connect`, one for each endpoint.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// Returns the first URL.
    pub fn url(&self) -> &str {
        self.urls.first().map_or("", String::as_str)
    }

    /// Returns the TCP ports in the URLs, in their order.
    pub fn ports(&self) -> Vec<u16> {
        self.urls.iter().flat_map(|url| ports(url)).collect()
    }

    /// Returns the server's directory, which contains its certificates, if any. To get their paths, call
    /// [`Certificates::of`](crate::certificates::Certificates::of).
    pub fn directory(&self) -> &Path {
        &self.directory
    }
}

/// Returns the server with this name: the one that `cargo xtask test` has started, or a new one that lives as long as
/// this process.
///
/// # Errors
///
/// Returns [`Unsupported`](io::ErrorKind::Unsupported) if [`SKIP_VARIABLE`] lists the server. Returns another kind of
/// error if the server is unknown, is not installed, or doesn't start.
pub fn shared(name: &str) -> io::Result<Shared> {
    let kind =
        find(name).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("unknown server {name:?}")))?;
    if !is_available(name) {
        let message = harness::missing_message(name, &format!("this run leaves it out ({SKIP_VARIABLE})"));
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    let [urls_variable, directory_variable] = variable_names(name);
    if let (Ok(urls), Some(directory)) = (env::var(&urls_variable), env::var_os(&directory_variable)) {
        let urls: Vec<String> = urls.split(' ').filter(|url| !url.is_empty()).map(str::to_owned).collect();
        if urls.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{urls_variable} contains no URL")));
        }
        return Ok(Shared { urls, directory: directory.into() });
    }
    // Never dropped: the watchdog (a helper process) kills the servers and removes their data when this process exits.
    static STARTED: Mutex<BTreeMap<&str, Arc<Mutex<Option<Running>>>>> = Mutex::new(BTreeMap::new());
    // The outer lock isn't held while a server starts, so that other servers can start concurrently.
    let slot = STARTED.lock().unwrap_or_else(PoisonError::into_inner).entry(kind.name).or_default().clone();
    let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
    let running = match &mut *slot {
        Some(running) => running,
        empty => {
            let running = start(kind, &search())?;
            running.remove_at_exit()?;
            empty.insert(running)
        }
    };
    Ok(Shared { urls: running.urls().to_vec(), directory: running.directory().to_owned() })
}

/// Returns the [`shared`] server with this name. If its tests are skipped, reports the calling test as skipped
/// and returns `None`.
///
/// # Panics
///
/// If the server isn't available for another reason.
pub fn shared_or_skip(name: &str) -> Option<Shared> {
    (!is_skipped(name)).then(|| shared(name).unwrap_or_else(|error| panic!("server {name} is unavailable: {error}")))
}

/// Returns whether the calling test has to return for lack of this server, and if so reports it as skipped.
pub fn is_skipped(name: &str) -> bool {
    // `cargo xtask test` lists the servers that may be missing. Under plain `cargo test`, any may be.
    let is_skipped = match env::var_os(SKIP_VARIABLE) {
        Some(_) => !is_available(name),
        None => find(name).is_some_and(|kind| !missing(kind, &search()).is_empty()),
    };
    if is_skipped {
        harness::skip(&format!("needs {name}"));
    }
    is_skipped
}

/// Returns whether this run may use the server. Unlike [`is_skipped`], it reports nothing.
pub fn is_available(name: &str) -> bool {
    !env::var(SKIP_VARIABLE).is_ok_and(|list| list.split(',').any(|skipped| skipped.trim() == name))
}

/// Returns the environment variables that point [`shared`] to a running server.
pub fn variables(name: &str, server: &Running) -> [(String, OsString); 2] {
    let [urls, directory] = variable_names(name);
    [(urls, server.urls().join(" ").into()), (directory, server.directory().into())]
}

fn variable_names(name: &str) -> [String; 2] {
    let urls = format!("PILOTMAN_TEST_SERVER_{}", name.to_ascii_uppercase().replace('-', "_"));
    let directory = format!("{urls}_DIR");
    [urls, directory]
}

/// Returns the directories to search before `PATH`: those in [`SEARCH_VARIABLE`], and those that
/// `cargo xtask test --install` created in this binary's build directory.
pub fn search() -> Vec<PathBuf> {
    let mut directories: Vec<PathBuf> =
        env::var_os(SEARCH_VARIABLE).map(|list| env::split_paths(&list).collect()).unwrap_or_default();
    if let Ok(program) = env::current_exe() {
        // Either file marks Cargo's build directory. Look for both, because Cargo writes `CACHEDIR.TAG` only if it
        // creates the directory itself.
        let is_build = |path: &&Path| ["CACHEDIR.TAG", ".rustc_info.json"].iter().any(|file| path.join(file).exists());
        let build = program.ancestors().find(is_build);
        directories.extend(build.into_iter().flat_map(installed_in));
    }
    directories
}

/// Returns where `cargo xtask test --install` puts programs under `build`. The directories hold npm executables,
/// conda-forge packages, npm libraries and the programs of the [`SUBSTITUTES`], in that order.
pub fn installed_in(build: &Path) -> Vec<PathBuf> {
    let substitutes = SUBSTITUTES.iter().map(|substitute| format!("conda/{}/bin", substitute.conda.replace('=', "-")));
    let directories = ["npm/node_modules/.bin", "conda", "npm/node_modules"].map(str::to_owned);
    directories.into_iter().chain(substitutes).map(|directory| build.join(directory)).collect()
}

fn ports(url: &str) -> Vec<u16> {
    let hosts = url.split_once("://").map_or(url, |(_, rest)| rest);
    let hosts = hosts.split(['/', '?']).next().unwrap_or(hosts);
    // The part before the last @ is a user and a password.
    let hosts = hosts.rsplit('@').next().unwrap_or(hosts);
    hosts.split(',').filter_map(|host| host.rsplit_once(':')?.1.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_parsed_from_every_url_form() {
        assert_eq!(ports("redis://127.0.0.1:6379"), [6379]);
        assert_eq!(ports("rediss://locker:a:b@127.0.0.1:7000/0?lease=5s"), [7000]);
        assert_eq!(ports("redis-sentinel://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3/mymaster"), [1, 2, 3]);
        assert!(ports("memory://").is_empty());
    }

    #[test]
    fn an_unknown_server_is_an_error() {
        assert_eq!(shared("redix").unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }

    #[test]
    fn variables_are_named_after_the_server() {
        assert_eq!(variable_names("redis-tls")[0], "PILOTMAN_TEST_SERVER_REDIS_TLS");
    }
}
