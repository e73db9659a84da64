//! A ZooKeeper server: standalone, or a member of an ensemble.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::words::{self, Mode};
use super::{Java, java, selected};
use crate::certificates::Certificates;
use crate::process::Process;
use crate::servers::port;
use crate::{net, servers, user};

/// The server startup timeout.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// The configuration of all servers. It allows short session timeouts.
const CONFIGURATION: &str = "tickTime=200
minSessionTimeout=400
maxSessionTimeout=60000
maxClientCnxns=0
admin.enableServer=false
4lw.commands.whitelist=*
forceSync=no
";

/// The user of [`Security::Sasl`].
pub const SASL_USER: &str = "locker";
/// The password of [`SASL_USER`].
pub const SASL_PASSWORD: &str = "pg-locker-pw";
/// The file with the SASL users of a server.
const JAAS_FILE: &str = "jaas.conf";

/// How clients connect and log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Security {
    /// Without encryption and without a login.
    Open,
    /// Without encryption. Clients must log in as [`SASL_USER`] with SASL (`DIGEST-MD5`).
    Sasl,
    /// With TLS on a second port, and a certificate from a new CA. Clients need no certificate.
    Tls,
}

/// A ZooKeeper server on a loopback port. Dropping it stops the server. It can be killed, frozen and restarted on the
/// same port with the same data. It doesn't flush to disk, so its data survives a crash of the server but not of the
/// machine.
#[derive(Debug)]
pub struct ZooKeeper {
    // The order matters: the process must end before its directory is removed.
    process: Process,
    setup: Setup,
    _temp_dir: Option<Arc<TempDir>>,
}

/// The configuration used to start and restart a server.
#[derive(Debug, Clone)]
pub(super) struct Setup {
    pub(super) java: Java,
    pub(super) directory: PathBuf,
    pub(super) port: u16,
    pub(super) secure_port: Option<u16>,
    /// Additional lines of the configuration.
    pub(super) lines: Vec<String>,
}

impl ZooKeeper {
    /// Starts a server with these additional lines in its configuration, such as `["maxSessionTimeout=1000"]`.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(lines: &[&str]) -> io::Result<Self> {
        Self::start_with(Security::Open, lines)
    }

    /// Starts a server with this security mode, and these additional lines in its configuration.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start_with(security: Security, lines: &[&str]) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("zookeeper")?;
        let mut server = Self::launch(java(&selected(), servers::program)?, lines, security, temp_dir.path())?;
        server._temp_dir = Some(temp_dir);
        Ok(server)
    }

    /// Starts a server with its files in `directory`, on free ports.
    pub(super) fn launch(java: Java, lines: &[&str], security: Security, directory: &Path) -> io::Result<Self> {
        user::make_directory(directory)?;
        let mut all_lines = match security {
            Security::Open => Vec::new(),
            Security::Sasl => sasl_lines(directory)?,
            Security::Tls => tls_lines(directory)?,
        };
        // If a key appears twice, the last line wins.
        all_lines.extend(lines.iter().map(|&line| line.to_owned()));
        let ((process, setup), _) = port::start_on_free(|port| {
            let secure_port = if security == Security::Tls { Some(net::free_ports(1)?[0]) } else { None };
            let setup = Setup {
                java: java.clone(),
                directory: directory.to_owned(),
                port,
                secure_port,
                lines: all_lines.clone(),
            };
            Ok((setup.run(|mode| mode == Mode::Standalone)?, setup))
        })?;
        Ok(Self { process, setup, _temp_dir: None })
    }

    /// Wraps an ensemble member that is already running.
    pub(super) fn member(process: Process, setup: Setup) -> Self {
        Self { process, setup, _temp_dir: None }
    }

    /// Returns `zookeeper://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("zookeeper://{}", self.address())
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port())
    }

    /// Returns the TCP port on 127.0.0.1. It stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.setup.port
    }

    /// Returns the TLS port, or `None` if TLS is off.
    pub fn secure_port(&self) -> Option<u16> {
        self.setup.secure_port
    }

    /// Returns the paths of the server's certificates, and of the CA that a client must trust. The files exist only
    /// with [`Security::Tls`].
    pub fn certificates(&self) -> Certificates {
        Certificates::of(&self.setup.directory)
    }

    /// Returns the log file, which each start truncates.
    pub fn log(&self) -> &Path {
        self.process.log()
    }

    /// Returns the server's role, or `None` if it isn't serving clients at the moment.
    pub fn mode(&self) -> Option<Mode> {
        words::mode(self.port())
    }

    /// Returns the number of packets that the server has received from clients since its start. The count includes
    /// this call's own request.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't respond.
    pub fn received(&self) -> io::Result<u64> {
        let answer = words::ask(self.port(), "srvr")?;
        let count = answer.lines().find_map(|line| line.strip_prefix("Received: ")?.trim().parse().ok());
        count.ok_or_else(|| io::Error::other(format!("no count: {answer}")))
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
    /// Fails if the system rejects the signal.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        self.process.kill()
    }

    /// Kills the server if it is running, and restarts it with the same port and data. Returns when it serves clients.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start, or another process holds the port.
    pub fn restart(&mut self) -> io::Result<()> {
        self.kill()?;
        self.process = port::start_on_same(|| self.setup.run(|_| true))?;
        Ok(())
    }

    pub(super) fn into_process(self) -> Process {
        self.process
    }
}

