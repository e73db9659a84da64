//! Loopback ports for servers that a test starts.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The ports that this process has handed out last. If a test kills its server, its clients keep reconnecting to that
/// port, and would reach another test's server there.
static RECENT_PORTS: Mutex<Vec<u16>> = Mutex::new(Vec::new());
const MAX_RECENT_PORTS: usize = 2000;

/// Returns `count` different free TCP ports on 127.0.0.1.
///
/// The ports are not reserved, so another process may take one before the server does. If a start fails because its
/// port is in use, try again with other ports.
///
/// # Errors
///
/// Fails if no port can be bound.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    (0..count).map(|_| Ok(listen_on_new_port()?.local_addr()?.port())).collect()
}

/// Listens on a port that no server or proxy of this process has had recently.
pub(crate) fn listen_on_new_port() -> io::Result<TcpListener> {
    let mut recent = RECENT_PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        if recent.contains(&port) {
            continue;
        }
        if recent.len() == MAX_RECENT_PORTS {
            recent.remove(0);
        }
        recent.push(port);
        return Ok(listener);
    }
}

/// Returns whether something accepts connections on this port on 127.0.0.1.
pub fn is_listening(port: u16) -> bool {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(500)) else { return false };
    // If the port is free, the kernel may pick it as the source port, and the socket then connects to itself.
    stream.local_addr().is_ok_and(|local| local != address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn ports_are_distinct_and_nonzero() {
        let ports = free_ports(20).unwrap();
        assert_eq!(ports.iter().collect::<HashSet<_>>().len(), 20);
        assert!(ports.iter().all(|port| *port != 0));
    }

    #[test]
    fn recent_ports_are_not_handed_out_again() {
        let ports: HashSet<_> = (0..1000).map(|_| free_ports(1).unwrap()[0]).collect();
        assert_eq!(ports.len(), 1000);
    }

    #[test]
    fn port_of_a_proxy_is_not_handed_out_again() {
        let proxy = crate::proxy::Proxy::in_front_of(1).unwrap();
        assert!(RECENT_PORTS.lock().unwrap().contains(&proxy.port()));
    }

    #[test]
    fn listener_is_detected() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(is_listening(port));
    }

    #[test]
    fn closed_port_has_no_listener() {
        // Port 1 is outside the ephemeral range, so no parallel test can be assigned it.
        assert!(!is_listening(1));
    }
}
