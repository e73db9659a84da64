//! A PostgreSQL server.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use super::installation::{self, Installation};
use crate::certificates::{self, Certificates};
use crate::process::{self, Process};
use crate::servers::port;
use crate::{servers, user};

/// The server startup timeout.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The connection limit. A standby's limit must be at least its primary's.
const MAX_CONNECTIONS_SETTING: &str = "max_connections=1500";

/// The TLS mode of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encryption {
    /// Without TLS.
    Off,
    /// With optional TLS.
    Optional,
    /// TLS is enabled, and `pg_hba.conf` accepts only TLS clients.
    Required,
    /// TLS is enabled, but `pg_hba.conf` accepts only plaintext clients.
    Refused,
}

/// A PostgreSQL server on a loopback port. Dropping it stops the server. It can be killed, frozen and restarted on the
/// same port with the same data. It doesn't flush to disk, so its data survives a crash of the server but not of the
/// machine.
#[derive(Debug)]
pub struct Postgres {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    installation: Installation,
    settings: Vec<String>,
    encryption: Encryption,
    directory: PathBuf,
    port: u16,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Postgres {
    /// Starts Debian's PostgreSQL without TLS and with these settings, such as `["deadlock_timeout=200ms"]`.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(settings: &[&str]) -> io::Result<Self> {
        Self::start_with(Encryption::Off, settings)
    }

    /// Starts a server with this TLS mode, and a certificate from a new CA if it uses TLS.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start_with(encryption: Encryption, settings: &[&str]) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("postgres")?;
        let super::VersionPrograms { initdb, server } = match std::env::var(super::VERSION_ENV_VAR).as_deref() {
            Ok("postgres-oldest") => super::OLDEST_VERSION,
            Ok("postgres-newest") => super::NEWEST_VERSION,
            _ => super::VersionPrograms { initdb: super::INITDB, server: super::SERVER },
        };
        let installation = Installation::new(servers::program, &initdb, &server)?;
        Self::launch(installation, encryption, settings, temp_dir.path(), Some(temp_dir.clone()))
    }

    /// Starts a read-only replica of this server. It has the same TLS mode and certificates, and keeps running if this
    /// server stops.
    ///
    /// # Errors
    ///
    /// Fails if the replica can't be created or doesn't start.
    pub fn standby(&self, settings: &[&str]) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("postgres")?;
        let directory = temp_dir.path();
        user::make_directory(directory)?;
        let mut base_backup = self.installation.base_backup(directory)?;
        base_backup.arg("-D").arg(data_directory(directory)).args([
            "--write-recovery-conf",
            "--checkpoint=fast",
            "--no-sync",
        ]);
        installation::set_connection_options(&mut base_backup, &self.directory, self.port);
        process::output(&mut base_backup)?;
        if self.encryption != Encryption::Off {
            let (from, to) = (Certificates::of(&self.directory), Certificates::of(directory));
            for (from, to) in [(from.ca, to.ca), (from.server, to.server), (from.server_key, to.server_key)] {
                fs::copy(from, to)?;
            }
            user::restrict_to_server_user(&Certificates::of(directory).server_key)?;
        }
        let settings = settings.iter().map(|&setting| setting.to_owned()).collect();
        let installation = self.installation.clone();
        Self::run_in(directory.to_owned(), installation, self.encryption, settings, Some(temp_dir.clone()))
    }

    /// Starts a server with its files in `directory`, on a free port.
    pub(super) fn launch(
        installation: Installation,
        encryption: Encryption,
        settings: &[&str],
        directory: &Path,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        user::make_directory(directory)?;
        installation.initialize(directory, &data_directory(directory))?;
        fs::write(data_directory(directory).join("pg_hba.conf"), hba_rules(encryption))?;
        if encryption != Encryption::Off {
            user::restrict_to_server_user(&Certificates::make(directory)?.server_key)?;
        }
        let settings = settings.iter().map(|&setting| setting.to_owned()).collect();
        Self::run_in(directory.to_owned(), installation, encryption, settings, temp_dir)
    }

    fn run_in(
        directory: PathBuf,
        installation: Installation,
        encryption: Encryption,
        settings: Vec<String>,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        let (process, port) =
            port::start_on_free(|port| spawn_server(&installation, encryption, &settings, &directory, port))?;
        Ok(Self { process, installation, settings, encryption, directory, port, _temp_dir: temp_dir })
    }

    /// Returns `postgres://locker:pw-locker@127.0.0.1:PORT/postgres`.
    pub fn url(&self) -> String {
        super::url("127.0.0.1", self.port)
    }

    /// Returns the URL with `localhost`, for clients that compare the host name with the certificate.
    pub fn url_by_name(&self) -> String {
        super::url(certificates::HOST, self.port)
    }

    /// Returns the TCP port on 127.0.0.1, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory that holds the server's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the log file, which is truncated on each start.
    pub fn log(&self) -> &Path {
        self.process.log()
    }

    /// Returns the server's certificates, and the CA that a client must trust. `None` if TLS is off.
    pub fn certificates(&self) -> Option<Certificates> {
        (self.encryption != Encryption::Off).then(|| Certificates::of(&self.directory))
    }

    /// Runs statements as the superuser on a new connection, bypassing TLS and the host rules of `pg_hba.conf`. Returns
    /// the rows of the result: one on each line, with `|` between the columns.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the command. The error contains the server's message.
    pub fn sql(&self, text: &str) -> io::Result<String> {
        process::output(&mut self.installation.psql(&self.directory, self.port, text))
    }

    /// Freezes the server and the processes of all its connections with `SIGSTOP`. The sockets stay open, but the
    /// server doesn't respond.
    ///
    /// # Errors
    ///
    /// Fails if the server has exited.
    pub fn freeze(&mut self) -> io::Result<()> {
        self.process.freeze()
    }

    /// Resumes a frozen server and its connections.
    ///
    /// # Errors
    ///
    /// Fails if the server has exited.
    pub fn thaw(&mut self) -> io::Result<()> {
        self.process.thaw()
    }

    /// Kills the server and the processes of all its connections with `SIGKILL`.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        let status = self.process.kill()?;
        remove_shared_memory(&data_directory(&self.directory));
        Ok(status)
    }

    /// Shuts the server down with `SIGINT`, and waits for it to exit. With this signal, the server doesn't wait for its
    /// clients to disconnect.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.process.terminate_with(Signal::INT)
    }

    /// Kills the server if it is running, and restarts it with the same port, settings and data.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start, or another process holds the port.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        let (installation, directory) = (&self.installation, &self.directory);
        self.process =
            port::start_on_same(|| spawn_server(installation, self.encryption, &self.settings, directory, self.port))?;
        Ok(())
    }

    /// Returns the main process of the server.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    pub(super) fn into_process(self) -> Process {
        self.process
    }
}

