//! SQL types and values, and their wire encoding.

use std::io;

use super::bytes::{Bytes, malformed, to_utf16, utf16};

/// The collation reported for all text: a Latin1 collation, because the driver needs one that it knows.
pub(crate) const COLLATION: [u8; 5] = [0x09, 0x04, 0xd0, 0x00, 0x34];

/// As the length of a type, this means `max`, as in `nvarchar(max)`. As the length of a value, it means NULL.
const SPECIAL_LENGTH: u16 = 0xffff;

/// The type of a column, variable or parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Bit,
    TinyInt,
    SmallInt,
    Int,
    BigInt,
    /// Text with a maximum length in characters. `None` means `max`.
    Text(Option<u16>),
    Binary,
    DateTime,
}

/// A value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Null,
    Bit(bool),
    /// An integer. The column's type determines its width on the wire.
    Int(i64),
    Text(String),
    Binary(Vec<u8>),
    /// Days since 1900-01-01 and ticks of 1/300 s since midnight.
    DateTime(i32, u32),
}

/// Writes the type as `COLMETADATA` and `RETURNVALUE` encode it.
pub(crate) fn put_type(out: &mut Vec<u8>, kind: Type) {
    match kind {
        Type::Bit => out.extend([0x68, 1]),
        Type::TinyInt => out.extend([0x26, 1]),
        Type::SmallInt => out.extend([0x26, 2]),
        Type::Int => out.extend([0x26, 4]),
        Type::BigInt => out.extend([0x26, 8]),
        Type::DateTime => out.extend([0x6f, 8]),
        Type::Binary => {
            out.push(0xa5);
            out.extend(8000_u16.to_le_bytes());
        }
        Type::Text(length) => {
            out.push(0xe7);
            out.extend(length.map_or(SPECIAL_LENGTH, |length| length.saturating_mul(2)).to_le_bytes());
            out.extend(COLLATION);
        }
    }
}

/// Writes a value in the encoding of `kind`.
pub(crate) fn put_value(out: &mut Vec<u8>, kind: Type, value: &Value) {
    match (kind, value) {
        (Type::Text(None), Value::Null) => out.extend(u64::MAX.to_le_bytes()),
        (Type::Text(None), value) => {
            let bytes = to_utf16(&value.text());
            out.extend((bytes.len() as u64).to_le_bytes());
            if !bytes.is_empty() {
                out.extend(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes());
                out.extend(bytes);
            }
            out.extend(0_u32.to_le_bytes());
        }
        (Type::Text(_) | Type::Binary, Value::Null) => out.extend(SPECIAL_LENGTH.to_le_bytes()),
        (_, Value::Null) => out.push(0),
        (Type::Text(Some(length)), value) => {
            let mut bytes = to_utf16(&value.text());
            bytes.truncate(usize::from(length) * 2);
            out.extend(u16::try_from(bytes.len()).unwrap_or(0).to_le_bytes());
            out.extend(bytes);
        }
        (Type::Binary, value) => {
            let bytes = match value {
                Value::Binary(bytes) => bytes.clone(),
                other => other.text().into_bytes(),
            };
            out.extend(u16::try_from(bytes.len()).unwrap_or(0).to_le_bytes());
            out.extend(bytes);
        }
        (Type::Bit, value) => out.extend([1, u8::from(value.to_integer() != 0)]),
        (Type::TinyInt, value) => out.extend([1, value.to_integer().to_le_bytes()[0]]),
        (Type::SmallInt, value) => {
            out.push(2);
            out.extend(&value.to_integer().to_le_bytes()[..2]);
        }
        (Type::Int, value) => {
            out.push(4);
            out.extend(&value.to_integer().to_le_bytes()[..4]);
        }
        (Type::BigInt, value) => {
            out.push(8);
            out.extend(value.to_integer().to_le_bytes());
        }
        (Type::DateTime, Value::DateTime(days, ticks)) => {
            out.push(8);
            out.extend(days.to_le_bytes());
            out.extend(ticks.to_le_bytes());
        }
        (Type::DateTime, _) => out.push(0),
    }
}

