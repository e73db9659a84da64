//! Sends HTTP requests to the test servers with curl, independently of the clients under test.

use std::io;
use std::path::Path;
use std::process::Command;

use crate::needs::{Package, Program};
use crate::process;

pub(super) const CURL: Program = Program { command: "curl", package: Package::Debian("curl"), also_in: &[] };

/// Sends one request, and returns the status and the body of the response.
pub(super) fn request(curl: &Path, method: &str, url: &str, options: &[&str]) -> io::Result<(u16, String)> {
    let mut command = Command::new(curl);
    command.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--max-time", "60"]);
    command.args(["--write-out", "\n%{http_code}", "--request", method]).args(options).arg(url);
    let output = process::output(&mut command)?;
    let (body, status) = output.rsplit_once('\n').unwrap_or(("", &output));
    Ok((status.parse().map_err(io::Error::other)?, body.to_owned()))
}

/// Returns the body of a response, or fails unless its status means success.
pub(super) fn successful((status, body): (u16, String)) -> io::Result<String> {
    match status {
        200..300 => Ok(body),
        _ => Err(io::Error::other(format!("the server answered {status}: {body}"))),
    }
}

/// Returns whether a server is ready. Pauses if it isn't, because each check starts a process.
pub(super) fn is_ready(port: u16, check: impl FnOnce() -> io::Result<(u16, String)>) -> bool {
    let is_ready = crate::net::is_listening(port) && check().and_then(successful).is_ok();
    if !is_ready {
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    is_ready
}
