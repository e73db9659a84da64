//! Reads and writes packets. Each has an eight-byte header, and data packets add two bytes of flags.

use std::io::{self, Read};

pub(crate) const CONNECT: u8 = 1;
pub(crate) const ACCEPT: u8 = 2;
pub(crate) const REFUSE: u8 = 4;
pub(crate) const DATA: u8 = 6;
pub(crate) const MARKER: u8 = 12;

/// The data packet flag that means the client will send nothing more.
pub(crate) const END_OF_STREAM: u16 = 0x0040;

const HEADER_SIZE: usize = 8;
/// The maximum packet size. The tested clients stay below it.
const MAX_SIZE: usize = 1 << 21;

/// How the length of a packet is written: in two bytes until the server has accepted the connection, then in four.
#[derive(Clone, Copy)]
pub(crate) enum Length {
    Short,
    Long,
}

pub(crate) struct Packet {
    pub(crate) kind: u8,
    /// The data flags, or zero for other packet types.
    pub(crate) flags: u16,
    pub(crate) body: Vec<u8>,
}

/// Reads one packet; `None` at the end of the stream.
pub(crate) fn read(stream: &mut impl Read, length_format: Length) -> io::Result<Option<Packet>> {
    let mut header = [0; HEADER_SIZE];
    if stream.read(&mut header[..1])? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut header[1..])?;
    let size = match length_format {
        Length::Short => u16::from_be_bytes([header[0], header[1]]).into(),
        Length::Long => u32::from_be_bytes([header[0], header[1], header[2], header[3]]) as usize,
    };
    if !(HEADER_SIZE..=MAX_SIZE).contains(&size) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a packet of {size} bytes")));
    }
    let mut body = vec![0; size - HEADER_SIZE];
    stream.read_exact(&mut body)?;
    let mut flags = 0;
    if header[4] == DATA {
        if body.len() < 2 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a data packet without flags"));
        }
        flags = u16::from_be_bytes([body[0], body[1]]);
        body.drain(..2);
    }
    Ok(Some(Packet { kind: header[4], flags, body }))
}

/// Encodes `body` as packets that are no larger than `max_size`.
pub(crate) fn write(kind: u8, length_format: Length, body: &[u8], max_size: usize) -> Vec<u8> {
    let prefix_size = if kind == DATA { HEADER_SIZE + 2 } else { HEADER_SIZE };
    let mut bytes = Vec::new();
    for part in body.chunks(max_size - prefix_size) {
        let size = (part.len() + prefix_size) as u32;
        match length_format {
            Length::Short => bytes.extend_from_slice(&[(size >> 8) as u8, size as u8, 0, 0]),
            Length::Long => bytes.extend_from_slice(&size.to_be_bytes()),
        }
        bytes.extend_from_slice(&[kind, 0, 0, 0]);
        bytes.resize(bytes.len() + prefix_size - HEADER_SIZE, 0);
        bytes.extend_from_slice(part);
    }
    bytes
}
