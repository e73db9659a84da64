//! Runs PgBouncer in front of a PostgreSQL server.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use tempfile::TempDir;

use super::installation::Installation;
use super::server::STARTUP_TIMEOUT;
use super::{Encryption, LOCKER, PASSWORD, Postgres};
use crate::needs::PGBOUNCER;
use crate::process::Process;
use crate::servers::{Scratch, Started, port};
use crate::{servers, user};

const USERS_FILE: &str = "users.txt";

/// How long a client keeps a server connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pooling {
    /// Until the client disconnects.
    Session,
    /// For one transaction. Clients then take turns on the same connections, and so share their session-level locks.
    Transaction,
}

/// A PgBouncer process on a loopback port, in front of a [`Postgres`]. The process can be killed, frozen and restarted
/// on the same port. Dropping this value stops it.
#[derive(Debug)]
pub struct PgBouncer {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    program: PathBuf,
    directory: PathBuf,
    pooling: Pooling,
    server_port: u16,
    port: u16,
    _temp_dir: Option<Arc<TempDir>>,
}

impl PgBouncer {
    /// Starts Debian's PgBouncer for this server.
    ///
    /// # Errors
    ///
    /// Fails if PgBouncer is not installed or doesn't start. The error contains the end of its log.
    pub fn start(pooling: Pooling, server: &Postgres) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("pgbouncer")?;
        let program = servers::program(&PGBOUNCER)?;
        Self::launch(program, pooling, server.port(), PASSWORD, temp_dir.path(), Some(temp_dir.clone()))
    }

    fn launch(
        program: PathBuf,
        pooling: Pooling,
        server_port: u16,
        secret: &str,
        directory: &Path,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        user::make_directory(directory)?;
        user::write_secret(&directory.join(USERS_FILE), &format!("\"{LOCKER}\" \"{secret}\"\n"))?;
        let (process, port) =
            port::start_on_free(|port| spawn_pgbouncer(&program, pooling, server_port, directory, port))?;
        Ok(Self { process, program, directory: directory.to_owned(), pooling, server_port, port, _temp_dir: temp_dir })
    }

    /// Returns `postgres://locker:pw-locker@127.0.0.1:PORT/postgres`.
    pub fn url(&self) -> String {
        super::url("127.0.0.1", self.port)
    }

    /// Returns the TCP port on 127.0.0.1, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory that holds PgBouncer's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the log file, which is truncated on each start.
    pub fn log(&self) -> &Path {
        self.process.log()
    }

    /// Freezes PgBouncer with `SIGSTOP`: its sockets stay open, but it doesn't respond.
    ///
    /// # Errors
    ///
    /// Fails if PgBouncer has exited.
    pub fn freeze(&mut self) -> io::Result<()> {
        self.process.freeze()
    }

    /// Resumes PgBouncer after a freeze.
    ///
    /// # Errors
    ///
    /// Fails if PgBouncer has exited.
    pub fn thaw(&mut self) -> io::Result<()> {
        self.process.thaw()
    }

    /// Kills PgBouncer with `SIGKILL`.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.process.kill()
    }

    /// Kills PgBouncer if it is running, and restarts it on the same port.
    ///
    /// # Errors
    ///
    /// Fails if PgBouncer doesn't start, or another process holds the port.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        self.process = port::start_on_same(|| {
            spawn_pgbouncer(&self.program, self.pooling, self.server_port, &self.directory, self.port)
        })?;
        Ok(())
    }

    /// Returns the process.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }
}

/// Starts PgBouncer and a PostgreSQL server. PgBouncer's URL and process come first in the result.
pub(super) fn start(scratch: &Scratch) -> io::Result<Started> {
    user::make_directory(scratch.path())?;
    let installation = Installation::new(|program| scratch.program(program), &super::INITDB, &super::SERVER)?;
    let server = Postgres::launch(installation, Encryption::Off, &[], &scratch.path().join("postgres"), None)?;
    let program = scratch.program(&PGBOUNCER)?;
    let directory = scratch.path().join("pgbouncer");
    // All tests share this pooler's one thread. With a plain password, it would derive SCRAM keys for every login.
    let secret = server.sql(&format!("select rolpassword from pg_authid where rolname='{LOCKER}'"))?;
    let pool = PgBouncer::launch(program, Pooling::Transaction, server.port(), secret.trim(), &directory, None)?;
    Ok(Started { urls: vec![pool.url(), server.url()], processes: vec![pool.process, server.into_process()] })
}

fn spawn_pgbouncer(
    program: &Path,
    pooling: Pooling,
    server_port: u16,
    directory: &Path,
    port: u16,
) -> io::Result<Process> {
    let mode = match pooling {
        Pooling::Session => "session",
        Pooling::Transaction => "transaction",
    };
    let configuration = directory.join("pgbouncer.ini");
    let text = format!(
        "[databases]\n\
         * = host=127.0.0.1 port={server_port}\n\
         [pgbouncer]\n\
         listen_addr = 127.0.0.1\n\
         listen_port = {port}\n\
         unix_socket_dir =\n\
         auth_type = scram-sha-256\n\
         auth_file = {}\n\
         admin_users = {LOCKER}\n\
         pool_mode = {mode}\n\
         max_client_conn = 1500\n\
         default_pool_size = 1000\n\
         ignore_startup_parameters = extra_float_digits\n",
        directory.join(USERS_FILE).display()
    );
    fs::write(&configuration, text)?;
    let mut command = Command::new(program);
    user::drop_privileges(&mut command, directory);
    command.arg(configuration);
    let log = directory.join("log");
    let mut process = Process::spawn("pgbouncer", command, &log)?;
    // Check the log to see that the port is bound. A response on the port could come from another process.
    process.wait_ready(STARTUP_TIMEOUT, || fs::read_to_string(&log).is_ok_and(|text| text.contains("process up:")))?;
    Ok(process)
}
