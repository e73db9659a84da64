//! Loopback ports for servers that a test starts.
//!
//! When a test stops its server, its clients keep reconnecting, and must not reach another test's server there. So each
//! process claims blocks of ports until it exits, and hands out their ports in turn.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::net::TcpSocket;

/// Below the ephemeral ports of Linux, macOS and Windows, so the kernel gives none of them to another socket.
const RANGE: Range<u16> = 10_240..26_112;
const BLOCK_SIZE: usize = 128;
/// After this many ports, a process starts over with its oldest.
const PORTS_PER_PROCESS: usize = 24 * BLOCK_SIZE;

static PORTS: Mutex<Ports> = Mutex::new(Ports { claims: Vec::new(), next: 0 });

struct Ports {
    /// A block belongs to whoever has bound its first port for UDP. Unlike a lock file, that works between users and
    /// temporary directories, and leaves nothing behind.
    claims: Vec<UdpSocket>,
    next: usize,
}

impl Ports {
    fn take(&mut self) -> io::Result<u16> {
        for _ in 0..PORTS_PER_PROCESS {
            let (block, offset) = (self.next / BLOCK_SIZE, self.next % BLOCK_SIZE);
            if block == self.claims.len() {
                self.claims.push(claim_block()?);
            }
            self.next = (self.next + 1) % PORTS_PER_PROCESS;

            let port = self.claims[block].local_addr()?.port() + offset as u16;
            if is_free(port)? {
                return Ok(port);
            }
        }
        Err(io::Error::other("all ports of this test process are in use"))
    }
}

fn claim_block() -> io::Result<UdpSocket> {
    // Don't always start at the same block: the children of its last owner may still be exiting.
    let mut blocks = Vec::from_iter(RANGE.step_by(BLOCK_SIZE));
    let start = std::process::id() as usize % blocks.len();
    blocks.rotate_left(start);

    for port in blocks {
        match UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
            Err(error) if is_taken(&error) => {}
            result => return result,
        }
    }
    Err(io::Error::other(format!("other processes have claimed all ports in {RANGE:?}")))
}

fn is_free(port: u16) -> io::Result<bool> {
    // A child that another thread is starting keeps this socket open for a moment. So the socket doesn't listen, and
    // lets the server bind beside it. Other systems than Linux would then overlook some listeners.
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(cfg!(target_os = "linux"))?;
    match socket.bind((Ipv4Addr::LOCALHOST, port).into()) {
        Ok(()) => Ok(true),
        Err(error) if is_taken(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Windows denies access to the ports that it has reserved.
fn is_taken(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied)
}

fn free_port() -> io::Result<u16> {
    PORTS.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Returns `count` TCP ports on 127.0.0.1 that no other test gets. Each stays closed unless the caller listens on it.
///
/// # Errors
///
/// Fails if no port is left.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    (0..count).map(|_| free_port()).collect()
}

/// Returns an address with one of the [`free_ports`]. Use it instead of port 0.
///
/// # Panics
///
/// If no port is left.
pub fn free_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, free_port().expect("cannot get a port")).into()
}

/// Listens on one of the [`free_ports`].
pub(crate) fn listen_on_new_port() -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, free_port()?))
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
        let port = proxy.port();
        drop(proxy);
        assert!(RANGE.contains(&port));
        assert!(!free_ports(BLOCK_SIZE).unwrap().contains(&port));
    }

    #[test]
    fn closed_ports_go_neither_to_another_process_nor_to_port_zero() {
        const TEST: &str = "net::tests::closed_ports_go_neither_to_another_process_nor_to_port_zero";
        const PARENT_PORTS: &str = "PILOTMAN_TEST_PARENT_PORTS";
        if let Ok(taken) = std::env::var(PARENT_PORTS) {
            let from_kernel = |_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
            for port in free_ports(1000).unwrap().into_iter().chain((0..1000).map(from_kernel)) {
                assert!(!taken.contains(&port.to_string()), "both processes got {port}");
            }
            return;
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(crate::harness::only(TEST)).env(PARENT_PORTS, format!("{:?}", free_ports(300).unwrap()));
        let output = child.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    #[test]
    fn block_is_claimed_only_once() {
        let claims = [claim_block().unwrap(), claim_block().unwrap()];
        assert_ne!(claims[0].local_addr().unwrap(), claims[1].local_addr().unwrap());
    }

    #[test]
    fn port_that_still_listens_is_passed_over() {
        let mut ports = Ports { claims: Vec::new(), next: 0 };
        let port = ports.take().unwrap();
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        assert!((0..PORTS_PER_PROCESS).all(|_| ports.take().unwrap() != port));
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