fn data_directory(directory: &Path) -> PathBuf {
    directory.join("data")
}

/// Returns the `pg_hba.conf` rules: administration uses the Unix socket, and TCP clients use this TLS mode.
fn hba_rules(encryption: Encryption) -> String {
    let kind = match encryption {
        Encryption::Off | Encryption::Optional => "host",
        Encryption::Required => "hostssl",
        Encryption::Refused => "hostnossl",
    };
    format!(
        "local all all scram-sha-256\n\
         local replication all scram-sha-256\n\
         {kind} all all 127.0.0.1/32 scram-sha-256\n"
    )
}

fn spawn_server(
    installation: &Installation,
    encryption: Encryption,
    settings: &[String],
    directory: &Path,
    port: u16,
) -> io::Result<Process> {
    let mut command = installation.server(directory);
    command.arg("-D").arg(data_directory(directory)).args([
        "-p",
        &port.to_string(),
        "-c",
        "listen_addresses=127.0.0.1",
    ]);
    command.arg("-c").arg(format!("unix_socket_directories={}", directory.display()));
    let common_settings = [
        MAX_CONNECTIONS_SETTING,
        "shared_buffers=16MB",
        // The data need not survive a machine crash.
        "fsync=off",
        "full_page_writes=off",
        // Keep dynamic shared memory in the data directory, so that both are removed together.
        "dynamic_shared_memory_type=mmap",
        "logging_collector=off",
    ];
    for setting in common_settings {
        command.args(["-c", setting]);
    }
    if encryption != Encryption::Off {
        let files = Certificates::of(directory);
        command.args(["-c", "ssl=on"]);
        for (name, file) in
            [("ssl_ca_file", files.ca), ("ssl_cert_file", files.server), ("ssl_key_file", files.server_key)]
        {
            command.arg("-c").arg(format!("{name}={}", file.display()));
        }
    }
    for setting in settings {
        command.args(["-c", setting]);
    }
    let mut process = Process::spawn("postgres", command, &directory.join("log"))?.with_children(Signal::QUIT);
    // Probe the Unix socket, which only this server can own. The TCP port could belong to another process.
    process.wait_ready(STARTUP_TIMEOUT, || {
        directory.join(format!(".s.PGSQL.{port}")).exists()
            && process::output(&mut installation.psql(directory, port, "SELECT 1")).is_ok()
    })?;
    Ok(process)
}

/// Removes the shared memory segment that keeps a second server from using the data directory. A killed server leaves
/// the segment behind, and the segment would outlive the directory.
fn remove_shared_memory(data_directory: &Path) {
    let text = fs::read_to_string(data_directory.join("postmaster.pid")).unwrap_or_default();
    // The seventh line holds the segment's key and id.
    if let Some(id) = text.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
        // Ignore a failure: a new server on the same data also removes the segment.
        let _ = Command::new("ipcrm").args(["-m", id]).output();
    }
}
