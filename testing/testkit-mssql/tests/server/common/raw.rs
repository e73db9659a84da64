//! A client that writes and reads the protocol byte by byte.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;

use pilotman_testkit_mssql::StandIn;

use super::TIMEOUT;

// Packet types.
pub(crate) const BATCH: u8 = 0x01;
pub(crate) const RPC: u8 = 0x03;
pub(crate) const REPLY: u8 = 0x04;
pub(crate) const ATTENTION: u8 = 0x06;
pub(crate) const LOGIN: u8 = 0x10;
pub(crate) const PRELOGIN: u8 = 0x12;

// Status bits of a packet: it is the last one of its message; it asks the server to reset the session.
pub(crate) const LAST: u8 = 0x01;
pub(crate) const RESET: u8 = 0x08;

/// A TDS token: one record of a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Token {
    Columns(usize),
    Row,
    Status(i32),
    ReturnValue,
    Error(i32),
    Info(i32),
    EnvChange(u8),
    LoginAck,
    Done { kind: u8, status: u16 },
}

impl Token {
    /// Returns whether this token acknowledges an attention (a request to cancel).
    pub(crate) fn acknowledges(&self) -> bool {
        matches!(self, Self::Done { status, .. } if status & 0x20 != 0)
    }
}

pub(crate) struct RawClient {
    pub(crate) stream: TcpStream,
    pub(crate) transaction: u64,
    column_types: Vec<u8>,
}

impl RawClient {
    /// Connects without logging in.
    pub(crate) fn open(server: &StandIn) -> Self {
        let stream = TcpStream::connect(server.address()).expect("a connection");
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { stream, transaction: 0, column_types: Vec::new() }
    }

    /// Connects and logs in, requesting this packet size.
    pub(crate) fn login(server: &StandIn, packet_size: u32) -> Self {
        let mut raw = Self::open(server);
        // Option 1 is the encryption, and its value 2 means "not supported".
        raw.send(PRELOGIN, LAST, &prelogin(2));
        let (kind, body) = raw.message();
        assert_eq!((kind, body[option_offset(&body, 1)]), (REPLY, 2));
        let (user, password) = server.credentials();
        raw.send(LOGIN, LAST, &login7(user, password, server.database(), packet_size));
        let tokens = raw.reply();
        assert!(tokens.contains(&Token::LoginAck), "{tokens:?}");
        raw
    }

    /// Sends one packet.
    pub(crate) fn send(&mut self, kind: u8, status: u8, body: &[u8]) {
        let length = u16::try_from(body.len() + 8).unwrap().to_be_bytes();
        let mut packet = vec![kind, status, length[0], length[1], 0, 0, 1, 0];
        packet.extend(body);
        self.stream.write_all(&packet).expect("the packet is sent");
    }

    /// Sends an SQL batch, without reading the reply.
    pub(crate) fn batch(&mut self, text: &str) {
        let mut body = self.headers();
        body.extend(utf16(text));
        self.send(BATCH, LAST, &body);
    }

    /// Turns `NOCOUNT` on.
    pub(crate) fn with_nocount(mut self) -> Self {
        self.query("SET NOCOUNT ON");
        self
    }

    /// Sends an attention (a request to cancel), without reading the reply.
    pub(crate) fn attention(&mut self) {
        self.send(ATTENTION, LAST, &[]);
    }