impl Setup {
    /// Starts the process, and returns when it serves clients in the right role.
    fn run(&self, is_expected_role: impl Fn(Mode) -> bool) -> io::Result<Process> {
        let mut process = self.spawn()?;
        // The server opens its TLS port after its plaintext port.
        let is_tls_port_ready = || self.secure_port.is_none_or(net::is_listening);
        process.wait_ready(STARTUP_TIMEOUT, || {
            self.is_up() && words::mode(self.port).is_some_and(&is_expected_role) && is_tls_port_ready()
        })?;
        Ok(process)
    }

    /// Writes the configuration file and starts the process, without waiting until it is ready.
    pub(super) fn spawn(&self) -> io::Result<Process> {
        let data = self.directory.join("data");
        user::make_directory(&data)?;
        let mut text = format!(
            "{CONFIGURATION}dataDir={}\nclientPortAddress=127.0.0.1\nclientPort={}\n",
            data.display(),
            self.port
        );
        if let Some(port) = self.secure_port {
            text.push_str(&format!("secureClientPortAddress=127.0.0.1\nsecureClientPort={port}\n"));
        }
        for line in &self.lines {
            text.push_str(line);
            text.push('\n');
        }
        let file = self.directory.join("zoo.cfg");
        user::write_secret(&file, &text)?;
        let mut command = Command::new(&self.java.program);
        user::drop_privileges(&mut command, &self.directory);
        command.args([
            "-Xmx256m",
            "-Xss256k",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-Xshare:auto",
            // Log only warnings and errors.
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-cp",
        ]);
        command.arg(&self.java.class_path);
        let jaas = self.directory.join(JAAS_FILE);
        if jaas.exists() {
            command.arg(format!("-Djava.security.auth.login.config={}", jaas.display()));
        }
        command.args([
            "-Djava.net.preferIPv4Stack=true",
            "-Dzookeeper.jmx.log4j.disable=true",
            "-Djava.security.egd=file:/dev/urandom",
            &self.java.main_class,
        ]);
        command.arg(&file);
        Process::spawn("zookeeper", command, &self.directory.join("log"))
    }

    /// Returns whether the server that answers on the port is this one. Another process may have taken the port.
    pub(super) fn is_up(&self) -> bool {
        let own_data_dir = format!("dataDir={}", self.directory.join("data").display());
        words::ask(self.port, "conf").is_ok_and(|answer| answer.contains(&own_data_dir))
    }
}

/// Writes the file of SASL users, and returns the configuration lines that make clients log in with SASL.
fn sasl_lines(directory: &Path) -> io::Result<Vec<String>> {
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
    let text = format!("Server {{\n  {module} required user_{SASL_USER}=\"{SASL_PASSWORD}\";\n}};\n");
    user::write_secret(&directory.join(JAAS_FILE), &text)?;
    let provider = "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider";
    Ok([provider, "sessionRequireClientSASLAuth=true"].map(str::to_owned).into())
}

/// Creates certificates, and returns the configuration lines that enable TLS with them.
fn tls_lines(directory: &Path) -> io::Result<Vec<String>> {
    let files = Certificates::make(directory)?;
    // Write the key and its certificate to one file.
    let store = directory.join("store.pem");
    user::write_secret(&store, &(fs::read_to_string(&files.server_key)? + &fs::read_to_string(&files.server)?))?;
    Ok(vec![
        "serverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory".to_owned(),
        format!("ssl.keyStore.location={}", store.display()),
        "ssl.keyStore.type=PEM".to_owned(),
        format!("ssl.trustStore.location={}", files.ca.display()),
        "ssl.trustStore.type=PEM".to_owned(),
        "ssl.clientAuth=none".to_owned(),
    ])
}
