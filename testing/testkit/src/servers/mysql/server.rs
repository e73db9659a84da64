//! A MariaDB or MySQL server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::flavour::{Flavour, Programs};
use super::{ADMIN, ADMIN_PASSWORD, DATABASE, LOCKER, PASSWORD};
use crate::certificates::{self, Certificates};
use crate::process::{self, Process};
use crate::servers::port;
use crate::{servers, user};

/// The server startup timeout.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// The TLS mode of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encryption {
    /// Without TLS.
    Off,
    /// With optional TLS.
    Optional,
    /// With required TLS (`require_secure_transport`).
    Required,
}

/// A MariaDB or MySQL server on a loopback port. Dropping it stops the server. It can be killed, frozen and restarted
/// on the same port with the same data. It doesn't flush to disk, so its data survives a crash of the server but not of
/// the machine.
#[derive(Debug)]
pub struct MySql {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    programs: Programs,
    pub(super) extra_args: Vec<String>,
    encryption: Encryption,
    directory: PathBuf,
    port: u16,
    _temp_dir: Option<Arc<TempDir>>,
}

impl MySql {
    /// Starts a server with optional TLS and these additional arguments, such as `["--wait-timeout=2"]`.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(flavour: Flavour, extra_args: &[&str]) -> io::Result<Self> {
        Self::start_with(flavour, Encryption::Optional, extra_args)
    }

    /// Starts a server with this TLS mode, and a certificate from a new CA if it uses TLS.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start_with(flavour: Flavour, encryption: Encryption, extra_args: &[&str]) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("mysql")?;
        let is_oldest = std::env::var(super::VERSION_ENV_VAR).is_ok_and(|version| version == super::OLDEST.name);
        let programs = Programs::new(flavour, is_oldest, servers::program)?;
        Self::launch(programs, encryption, extra_args, temp_dir.path(), Some(temp_dir.clone()))
    }

    /// Starts a server with its files in `directory`, on a free port.
    pub(super) fn launch(
        programs: Programs,
        encryption: Encryption,
        extra_args: &[&str],
        directory: &Path,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        user::make_directory(directory)?;
        if encryption != Encryption::Off {
            user::restrict_to_server_user(&Certificates::make(directory)?.server_key)?;
        }
        programs.initialize(directory, &data_directory(directory))?;
        let extra_args: Vec<String> = extra_args.iter().map(|&argument| argument.to_owned()).collect();
        let (process, port) =
            port::start_on_free(|port| spawn_server(&programs, encryption, &extra_args, directory, port))?;
        let directory = directory.to_owned();
        let server = Self { process, programs, extra_args, encryption, directory, port, _temp_dir: temp_dir };
        process::output(&mut server.programs.client(&socket(&server.directory), None, &setup_statements()))?;
        Ok(server)
    }

    /// Returns `mysql://locker:pw-locker@127.0.0.1:PORT/locks`. MariaDB uses the same scheme.
    pub fn url(&self) -> String {
        format!("mysql://{LOCKER}:{PASSWORD}@127.0.0.1:{}/{DATABASE}", self.port)
    }

    /// Returns the URL with `localhost`, for clients that compare the host name with the certificate.
    pub fn url_by_name(&self) -> String {
        format!("mysql://{LOCKER}:{PASSWORD}@{}:{}/{DATABASE}", certificates::HOST, self.port)
    }

    /// Returns a URL that logs in as the administrator.
    pub fn admin_url(&self) -> String {
        format!("mysql://{ADMIN}:{ADMIN_PASSWORD}@127.0.0.1:{}/{DATABASE}", self.port)
    }

    /// Returns the server's flavour: MariaDB or MySQL.
    pub fn flavour(&self) -> Flavour {
        self.programs.flavour
    }

    /// Returns the TCP port on 127.0.0.1, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory that holds the server's files.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the server's Unix socket.
    pub fn socket(&self) -> PathBuf {
        socket(&self.directory)
    }

    /// Returns the log file, which is truncated on each start.
    pub fn log(&self) -> &Path {
        self.process.log()
    }

    /// Returns the server's certificates, and the CA that a client must trust. `None` if TLS is off.
    pub fn certificates(&self) -> Option<Certificates> {
        (self.encryption != Encryption::Off).then(|| Certificates::of(&self.directory))
    }

    /// Runs statements as [`ADMIN`] on a new connection through the Unix socket. Returns the rows of the result: one on
    /// each line, with tabs between the columns.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the command. The error contains its message.
    pub fn sql(&self, text: &str) -> io::Result<String> {
        process::output(&mut self.programs.admin(&self.socket(), text))
    }

    /// Returns a command for the server's CLI client. It ignores the current user's settings, and sets no host or user.
    pub fn client(&self) -> Command {
        self.programs.bare_client()
    }

    /// Freezes the server with `SIGSTOP`: its sockets stay open, but it doesn't respond.
    ///
    /// # Errors
    ///
    /// Fails if the server has exited.
    pub fn freeze(&mut self) -> io::Result<()> {
        self.process.freeze()
    }

    /// Resumes a frozen server.
    ///
    /// # Errors
    ///
    /// Fails if the server has exited.
    pub fn thaw(&mut self) -> io::Result<()> {
        self.process.thaw()
    }

    /// Kills the server with `SIGKILL`.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.process.kill()
    }

    /// Shuts the server down with `SIGTERM`, as an administrator would, and waits for it to exit.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.process.terminate()
    }

    /// Kills the server if it is running, and restarts it with the same port, arguments and data.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start, or another process holds the port.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        let (programs, directory) = (&self.programs, &self.directory);
        self.process =
            port::start_on_same(|| spawn_server(programs, self.encryption, &self.extra_args, directory, self.port))?;
        Ok(())
    }

    /// Returns the process.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    pub(super) fn into_process(self) -> Process {
        self.process
    }
}