    /// Sends an RPC with text and integer parameters.
    pub(crate) fn call(&mut self, procedure: &str, parameters: &[(&str, Parameter<'_>)]) {
        let mut body = self.headers();
        body.extend(u16::try_from(procedure.len()).unwrap().to_le_bytes());
        body.extend(utf16(procedure));
        body.extend(0_u16.to_le_bytes());
        for (name, value) in parameters {
            body.push(u8::try_from(name.len()).unwrap());
            body.extend(utf16(name));
            body.push(0);
            match value {
                Parameter::Text(text) => {
                    let text = utf16(text);
                    body.push(0xe7);
                    body.extend(8000_u16.to_le_bytes());
                    body.extend([0x09, 0x04, 0xd0, 0x00, 0x34]);
                    body.extend(u16::try_from(text.len()).unwrap().to_le_bytes());
                    body.extend(text);
                }
                Parameter::Int(number) => {
                    body.extend([0x26, 4, 4]);
                    body.extend(number.to_le_bytes());
                }
            }
        }
        self.send(RPC, LAST, &body);
    }

    /// Requests an exclusive lock for the session, without reading the reply.
    pub(crate) fn lock(&mut self, resource: &str, timeout: i32) {
        let parameters = [
            ("@Resource", Parameter::Text(resource)),
            ("@LockMode", Parameter::Text("Exclusive")),
            ("@LockOwner", Parameter::Text("Session")),
            ("@LockTimeout", Parameter::Int(timeout)),
        ];
        self.call("sp_getapplock", &parameters);
    }

    /// Builds the headers that start every request. They name the open transaction.
    pub(crate) fn headers(&self) -> Vec<u8> {
        let mut headers = 22_u32.to_le_bytes().to_vec();
        headers.extend(18_u32.to_le_bytes());
        headers.extend(2_u16.to_le_bytes());
        headers.extend(self.transaction.to_le_bytes());
        headers.extend(1_u32.to_le_bytes());
        headers
    }

    /// Reads exactly `count` bytes.
    pub(crate) fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.stream.read_exact(&mut bytes).expect("the server sends enough bytes");
        bytes
    }

    /// Returns whether the server closes the connection without sending anything more.
    pub(crate) fn is_closed(&mut self) -> bool {
        match self.stream.read(&mut [0]) {
            Ok(count) => count == 0,
            Err(error) => matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted),
        }
    }

    /// Reads one packet and returns its header and body.
    pub(crate) fn packet(&mut self) -> (Vec<u8>, Vec<u8>) {
        let header = self.bytes(8);
        let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
        let body = self.bytes(length - 8);
        (header, body)
    }

    /// Reads one message and returns its kind and body.
    pub(crate) fn message(&mut self) -> (u8, Vec<u8>) {
        self.message_after(&[])
    }

    /// Reads the rest of a message that starts with the bytes in `already_read`.
    pub(crate) fn message_after(&mut self, already_read: &[u8]) -> (u8, Vec<u8>) {
        let mut buffered = already_read.to_vec();
        let mut whole = Vec::new();
        loop {
            if buffered.len() < 8 {
                let more = self.bytes(8 - buffered.len());
                buffered.extend(more);
            }
            let length = usize::from(u16::from_be_bytes([buffered[2], buffered[3]]));
            if buffered.len() < length {
                let more = self.bytes(length - buffered.len());
                buffered.extend(more);
            }
            let rest = buffered.split_off(length);
            let (kind, status) = (buffered[0], buffered[1]);
            whole.extend_from_slice(&buffered[8..]);
            if status & LAST != 0 {
                assert!(rest.is_empty(), "bytes of another message were read");
                return (kind, whole);
            }
            buffered = rest;
        }
    }

    /// Reads one reply as tokens. Panics unless it ends on a token boundary.
    pub(crate) fn reply(&mut self) -> Vec<Token> {
        self.reply_after(&[])
    }

    /// Reads the rest of a reply that starts with the bytes in `already_read`.
    pub(crate) fn reply_after(&mut self, already_read: &[u8]) -> Vec<Token> {
        let (kind, body) = self.message_after(already_read);
        assert_eq!(kind, REPLY);
        self.tokens(&body)
    }

    /// Runs a batch and returns its reply.
    pub(crate) fn query(&mut self, text: &str) -> Vec<Token> {
        self.batch(text);
        self.reply()
    }

