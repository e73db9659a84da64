//! The read and write halves of a connection, with optional TLS.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::{ServerConfig, ServerConnection};

use super::packet::{HEADER_LENGTH, Header, INITIAL_PACKET_SIZE, Kind, Message, MessageAssembler, packet};
use crate::gate::Gate;

type SharedTls = Arc<Mutex<Option<ServerConnection>>>;

fn lock(shared: &SharedTls) -> MutexGuard<'_, Option<ServerConnection>> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The read half of a connection.
#[derive(Debug)]
pub(crate) struct Receiver {
    stream: TcpStream,
    tls: SharedTls,
    gate: Arc<Gate>,
    assembler: MessageAssembler,
}

/// The write half of a connection.
#[derive(Debug)]
pub(crate) struct Sender {
    stream: TcpStream,
    tls: SharedTls,
    gate: Arc<Gate>,
}

/// Splits a new connection into its two halves. `gate` blocks both while a test has frozen the server.
pub(crate) fn open(stream: &TcpStream, gate: &Arc<Gate>) -> io::Result<(Receiver, Sender)> {
    stream.set_nodelay(true)?;
    let tls = SharedTls::default();
    let receiver = Receiver {
        stream: stream.try_clone()?,
        tls: Arc::clone(&tls),
        gate: Arc::clone(gate),
        assembler: MessageAssembler::default(),
    };
    Ok((receiver, Sender { stream: stream.try_clone()?, tls, gate: Arc::clone(gate) }))
}

impl Receiver {
    /// Reads the next message. Returns `None` at the end of the stream.
    pub(crate) fn message(&mut self) -> io::Result<Option<Message>> {
        loop {
            let Some((header, body)) = self.packet()? else { return Ok(None) };
            // An attention (a cancel request) may arrive between two packets of a message, and is always a single
            // packet.
            if header.kind == Kind::Attention {
                return MessageAssembler::default().add(header, &body);
            }
            if let Some(message) = self.assembler.add(header, &body)? {
                return Ok(Some(message));
            }
        }
    }

    fn packet(&mut self) -> io::Result<Option<(Header, Vec<u8>)>> {
        let mut header = [0; HEADER_LENGTH];
        if !self.fill(&mut header)? {
            return Ok(None);
        }
        let header = Header::parse(header)?;
        let mut body = vec![0; header.body_length];
        if !self.fill(&mut body)? {
            return Ok(None);
        }
        Ok(Some((header, body)))
    }

    /// Fills the buffer. Returns `false` if the stream ends first.
    fn fill(&mut self, mut buffer: &mut [u8]) -> io::Result<bool> {
        while !buffer.is_empty() {
            match self.read_some(buffer)? {
                0 => return Ok(false),
                count => buffer = &mut buffer[count..],
            }
        }
        Ok(true)
    }

    fn read_some(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if let Some(tls) = lock(&self.tls).as_mut() {
                match tls.reader().read(buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    done => return done,
                }
            } else {
                return self.read_socket(buffer);
            }
            let mut records = [0; 4096];
            let count = self.read_socket(&mut records)?;
            if count == 0 {
                return Ok(0);
            }
            let mut records = &records[..count];
            if let Some(tls) = lock(&self.tls).as_mut() {
                while !records.is_empty() {
                    tls.read_tls(&mut records)?;
                    tls.process_new_packets().map_err(io::Error::other)?;
                }
            }
        }
    }

    /// Reads from the socket. Blocks while the server is frozen, so that the server sees neither data nor a disconnect.
    fn read_socket(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.stream.read(buffer);
        self.gate.pass();
        read
    }

    /// Runs the TLS handshake, with its records wrapped in TDS packets.
    pub(crate) fn encrypt(&mut self, config: &Arc<ServerConfig>, sender: &mut Sender) -> io::Result<()> {
        let mut tls = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?;
        tls.set_buffer_limit(None);
        while tls.is_handshaking() {
            if tls.wants_write() {
                let mut records = Vec::new();
                while tls.wants_write() {
                    tls.write_tls(&mut records)?;
                }
                sender.message(Kind::PreLogin, 0, INITIAL_PACKET_SIZE, &records)?;
            } else {
                let Some(message) = self.message()? else { return Err(io::ErrorKind::UnexpectedEof.into()) };
                let mut records = message.body.as_slice();
                while !records.is_empty() {
                    tls.read_tls(&mut records)?;
                    if let Err(error) = tls.process_new_packets() {
                        // Send the TLS alert, so that the client learns the reason.
                        let mut alert = Vec::new();
                        tls.write_tls(&mut alert)?;
                        sender.message(Kind::PreLogin, 0, INITIAL_PACKET_SIZE, &alert)?;
                        return Err(io::Error::other(error));
                    }
                }
            }
        }
        let mut records = Vec::new();
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
        if !records.is_empty() {
            sender.message(Kind::PreLogin, 0, INITIAL_PACKET_SIZE, &records)?;
        }
        *lock(&self.tls) = Some(tls);
        Ok(())
    }

    /// Runs the TDS 8 handshake, which uses TLS from the first byte.
    pub(crate) fn encrypt_directly(&mut self, config: &Arc<ServerConfig>) -> io::Result<()> {
        let mut tls = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?;
        tls.set_buffer_limit(None);
        while tls.is_handshaking() {
            tls.complete_io(&mut self.stream)?;
        }
        *lock(&self.tls) = Some(tls);
        Ok(())
    }

    /// Turns encryption off, for connections that encrypt only the login.
    pub(crate) fn disable_tls(&mut self) {
        *lock(&self.tls) = None;
    }
}

impl Sender {
    /// Sends bytes without packet framing, encrypting them if TLS is on.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.gate.pass();
        // Send nothing during a shutdown. It ends the holders' sessions, and the server then grants their locks to
        // waiters. Those grants must not reach the clients.
        if self.gate.ended() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let mut records = Vec::new();
        let mut guard = lock(&self.tls);
        let Some(tls) = guard.as_mut() else {
            drop(guard);
            return self.stream.write_all(bytes);
        };
        tls.writer().write_all(bytes)?;
        while tls.wants_write() {
            tls.write_tls(&mut records)?;
        }
        drop(guard);
        self.stream.write_all(&records)
    }

    /// Sends a whole message in packets of at most `size` bytes.
    pub(crate) fn message(&mut self, kind: Kind, session: i32, size: usize, body: &[u8]) -> io::Result<()> {
        let mut packets = Vec::new();
        for (number, (part, last)) in split_into_payloads(body, size).into_iter().enumerate() {
            packets.extend(packet(kind, packet_number(number), session, last, part));
        }
        self.bytes(&packets)
    }

    pub(crate) fn close(&self) {
        // The socket may already be closed.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// Splits `body` into payloads for packets of at most `size` bytes. The `bool` is `true` for the last payload.
pub(crate) fn split_into_payloads(body: &[u8], size: usize) -> Vec<(&[u8], bool)> {
    let max_payload = size.saturating_sub(HEADER_LENGTH).max(1);
    let count = body.len().div_ceil(max_payload).max(1);
    (0..count).map(|n| (&body[n * max_payload..body.len().min((n + 1) * max_payload)], n + 1 == count)).collect()
}

/// Returns the wire number of the packet at `index`. Packets are numbered from 1, modulo 256.
pub(crate) fn packet_number(index: usize) -> u8 {
    u8::try_from((index + 1) % 256).unwrap_or(0)
}
