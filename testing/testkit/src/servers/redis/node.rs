//! A Redis server process.

use std::ffi::OsString;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::ServerVersion;
use super::clock::Clock;
use super::resp::{Client, Reply};
use crate::net;
use crate::process::Process;

/// The server startup timeout.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of start attempts, each on a different port.
const PORT_TRIES: usize = 5;

/// The configuration of a node.
#[derive(Debug, Clone)]
pub(super) struct Setup {
    pub(super) program: PathBuf,
    /// Additional command-line arguments.
    pub(super) extra: Vec<OsString>,
    /// If the node is a sentinel, its configuration file. Sentinels need one, because they write to it.
    pub(super) sentinel: Option<PathBuf>,
    /// Whether the node is part of a cluster. If so, it has a second port for the cluster bus.
    pub(super) cluster: bool,
    /// Whether the port uses TLS. If so, admin connections use the Unix socket.
    pub(super) tls: bool,
    /// The admin password.
    pub(super) password: Option<&'static str>,
    /// A clock that tests can set. `None` means the system clock.
    pub(super) clock: Option<Clock>,
}

impl Setup {
    pub(super) fn new(program: PathBuf) -> Self {
        Self { program, extra: Vec::new(), sentinel: None, cluster: false, tls: false, password: None, clock: None }
    }

    pub(super) fn args<S: Into<OsString>>(mut self, extra: impl IntoIterator<Item = S>) -> Self {
        self.extra.extend(extra.into_iter().map(Into::into));
        self
    }
}

/// A Redis, Valkey or Sentinel server on a loopback port. Dropping it stops the server. It can be killed, frozen and
/// restarted on the same port. By default, it keeps nothing on disk.
#[derive(Debug)]
pub struct Node {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    setup: Setup,
    directory: PathBuf,
    port: u16,
    bus_port: u16,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Node {
    /// Starts Debian's Redis with these additional arguments, such as `["--appendonly", "yes"]`.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(extra: &[&str]) -> io::Result<Self> {
        Self::start_version(ServerVersion::Debian, extra)
    }