    fn tokens(&mut self, body: &[u8]) -> Vec<Token> {
        let mut tokens = Vec::new();
        let mut offset = 0;
        while offset < body.len() {
            let kind = body[offset];
            offset += 1;
            let u16_at = |offset: usize| u16::from_le_bytes([body[offset], body[offset + 1]]);
            let i32_at = |offset: usize| i32::from_le_bytes(body[offset..offset + 4].try_into().unwrap());
            match kind {
                0x81 => {
                    let count = u16_at(offset);
                    offset += 2;
                    self.column_types.clear();
                    for _ in 0..count {
                        offset += 6;
                        let kind = body[offset];
                        self.column_types.push(kind);
                        offset += match kind {
                            0x26 | 0x68 | 0x6d | 0x6f | 0x24 => 2,
                            0xa5 => 3,
                            0xe7 => 8,
                            other => panic!("a column of type {other:#04x}"),
                        };
                        offset += 1 + usize::from(body[offset]) * 2;
                    }
                    tokens.push(Token::Columns(count.into()));
                }
                0xd1 => {
                    for kind in &self.column_types {
                        offset += match kind {
                            0xa5 | 0xe7 => match u16_at(offset) {
                                0xffff => 2,
                                length => 2 + usize::from(length),
                            },
                            _ => 1 + usize::from(body[offset]),
                        };
                    }
                    tokens.push(Token::Row);
                }
                0x79 => {
                    tokens.push(Token::Status(i32_at(offset)));
                    offset += 4;
                }
                0xac => {
                    offset += 2;
                    offset += 1 + usize::from(body[offset]) * 2;
                    offset += 7;
                    // Only numbers are returned here.
                    assert_eq!(body[offset], 0x26);
                    offset += 2;
                    offset += 1 + usize::from(body[offset]);
                    tokens.push(Token::ReturnValue);
                }
                0xaa => tokens.push(Token::Error(i32_at(offset + 2))),
                0xab => tokens.push(Token::Info(i32_at(offset + 2))),
                0xad => tokens.push(Token::LoginAck),
                0xe3 => {
                    // Change 8 begins a transaction, 9 commits it, and 10 rolls it back.
                    if body[offset + 2] == 8 {
                        self.transaction = u64::from_le_bytes(body[offset + 4..offset + 12].try_into().unwrap());
                    }
                    if matches!(body[offset + 2], 9 | 10) {
                        self.transaction = 0;
                    }
                    tokens.push(Token::EnvChange(body[offset + 2]));
                }
                0xfd..=0xff => {
                    tokens.push(Token::Done { kind, status: u16_at(offset) });
                    offset += 12;
                }
                other => panic!("{other:#04x} isn't a token: {tokens:?}"),
            }
            if matches!(kind, 0xaa | 0xab | 0xad | 0xe3) {
                offset += 2 + usize::from(u16_at(offset));
            }
        }
        assert_eq!(offset, body.len(), "the reply ends in the middle of a token: {tokens:?}");
        tokens
    }
}

pub(crate) enum Parameter<'a> {
    Text(&'a str),
    Int(i32),
}

pub(crate) fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Builds a PRELOGIN message with this encryption option.
pub(crate) fn prelogin(encryption: u8) -> Vec<u8> {
    vec![0, 0, 11, 0, 6, 1, 0, 17, 0, 1, 0xff, 0, 0, 0, 0, 0, 0, encryption]
}

/// Returns the offset of an option's data in a PRELOGIN reply.
pub(crate) fn option_offset(body: &[u8], option: u8) -> usize {
    let entry = body.chunks(5).find(|entry| entry[0] == option).expect("the option");
    usize::from(u16::from_be_bytes([entry[1], entry[2]]))
}

/// Builds a LOGIN7 message. Its fixed part has 94 bytes, and is followed by the text fields.
pub(crate) fn login7(user: &str, password: &str, database: &str, packet_size: u32) -> Vec<u8> {
    let mut fixed = vec![0; 4];
    fixed.extend(0x7400_0004_u32.to_le_bytes());
    fixed.extend(packet_size.to_le_bytes());
    fixed.extend([0; 12]);
    fixed.extend([0; 4]);
    fixed.extend([0; 8]);
    let password: Vec<u8> = utf16(password).into_iter().map(|byte| byte.rotate_left(4) ^ 0xa5).collect();
    let (user, database) = (utf16(user), utf16(database));
    let nothing = Vec::new();
    let fields = [&nothing, &user, &password, &nothing, &nothing, &nothing, &nothing, &nothing, &database];
    let mut offset = 94;
    let mut data = Vec::new();
    for field in fields {
        fixed.extend(u16::try_from(offset).unwrap().to_le_bytes());
        fixed.extend(u16::try_from(field.len() / 2).unwrap().to_le_bytes());
        offset += field.len();
        data.extend_from_slice(field);
    }
    fixed.extend([0; 6]);
    for _ in 0..3 {
        fixed.extend(u16::try_from(offset).unwrap().to_le_bytes());
        fixed.extend([0; 2]);
    }
    fixed.extend([0; 4]);
    assert_eq!(fixed.len(), 94);
    fixed.extend(data);
    let length = u32::try_from(fixed.len()).unwrap().to_le_bytes();
    fixed[..4].copy_from_slice(&length);
    fixed
}
