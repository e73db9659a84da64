//! ZooKeeper's admin commands, which it calls "four-letter words".

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// The time limit for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The current role of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A single server that belongs to no ensemble.
    Standalone,
    /// The leader of an ensemble.
    Leader,
    /// A follower in an ensemble.
    Follower,
}

/// Sends a four-letter command, such as `srvr`, to the server on this port on 127.0.0.1, and returns the response.
///
/// # Errors
///
/// Fails if there is no response within two seconds.
pub fn ask(port: u16, word: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)), RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(word.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

/// Returns the role of the server, or `None` if it serves no clients.
pub(super) fn mode(port: u16) -> Option<Mode> {
    let answer = ask(port, "srvr").ok()?;
    match answer.lines().find_map(|line| line.strip_prefix("Mode: "))? {
        "standalone" => Some(Mode::Standalone),
        "leader" => Some(Mode::Leader),
        "follower" => Some(Mode::Follower),
        _ => None,
    }
}