impl Value {
    /// Returns the value as an integer, or 0 if it isn't a number.
    pub(crate) fn to_integer(&self) -> i64 {
        match self {
            Self::Bit(bit) => (*bit).into(),
            Self::Int(number) => *number,
            Self::Text(text) => text.trim().parse().unwrap_or(0),
            _ => 0,
        }
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Null => String::new(),
            Self::Bit(bit) => u8::from(*bit).to_string(),
            Self::Int(number) => number.to_string(),
            Self::Text(text) => text.clone(),
            Self::Binary(bytes) => utf16(bytes).unwrap_or_else(|_| char::REPLACEMENT_CHARACTER.into()),
            Self::DateTime(days, ticks) => format!("{days}+{ticks}"),
        }
    }

    /// Returns the column type for this value.
    pub(crate) fn kind(&self) -> Type {
        match self {
            Self::Bit(_) => Type::Bit,
            Self::Int(number) if i32::try_from(*number).is_err() => Type::BigInt,
            Self::Null | Self::Int(_) => Type::Int,
            Self::Text(text) if text.encode_utf16().count() > 4000 => Type::Text(None),
            Self::Text(_) => Type::Text(Some(4000)),
            Self::Binary(_) => Type::Binary,
            Self::DateTime(..) => Type::DateTime,
        }
    }
}

/// Reads a parameter: its type, then its value.
pub(crate) fn parameter(bytes: &mut Bytes<'_>) -> io::Result<Value> {
    Ok(match bytes.u8()? {
        0x1f => Value::Null,
        0x30 => Value::Int(bytes.u8()?.into()),
        0x32 => Value::Bit(bytes.u8()? != 0),
        0x34 => decode_integer(bytes.take(2)?)?,
        0x38 => decode_integer(bytes.take(4)?)?,
        0x7f => decode_integer(bytes.take(8)?)?,
        0x26 => decode_integer(length_prefixed(bytes)?)?,
        0x68 => length_prefixed(bytes)?.first().map_or(Value::Null, |byte| Value::Bit(*byte != 0)),
        0xe7 | 0xef => {
            let max_length = bytes.u16()?;
            bytes.take(COLLATION.len())?;
            read_string(bytes, max_length)?.map_or(Ok(Value::Null), |data| utf16(data.as_ref()).map(Value::Text))?
        }
        0xa7 | 0xaf => {
            let max_length = bytes.u16()?;
            bytes.take(COLLATION.len())?;
            // Assume a single-byte code page.
            let text = |data: Vec<u8>| Value::Text(data.into_iter().map(char::from).collect());
            read_string(bytes, max_length)?.map_or(Value::Null, text)
        }
        0xa5 | 0xad => {
            let max_length = bytes.u16()?;
            read_string(bytes, max_length)?.map_or(Value::Null, Value::Binary)
        }
        other => return Err(malformed(&format!("parameters of type {other:#04x} aren't supported"))),
    })
}

/// Reads a value that is preceded by its maximum width and its actual width. An actual width of 0 means NULL.
fn length_prefixed<'a>(bytes: &mut Bytes<'a>) -> io::Result<&'a [u8]> {
    let _max_width = bytes.u8()?;
    let width = bytes.u8()?;
    bytes.take(width.into())
}

fn decode_integer(bytes: &[u8]) -> io::Result<Value> {
    Ok(match *bytes {
        [] => Value::Null,
        [a] => Value::Int(a.into()),
        [a, b] => Value::Int(i16::from_le_bytes([a, b]).into()),
        [a, b, c, d] => Value::Int(i32::from_le_bytes([a, b, c, d]).into()),
        [a, b, c, d, e, f, g, h] => Value::Int(i64::from_le_bytes([a, b, c, d, e, f, g, h])),
        _ => return Err(malformed("an integer has an invalid width")),
    })
}

/// Reads the bytes of a string, which is chunked if its type is unbounded.
fn read_string(bytes: &mut Bytes<'_>, max_length: u16) -> io::Result<Option<Vec<u8>>> {
    if max_length != SPECIAL_LENGTH {
        let length = bytes.u16()?;
        return if length == SPECIAL_LENGTH { Ok(None) } else { Ok(Some(bytes.take(length.into())?.to_vec())) };
    }
    if bytes.u64()? == u64::MAX {
        return Ok(None);
    }
    let mut content = Vec::new();
    loop {
        match bytes.u32()? {
            0 => return Ok(Some(content)),
            length => content.extend_from_slice(bytes.take(length as usize)?),
        }
    }
}
