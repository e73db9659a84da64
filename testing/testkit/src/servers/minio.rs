//! Starts MinIO, a server with the API of S3.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::curl::{self, CURL};
use super::{Scratch, ServerKind, Started, port};
use crate::needs::Program;
use crate::process::Process;
use crate::servers;

/// The id of the access key in all URLs.
pub const KEY_ID: &str = "dummykey";
/// The secret of [`KEY_ID`].
pub const SECRET: &str = "dummysecret";
/// The bucket in all URLs. It exists from the start.
pub const BUCKET: &str = "locks";

const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

const PROGRAM: Program = Program::of_conda("minio-server=2025", "minio-server-2025/bin/minio");

pub(super) const DEFAULT: ServerKind = ServerKind {
    name: "minio",
    about: "MinIO, a server with the API of S3",
    programs: &[PROGRAM, CURL],
    start: |scratch: &Scratch| {
        let server = Minio::launch([scratch.program(&PROGRAM)?, scratch.program(&CURL)?], scratch.path(), None)?;
        Ok(Started { urls: vec![url(server.port, "")], processes: vec![server.process] })
    },
};

/// A MinIO server that a test owns. Dropping it stops the server. It keeps its port and its data across restarts.
#[derive(Debug)]
pub struct Minio {
    // Drop order matters: the process must exit before its directory is removed.
    process: Process,
    /// The paths of MinIO and curl.
    programs: [PathBuf; 2],
    directory: PathBuf,
    port: u16,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Minio {
    /// Starts a server.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or doesn't start. The error contains the end of its log.
    pub fn start() -> io::Result<Self> {
        let temp_dir = servers::temp_dir("minio")?;
        let programs = [servers::program(&PROGRAM)?, servers::program(&CURL)?];
        Self::launch(programs, temp_dir.path(), Some(temp_dir.clone()))
    }

    fn launch(programs: [PathBuf; 2], directory: &Path, temp_dir: Option<Arc<TempDir>>) -> io::Result<Self> {
        let (process, port) = port::start_on_free(|port| spawn_server(&programs, directory, port))?;
        curl::successful(signed_request(&programs[1], port, "PUT", &format!("/{BUCKET}"), "")?)?;
        Ok(Self { process, programs, directory: directory.to_owned(), port, _temp_dir: temp_dir })
    }

    /// Returns the TCP port on 127.0.0.1, for [`url`].
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the server's process, to freeze or kill it.
    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Kills the server if it runs, and starts it again.
    ///
    /// # Errors
    ///
    /// Fails if the server doesn't start.
    pub fn restart(&mut self) -> io::Result<()> {
        self.process.kill()?;
        self.process = port::start_on_same(|| spawn_server(&self.programs, &self.directory, self.port))?;
        Ok(())
    }
}

/// Returns the URL of a server, or of a proxy in front of it. It has keys, so no client asks a metadata service.
pub fn url(port: u16, prefix: &str) -> String {
    format!("s3://{BUCKET}/{prefix}?endpoint=http://127.0.0.1:{port}&access-key-id={KEY_ID}&secret-access-key={SECRET}")
}

/// Extracts the port from the URL of a shared server.
pub fn port_of(url: &str) -> Option<u16> {
    url.split_once("127.0.0.1:")?.1.split('&').next()?.parse().ok()
}

/// Sends a signed request for a path such as `/locks/key`, and returns the status and the body of the response.
///
/// # Errors
///
/// Fails if the server doesn't answer.
pub fn request(port: u16, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
    signed_request(&servers::program(&CURL)?, port, method, path, body)
}

fn signed_request(curl: &Path, port: u16, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
    let user = format!("{KEY_ID}:{SECRET}");
    let mut options = vec!["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user];
    options.extend(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    if method == "PUT" {
        options.extend(["--header", "Content-Type: text/plain", "--data-raw", body]);
    }
    curl::request(curl, method, &format!("http://127.0.0.1:{port}{path}"), &options)
}

fn spawn_server([program, curl]: &[PathBuf; 2], directory: &Path, port: u16) -> io::Result<Process> {
    let mut command = Command::new(program);
    command.env_clear().env("HOME", directory).env("MINIO_ROOT_USER", KEY_ID).env("MINIO_ROOT_PASSWORD", SECRET);
    command.envs(["MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"].map(|name| (name, "off")));
    command.args(["server", "--address", &format!("127.0.0.1:{port}"), "--certs-dir"]);
    command.arg(directory.join("certificates")).arg(directory.join("data"));
    let mut process = Process::spawn("minio", command, &directory.join("minio.log"))?;
    process.wait_ready(STARTUP_TIMEOUT, || curl::is_ready(port, || signed_request(curl, port, "GET", "/", "")))?;
    Ok(process)
}