    /// Starts a server of this version.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start_version(version: ServerVersion, extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        Self::launch(version.setup(extra)?, &temp_dir.path().join("node"), Some(temp_dir.clone()))
    }

    /// Starts Debian's Redis with a wall clock that [`Self::step_clock`] can set. The clock starts with no offset.
    ///
    /// # Errors
    ///
    /// Fails if Redis or libfaketime is not installed, or the server doesn't start. The error contains the end of its
    /// log.
    pub fn start_with_clock(extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        let mut setup = Setup::new(super::program(&super::REDIS)?).args(extra.iter().copied());
        setup.clock = Some(Clock::new(temp_dir.path())?);
        Self::launch(setup, &temp_dir.path().join("node"), Some(temp_dir.clone()))
    }

    /// Starts a node with its files in `directory`, on a free port.
    pub(super) fn launch(setup: Setup, directory: &Path, temp_dir: Option<Arc<TempDir>>) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let mut tries = 1;
        loop {
            let ports = net::free_ports(2)?;
            match spawn_server(&setup, directory, ports[0], ports[1]) {
                Ok(process) => {
                    let directory = directory.to_owned();
                    return Ok(Self {
                        process,
                        setup,
                        directory,
                        port: ports[0],
                        bus_port: ports[1],
                        _temp_dir: temp_dir,
                    });
                }
                Err(error) if tries < PORT_TRIES && is_port_conflict(&error) => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the TCP port on 127.0.0.1, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the cluster bus port.
    pub(super) fn bus_port(&self) -> u16 {
        self.bus_port
    }

    /// Returns `redis://127.0.0.1:PORT`, or `rediss://…` if it uses TLS.
    pub fn url(&self) -> String {
        format!("{}://{}:{}", if self.setup.tls { "rediss" } else { "redis" }, Ipv4Addr::LOCALHOST, self.port)
    }

    /// Returns the directory that holds the server's files and log.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Opens an admin connection, with all permissions and without TLS.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't accept it.
    pub fn connect(&self) -> io::Result<Client> {
        connect(&self.setup, &self.directory, self.port)
    }

    /// Runs a command on a new admin connection. Despite the name, this doesn't start `redis-cli`.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the command. The error contains its message.
    pub fn cli(&self, command: &[&str]) -> io::Result<Reply> {
        self.connect()?.call(command)
    }

    /// Returns a field of `INFO`.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable, or has no such field.
    pub fn info(&self, field: &str) -> io::Result<String> {
        let all = self.cli(&["INFO", "everything"])?.to_string();
        let value = all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        value.map(str::to_owned).ok_or_else(|| io::Error::other(format!("INFO has no field {field:?}")))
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

    /// Advances the server's wall clock by this number of seconds, even while it runs. A negative number sets it back.
    ///
    /// # Errors
    ///
    /// Fails if the server was not started with [`Self::start_with_clock`].
    pub fn step_clock(&self, seconds: i64) -> io::Result<()> {
        let Some(clock) = &self.setup.clock else {
            return Err(io::Error::other("this node uses the system clock; start it with start_with_clock"));
        };
        clock.set(clock.offset()? + seconds)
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

    /// Kills the server if it is running, and restarts it with the same port, arguments and directory. Its data is lost
    /// unless the arguments enable persistence.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start, or another process holds the port.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        let start = Instant::now();
        loop {
            match spawn_server(&self.setup, &self.directory, self.port, self.bus_port) {
                Ok(process) => {
                    self.process = process;
                    return Ok(());
                }
                // Retry, because the kernel may have assigned this port to a short-lived client socket.
                Err(error) if is_port_conflict(&error) && start.elapsed() < STARTUP_TIMEOUT => {
                    thread::sleep(Duration::from_millis(50))
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the process.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    pub(super) fn into_process(self) -> Process {
        self.process
    }
}

fn socket(directory: &Path) -> PathBuf {
    directory.join(super::ADMIN_SOCKET)
}

fn connect(setup: &Setup, directory: &Path, port: u16) -> io::Result<Client> {
    let mut client = if setup.tls { Client::connect_unix(&socket(directory)) } else { Client::connect(port) }?;
    if let Some(password) = setup.password {
        client.call(&["AUTH", password])?;
    }
    Ok(client)
}

fn is_port_conflict(error: &io::Error) -> bool {
    error.to_string().contains("Address already in use")
}

fn spawn_server(setup: &Setup, directory: &Path, port: u16, bus_port: u16) -> io::Result<Process> {
    let (port_text, bus_text) = (port.to_string(), bus_port.to_string());
    let mut command = Command::new(&setup.program);
    if let Some(configuration) = &setup.sentinel {
        command.arg(configuration).arg("--sentinel");
    }
    command.args(["--bind", "127.0.0.1", "--daemonize", "no", "--dir"]).arg(directory);
    if setup.tls {
        command.args(["--port", "0", "--tls-port", &port_text, "--unixsocket"]).arg(socket(directory));
    } else {
        command.args(["--port", &port_text]);
    }
    if setup.sentinel.is_none() {
        // Start a replica's initial sync immediately instead of after five seconds.
        command.args(["--save", "", "--appendonly", "no", "--repl-diskless-sync-delay", "0"]);
    }
    if setup.cluster {
        command.args(["--cluster-enabled", "yes", "--cluster-config-file", "nodes.conf", "--cluster-node-timeout"]);
        // Without `--cluster-port`, the bus port is the client port plus 10 000, which may be out of range.
        command.args(["1000", "--cluster-port", &bus_text]);
    }
    command.args(&setup.extra);
    if let Some(clock) = &setup.clock {
        command.envs(clock.variables());
    }
    let name = setup.program.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut process = Process::spawn(&name, command, &directory.join("log"))?;
    let pid = process.id();
    let ready = process.wait_ready(STARTUP_TIMEOUT, || is_ready(setup, directory, port, pid));
    if setup.clock.is_some() {
        super::clock::remove_shared_memory(pid);
    }
    ready?;
    Ok(process)
}

/// Returns whether the server responds and has this `pid`: another server may have taken the port. A replica counts as
/// ready even if it isn't connected to its primary.
fn is_ready(setup: &Setup, directory: &Path, port: u16, pid: u32) -> bool {
    let Ok(mut client) = connect(setup, directory, port) else { return false };
    let mut info_contains = |section: &str, line: &str| {
        client.call(&["INFO", section]).is_ok_and(|info| info.to_string().lines().any(|actual| actual == line))
    };
    // A server that is loading its data rejects commands.
    info_contains("server", &format!("process_id:{pid}")) && !info_contains("persistence", "loading:1")
}
