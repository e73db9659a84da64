//! Starts Azurite, the Azure Storage emulator. Most tests share one instance; fault tests start their own.
//!
//! It keeps everything in memory, so its data is lost when it exits.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::{Scratch, ServerKind, Started, port};
use crate::certificates::Certificates;
use crate::needs::{NODE, Package, Program};
use crate::process::Process;
use crate::{servers, user};

/// The account in all URLs.
pub const ACCOUNT: &str = "locker";
/// The key of [`ACCOUNT`].
pub const KEY: &str = "cHctbG9ja2VyLXB3LWxvY2tlci1wdy1sb2NrZXItcHc=";
/// The container in all URLs. It doesn't exist at first: [`Azurite::url`] sets `create-container=true`.
pub const CONTAINER: &str = "locks";

/// The startup timeout. Azurite is a large Node.js program and starts slowly.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

const PROGRAM: Program = Program { command: "azurite-blob", package: Package::Npm("azurite@3.38.0"), also_in: &[] };

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "azurite",
    about: "Azurite 3.38, an emulator of Azure Blob Storage",
    programs: &[NODE, PROGRAM],
    start: |scratch: &Scratch| {
        let programs = [scratch.program(&NODE)?, scratch.program(&PROGRAM)?];
        let server = Azurite::launch(programs, Mode::Plain, scratch.path(), None)?;
        Ok(Started { urls: vec![server.url()], processes: vec![server.process] })
    },
};

/// How clients connect to Azurite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// With `http`, and the account key or a shared access signature.
    Plain,
    /// With `https`, and the same credentials or a bearer token. Azurite checks a token's claims, but not its
    /// signature.
    Tokens,
}

/// An Azurite server on a loopback port. Dropping it stops the server. It can be killed, frozen and restarted on the
/// same port, but a restart loses its data.
#[derive(Debug)]
pub struct Azurite {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    /// The paths of Node.js and of Azurite's script.
    programs: [std::path::PathBuf; 2],
    mode: Mode,
    port: u16,
    temp_dir: Option<Arc<TempDir>>,
}

impl Azurite {
    /// Starts an Azurite server.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start(mode: Mode) -> io::Result<Self> {
        let temp_dir = servers::temp_dir("azurite")?;
        let programs = [servers::program(&NODE)?, servers::program(&PROGRAM)?];
        Self::launch(programs, mode, temp_dir.path(), Some(temp_dir.clone()))
    }

    fn launch(
        programs: [std::path::PathBuf; 2],
        mode: Mode,
        directory: &Path,
        temp_dir: Option<Arc<TempDir>>,
    ) -> io::Result<Self> {
        user::make_directory(directory)?;
        if mode == Mode::Tokens {
            user::restrict_to_server_user(&Certificates::make(directory)?.server_key)?;
        }
        let (process, port) = port::start_on_free(|port| spawn_server(&programs, mode, directory, port))?;
        Ok(Self { process, programs, mode, port, temp_dir })
    }

    /// Returns `azblob://locks?account=…&account-key=…&endpoint=…&create-container=true`.
    pub fn url(&self) -> String {
        let key = KEY.replace('=', "%3D");
        format!(
            "azblob://{CONTAINER}?account={ACCOUNT}&account-key={key}&endpoint={}&create-container=true",
            self.endpoint()
        )
    }

    /// Returns `http://127.0.0.1:PORT/locker`, or `https://…` with [`Mode::Tokens`].
    pub fn endpoint(&self) -> String {
        endpoint(self.mode, self.port)
    }

    /// Returns the TCP port on 127.0.0.1, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the server's certificates, and the CA that a client must trust. `None` if TLS is off.
    pub fn certificates(&self) -> Option<Certificates> {
        let temp_dir = self.temp_dir.as_ref().filter(|_| self.mode == Mode::Tokens)?;
        Some(Certificates::of(temp_dir.path()))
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

    /// Starts the server again on the same port, without its data.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start.
    pub fn restart(&mut self) -> io::Result<()> {
        self.process.kill()?;
        let Some(temp_dir) = self.temp_dir.clone() else {
            return Err(io::Error::other("only a server that a test owns can be restarted"));
        };
        self.process = port::start_on_same(|| spawn_server(&self.programs, self.mode, temp_dir.path(), self.port))?;
        Ok(())
    }
}

/// Extracts the `endpoint` option from the URL of a shared server.
pub fn endpoint_of(url: &str) -> Option<&str> {
    url.split_once("endpoint=")?.1.split('&').next()
}

fn endpoint(mode: Mode, port: u16) -> String {
    match mode {
        Mode::Plain => format!("http://127.0.0.1:{port}/{ACCOUNT}"),
        Mode::Tokens => format!("https://127.0.0.1:{port}/{ACCOUNT}"),
    }
}

fn spawn_server(programs: &[std::path::PathBuf; 2], mode: Mode, directory: &Path, port: u16) -> io::Result<Process> {
    let [node, program] = programs;
    let mut command = Command::new(node);
    user::drop_privileges(&mut command, directory);
    command.env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
    let program = program.canonicalize()?;
    command.arg("--require").arg(write_preload_script(&program, directory)?).arg(&program);
    command.args(["--blobHost", "127.0.0.1", "--blobPort", &port.to_string(), "--inMemoryPersistence"]);
    command.args(["--disableTelemetry", "--disableProductStyleUrl", "--silent", "--skipApiVersionCheck"]);
    if mode == Mode::Tokens {
        let files = Certificates::of(directory);
        command.arg("--cert").arg(files.server).arg("--key").arg(files.server_key).args(["--oauth", "basic"]);
    }
    let log = directory.join("azurite.log");
    let mut process = Process::spawn("azurite", command, &log)?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // Node starts so slowly that another test's listener may have the port for a moment.
    let has_bound = || std::fs::read_to_string(&log).is_ok_and(|log| log.contains("successfully listens"));
    process.wait_ready(STARTUP_TIMEOUT, || {
        has_bound() && TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_ok()
    })?;
    Ok(process)
}

/// Writes a script that changes two settings for which Azurite has no working option.
///
/// - Every ten minutes, Azurite collects garbage, and doesn't respond for up to a minute. No test needs that.
/// - It closes a connection after five idle seconds. On a busy machine, it does so with a request already waiting.
fn write_preload_script(program: &Path, directory: &Path) -> io::Result<std::path::PathBuf> {
    let constants = program.with_file_name("utils").join("constants.js");
    if !constants.exists() {
        return Err(io::Error::other(format!("{} is missing: unsupported Azurite version", constants.display())));
    }
    let script = directory.join("settings.js");
    // The `Debug` form of these paths is a valid JavaScript string. The interval is the longest that Node.js allows.
    let settings = "{ DEFAULT_GC_INTERVAL_MS: 2147483647, DEFAULT_BLOB_KEEP_ALIVE_TIMEOUT: 600 }";
    std::fs::write(&script, format!("Object.assign(require({constants:?}), {settings});\n"))?;
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_parsed_from_url() {
        assert_eq!(endpoint_of("azblob://c?endpoint=http://127.0.0.1:1/a&x=y"), Some("http://127.0.0.1:1/a"));
        assert_eq!(endpoint_of("redis://h"), None);
    }
}
