//! The servers that tests can start. A backend that needs a new one adds a [`ServerKind`] to [`SERVERS`].
//!
//! Most tests use a [`shared`] server. A test that injects faults starts its own, using the types in the submodules.

#[cfg(unix)]
pub mod azurite;
#[cfg(unix)]
mod curl;
#[cfg(unix)]
pub mod etcd;
#[cfg(unix)]
pub mod kubernetes;
#[cfg(unix)]
pub mod minio;
#[cfg(unix)]
pub mod mongodb;
#[cfg(unix)]
pub mod mysql;
#[cfg(unix)]
mod port;
#[cfg(unix)]
pub mod postgres;
#[cfg(unix)]
pub mod redis;
mod shared;
#[cfg(unix)]
mod template;
#[cfg(unix)]
pub mod zookeeper;

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::needs::{self, Program};
use crate::process::Process;

pub use shared::{
    SEARCH_VARIABLE, SKIP_VARIABLE, Shared, installed_in, is_available, is_skipped, search, shared, shared_or_skip,
    variables,
};
#[cfg(unix)]
pub use template::templates_variable;

/// All known servers.
pub const SERVERS: &[ServerKind] = &[
    #[cfg(unix)]
    redis::DEFAULT,
    #[cfg(unix)]
    redis::TLS,
    #[cfg(unix)]
    redis::SENTINEL,
    #[cfg(unix)]
    redis::CLUSTER,
    #[cfg(unix)]
    redis::OLDEST,
    #[cfg(unix)]
    redis::NEWEST,
    #[cfg(unix)]
    redis::VALKEY,
    #[cfg(unix)]
    redis::QUORUM,
    #[cfg(unix)]
    postgres::DEFAULT,
    #[cfg(unix)]
    postgres::OLDEST,
    #[cfg(unix)]
    postgres::NEWEST,
    #[cfg(unix)]
    postgres::WITH_PGBOUNCER,
    #[cfg(unix)]
    mysql::MARIADB,
    #[cfg(unix)]
    mysql::MYSQL,
    #[cfg(unix)]
    mysql::OLDEST,
    #[cfg(unix)]
    zookeeper::DEFAULT,
    #[cfg(unix)]
    zookeeper::ENSEMBLE,
    #[cfg(unix)]
    zookeeper::OLDEST,
    #[cfg(unix)]
    zookeeper::NEWEST,
    #[cfg(unix)]
    azurite::DEFAULT,
    #[cfg(unix)]
    kubernetes::DEFAULT,
    #[cfg(unix)]
    minio::DEFAULT,
    #[cfg(unix)]
    mongodb::DEFAULT,
    #[cfg(unix)]
    mongodb::STANDALONE,
    #[cfg(unix)]
    mongodb::OLDEST,
    #[cfg(unix)]
    etcd::DEFAULT,
    #[cfg(unix)]
    etcd::CLUSTER,
];

/// A kind of server: its programs, and how to start a temporary one.
#[derive(Clone, Copy)]
pub struct ServerKind {
    /// The name of the server.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The programs that it needs.
    pub programs: &'static [Program],
    /// Starts a server on loopback, with its data in the scratch directory, and returns when it responds.
    pub start: fn(&Scratch) -> io::Result<Started>,
}

impl fmt::Debug for ServerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerKind").field("name", &self.name).field("programs", &self.programs).finish_non_exhaustive()
    }
}

/// The processes and the URLs of a started server.
#[derive(Debug)]
pub struct Started {
    /// The processes of the server.
    pub processes: Vec<Process>,
    /// The URLs for `Locks::connect`, one for each endpoint.
    pub urls: Vec<String>,
}

/// A server's temporary data directory, and the directories in which to look for its programs.
#[derive(Debug)]
pub struct Scratch {
    directory: TempDir,
    search: Vec<PathBuf>,
}

impl Scratch {
    fn new(search: &[PathBuf]) -> io::Result<Self> {
        Ok(Self { directory: tempfile::Builder::new().prefix("pilotman-server-").tempdir()?, search: search.to_vec() })
    }

    /// Returns the data directory. It starts empty, and is removed with the server.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the full path of a program.
    ///
    /// # Errors
    ///
    /// Fails if the program is not installed. The error names the package.
    pub fn program(&self, program: &Program) -> io::Result<PathBuf> {
        needs::find(program, &self.search).ok_or_else(|| not_installed(program))
    }
}

/// Returns the full path of a program or library.
///
/// # Errors
///
/// Fails if the program is not installed. The error names the package.
pub fn program(program: &Program) -> io::Result<PathBuf> {
    needs::find(program, &search()).ok_or_else(|| not_installed(program))
}

/// Creates a directory for a server that a test owns.
#[cfg(unix)]
fn temp_dir(server_name: &str) -> io::Result<std::sync::Arc<TempDir>> {
    Ok(std::sync::Arc::new(tempfile::Builder::new().prefix(&format!("pilotman-{server_name}-")).tempdir()?))
}

fn not_installed(program: &Program) -> io::Error {
    let advice = format!("install the package {}, or pass `--install` to `cargo xtask test`", program.package);
    io::Error::new(io::ErrorKind::NotFound, crate::harness::missing_message(program.command, &advice))
}

/// A running server. Dropping this value stops the server and removes its data.
#[derive(Debug)]
pub struct Running {
    // Drop order matters: the processes must exit before their data is removed.
    started: Started,
    scratch: Scratch,
}

impl Running {
    /// Returns the URLs for `Locks::connect`, one for each endpoint.
    pub fn urls(&self) -> &[String] {
        &self.started.urls
    }

    /// Returns the processes, to freeze or kill them.
    pub fn processes(&mut self) -> &mut [Process] {
        &mut self.started.processes
    }

    /// Returns the directory that holds the server's data and logs.
    pub fn directory(&self) -> &Path {
        self.scratch.path()
    }

    /// Makes the watchdog (a helper process) remove the data if this process exits without running destructors.
    fn remove_at_exit(&self) -> io::Result<()> {
        #[cfg(unix)]
        crate::watchdog::remove_at_exit(self.directory())?;
        Ok(())
    }
}

/// Returns the kind of server with this name.
pub fn find(name: &str) -> Option<&'static ServerKind> {
    SERVERS.iter().find(|kind| kind.name == name)
}

/// Returns the programs that a server needs and that are not installed.
pub fn missing(kind: &ServerKind, search: &[PathBuf]) -> Vec<Program> {
    kind.programs.iter().filter(|program| needs::find(program, search).is_none()).copied().collect()
}

/// Starts a server and waits until it responds. Looks for its programs in the `search` directories and in `PATH`.
///
/// # Errors
///
/// Fails if a program is missing, or the server doesn't start. The error contains the end of the server's log.
pub fn start(kind: &ServerKind, search: &[PathBuf]) -> io::Result<Running> {
    let scratch = Scratch::new(search)?;
    let started = (kind.start)(&scratch)?;
    Ok(Running { started, scratch })
}
