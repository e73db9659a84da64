//! Helpers shared by the programs in `src/bin`.

#![forbid(unsafe_code)]

use std::{env, io, process, thread};

use pilotman_testkit::servers;

/// The error type of the examples.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Returns the URL in `PILOTMAN_BACKEND`. If that is unset, starts a temporary server on loopback and returns its URL.
/// `server` is `redis` or `postgres`. The server stops when the program exits.
///
/// # Errors
///
/// When the server is not installed or doesn't start.
pub fn backend(server: &str) -> io::Result<String> {
    match env::var("PILOTMAN_BACKEND") {
        Ok(url) => Ok(url),
        Err(_) => Ok(servers::shared(server)?.url().to_owned()),
    }
}

/// Makes this process exit when its parent dies. Standard input must be a pipe from the parent: a thread waits for that
/// pipe to close.
pub fn exit_with_parent() {
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(1);
    });
}
