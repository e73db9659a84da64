//! Retries the start of a server if a program outside the tests has taken its port.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crate::net;

/// The maximum number of start attempts, each on a different port.
const MAX_TRIES: usize = 5;
/// How long a restart waits for the server's previous port to become free.
const PORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a server on a free port. If another process takes that port first, retries with a different one.
pub(super) fn start_on_free<T>(mut start: impl FnMut(u16) -> io::Result<T>) -> io::Result<(T, u16)> {
    let mut tries = 1;
    loop {
        let port = net::free_ports(1)?[0];
        match start(port) {
            Ok(started) => return Ok((started, port)),
            Err(error) if tries < MAX_TRIES && is_port_conflict(&error) => tries += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Starts a server on its previous port. Retries while the port is in use, because a child of the old server may still
/// have it open.
pub(super) fn start_on_same<T>(mut start: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begin = Instant::now();
    loop {
        match start() {
            Err(error) if is_port_conflict(&error) && begin.elapsed() < PORT_TIMEOUT => {
                thread::sleep(Duration::from_millis(50))
            }
            result => return result,
        }
    }
}

fn is_port_conflict(error: &io::Error) -> bool {
    error.to_string().to_lowercase().contains("address already in use")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_port_conflicts_are_retried() {
        let mut ports = Vec::new();
        let (count, port) = start_on_free(|port| {
            ports.push(port);
            if ports.len() < 3 { Err(io::Error::other("bind: Address already in use")) } else { Ok(ports.len()) }
        })
        .unwrap();
        assert_eq!((count, port), (3, ports[2]));

        let mut calls = 0;
        let error = start_on_same::<()>(|| {
            calls += 1;
            Err(io::Error::other("no disk left"))
        });
        assert!(error.unwrap_err().to_string().contains("no disk left"));
        assert_eq!(calls, 1);
    }
}