pub(super) fn data_directory(directory: &Path) -> PathBuf {
    directory.join("data")
}

fn socket(directory: &Path) -> PathBuf {
    directory.join("sock")
}

/// Returns the SQL that creates the database and the users. It sets the local administrator's password last.
fn setup_statements() -> String {
    format!(
        "CREATE DATABASE {DATABASE}; \
         CREATE USER '{LOCKER}'@'%' IDENTIFIED BY '{PASSWORD}'; \
         GRANT ALL PRIVILEGES ON {DATABASE}.* TO '{LOCKER}'@'%'; \
         CREATE USER IF NOT EXISTS '{ADMIN}'@'127.0.0.1' IDENTIFIED BY '{ADMIN_PASSWORD}'; \
         ALTER USER '{ADMIN}'@'127.0.0.1' IDENTIFIED BY '{ADMIN_PASSWORD}'; \
         GRANT ALL PRIVILEGES ON *.* TO '{ADMIN}'@'127.0.0.1' WITH GRANT OPTION; \
         ALTER USER '{ADMIN}'@'localhost' IDENTIFIED BY '{ADMIN_PASSWORD}'"
    )
}

fn spawn_server(
    programs: &Programs,
    encryption: Encryption,
    extra_args: &[String],
    directory: &Path,
    port: u16,
) -> io::Result<Process> {
    let mut command = programs.server(directory);
    for (option, path) in [
        ("--datadir", data_directory(directory)),
        ("--socket", socket(directory)),
        ("--pid-file", directory.join("pid")),
    ] {
        command.arg(format!("{option}={}", path.display()));
    }
    command.arg(format!("--port={port}")).args([
        "--bind-address=127.0.0.1",
        "--skip-name-resolve",
        "--max-connections=400",
        "--innodb-buffer-pool-size=16M",
        // The data need not survive a machine crash.
        "--innodb-flush-log-at-trx-commit=2",
        "--innodb-flush-method=nosync",
        "--skip-log-bin",
        // These two options let tests see holders and waiters.
        "--performance-schema=ON",
        "--performance-schema-instrument=wait/lock/metadata/sql/mdl=ON",
    ]);
    match programs.flavour {
        Flavour::MariaDb => command.arg("--innodb-log-file-size=8M"),
        // The X plugin would listen on a second, fixed port. MySQL 5.7 has neither of these options; the `--loose-`
        // prefix makes it ignore them.
        Flavour::MySql => command.args(["--loose-mysqlx=OFF", "--loose-innodb-redo-log-capacity=8M"]),
    };
    if encryption == Encryption::Off {
        command.arg(match programs.flavour {
            Flavour::MariaDb => "--skip-ssl",
            Flavour::MySql => "--tls-version=",
        });
    } else {
        let files = Certificates::of(directory);
        for (option, file) in [("--ssl-ca", files.ca), ("--ssl-cert", files.server), ("--ssl-key", files.server_key)] {
            command.arg(format!("{option}={}", file.display()));
        }
    }
    if encryption == Encryption::Required {
        command.arg("--require-secure-transport=ON");
    }
    command.args(extra_args);
    let name = match programs.flavour {
        Flavour::MariaDb => "mariadbd",
        Flavour::MySql => "mysqld",
    };
    let log = directory.join("log");
    let mut process = Process::spawn(name, command, &log)?;
    // Check the log to see that the port is bound. A response on the port could come from another process.
    process.wait_ready(STARTUP_TIMEOUT, || {
        std::fs::read(&log).is_ok_and(|text| {
            let text = String::from_utf8_lossy(&text);
            text.lines().any(|line| line.contains("ready for connections"))
        })
    })?;
    Ok(process)
}
