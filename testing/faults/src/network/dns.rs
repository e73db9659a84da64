//! A name server that gives every name the same address.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

const HEADER_LENGTH: usize = 12;
/// The type A, and the class IN.
const IPV4: [u8; 4] = [0, 1, 0, 1];

/// It runs until the process exits.
pub(super) struct NameServer {
    target: Arc<AtomicU32>,
}

impl NameServer {
    /// Listens on `address`, which is also its answer at first. Each answer takes `delay`.
    pub(super) fn start(address: Ipv4Addr, delay: Duration) -> io::Result<Self> {
        let socket = Arc::new(UdpSocket::bind((address, 53))?);
        let target = Arc::new(AtomicU32::new(address.to_bits()));
        let server = Self { target: target.clone() };
        thread::spawn(move || {
            let mut query = [0; 512];
            loop {
                let (length, client) = socket.recv_from(&mut query).expect("can't receive a DNS query");
                let reply = reply(&query[..length], target.load(Ordering::Relaxed).into());
                let socket = socket.clone();
                thread::spawn(move || {
                    thread::sleep(delay);
                    socket.send_to(&reply, client).expect("can't send a DNS reply");
                });
            }
        });
        Ok(server)
    }

    pub(super) fn move_to(&self, address: Ipv4Addr) {
        self.target.store(address.to_bits(), Ordering::Relaxed);
    }
}

/// Answers a query that has one question and nothing else, as libc sends it. See RFC 1035, section 4.1.
fn reply(query: &[u8], address: Ipv4Addr) -> Vec<u8> {
    const SUCCESS: [u8; 2] = [0x85, 0x80];
    const NAME_OF_QUESTION: [u8; 2] = [0xc0, HEADER_LENGTH as u8];
    const NO_CACHING: [u8; 4] = [0; 4];
    const ADDRESS_LENGTH: [u8; 2] = [0, 4];

    let (id, question) = (&query[..2], &query[HEADER_LENGTH..]);
    let has_answer = question.ends_with(&IPV4);
    let record_counts = [0, 1, 0, u8::from(has_answer), 0, 0, 0, 0];
    let mut reply = [id, &SUCCESS, &record_counts, question].concat();
    if has_answer {
        reply.extend([&NAME_OF_QUESTION[..], &IPV4, &NO_CACHING, &ADDRESS_LENGTH, &address.octets()].concat());
    }
    reply
}
