//! The login message.

use std::fmt;
use std::io;

use super::bytes::{Bytes, malformed, utf16};

const FEATURE_FEDERATED_AUTH: u8 = 0x02;
const FEATURE_LIST_END: u8 = 0xff;
const USES_EXTENSIONS: u8 = 0x10;

/// The fields of a login message.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Login {
    pub(crate) version: u32,
    pub(crate) packet_size: u32,
    pub(crate) host: String,
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) program: String,
    pub(crate) database: String,
    /// The access token, if the client sent one instead of a password.
    pub(crate) token: Option<String>,
    /// Whether the client requests Windows authentication.
    pub(crate) integrated: bool,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, user, program, database, .. } = self;
        f.debug_struct("Login")
            .field("host", host)
            .field("user", user)
            .field("program", program)
            .field("database", database)
            .finish_non_exhaustive()
    }
}

pub(crate) fn parse(body: &[u8]) -> io::Result<Login> {
    let mut header = Bytes::new(body);
    let _length = header.u32()?;
    let version = header.u32()?;
    let packet_size = header.u32()?;
    let _program_version = header.u32()?;
    let _process = header.u32()?;
    let _connection = header.u32()?;
    let _flags_1 = header.u8()?;
    let flags_2 = header.u8()?;
    let _type_flags = header.u8()?;
    let flags_3 = header.u8()?;
    let _zone = header.u32()?;
    let _language = header.u32()?;
    // Reads the offset and length of the next variable-length field.
    let mut field = || -> io::Result<(usize, usize)> { Ok((header.u16()?.into(), header.u16()?.into())) };
    let host = text(body, field()?)?;
    let user = text(body, field()?)?;
    let password = decode_password(slice(body, field()?, 2)?)?;
    let program = text(body, field()?)?;
    let _server = field()?;
    let extension = field()?;
    let _library = field()?;
    let _locale = field()?;
    let database = text(body, field()?)?;
    let token = if flags_3 & USES_EXTENSIONS != 0 { parse_access_token(body, extension)? } else { None };
    let integrated = flags_2 & 0x80 != 0;
    Ok(Login { version, packet_size, host, user, password, program, database, token, integrated })
}

fn slice(body: &[u8], (offset, length): (usize, usize), bytes_per_unit: usize) -> io::Result<&[u8]> {
    body.get(offset..offset + length * bytes_per_unit)
        .ok_or_else(|| malformed("a login field lies outside the message"))
}

fn text(body: &[u8], field: (usize, usize)) -> io::Result<String> {
    utf16(slice(body, field, 2)?)
}

/// Decodes a password, which is sent with its nibbles swapped and some bits flipped.
fn decode_password(bytes: &[u8]) -> io::Result<String> {
    let bytes: Vec<u8> = bytes.iter().map(|byte| (byte ^ 0xa5).rotate_left(4)).collect();
    utf16(&bytes)
}

fn parse_access_token(body: &[u8], extension: (usize, usize)) -> io::Result<Option<String>> {
    let offset = Bytes::new(slice(body, extension, 1)?).u32()?;
    let start = usize::try_from(offset).map_err(|_| malformed("the login extensions lie outside the message"))?;
    let mut features =
        Bytes::new(body.get(start..).ok_or_else(|| malformed("the login extensions lie outside the message"))?);
    loop {
        let feature = features.u8()?;
        if feature == FEATURE_LIST_END {
            return Ok(None);
        }
        let length = features.u32()? as usize;
        let data = features.take(length)?;
        if feature == FEATURE_FEDERATED_AUTH {
            let mut data = Bytes::new(data);
            // The upper seven bits select the authentication library. The value 1 means a client-supplied token.
            if data.u8()? >> 1 != 1 {
                return Err(malformed("federated logins are supported only with an access token"));
            }
            let length = data.u32()? as usize;
            return utf16(data.take(length)?).map(Some);
        }
    }
}
