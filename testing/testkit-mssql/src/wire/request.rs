//! The requests that follow a login.

use std::io;

use super::bytes::{Bytes, malformed, utf16};
use super::types::{Value, parameter};

const TRANSACTION_HEADER: u16 = 2;

/// A request. `transaction` is the id of the transaction that the client believes is open, or 0 for none.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) transaction: u64,
    pub(crate) body: Body,
}

#[derive(Debug, Clone)]
pub(crate) enum Body {
    Batch(String),
    Call(Call),
    Transaction(TransactionRequest),
}

/// A call of a procedure.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) procedure: String,
    pub(crate) parameters: Vec<Parameter>,
}

#[derive(Debug, Clone)]
pub(crate) struct Parameter {
    /// The name including its `@`, or empty for a positional parameter.
    pub(crate) name: String,
    pub(crate) value: Value,
    /// Whether this is an `OUTPUT` parameter.
    pub(crate) out: bool,
}

/// A transaction manager request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TransactionRequest {
    Begin,
    Commit,
    Rollback,
}

pub(crate) fn batch(body: &[u8]) -> io::Result<Request> {
    let mut bytes = Bytes::new(body);
    let transaction = read_headers(&mut bytes, body)?;
    let mut utf16_bytes = Vec::new();
    while !bytes.is_empty() {
        utf16_bytes.push(bytes.u8()?);
    }
    Ok(Request { transaction, body: Body::Batch(utf16(&utf16_bytes)?) })
}

pub(crate) fn call(body: &[u8]) -> io::Result<Request> {
    let mut bytes = Bytes::new(body);
    let transaction = read_headers(&mut bytes, body)?;
    let procedure = match bytes.u16()? {
        // 0xffff announces a procedure id. Any other value is the length of the procedure's name.
        0xffff => procedure_name(bytes.u16()?)?.to_owned(),
        units => bytes.utf16(units.into())?,
    };
    let _options = bytes.u16()?;
    let mut parameters = Vec::new();
    while !bytes.is_empty() {
        let name = bytes.short_string()?;
        let out = bytes.u8()? & 0x01 != 0;
        let value = parameter(&mut bytes)?;
        parameters.push(Parameter { name, value, out });
    }
    Ok(Request { transaction, body: Body::Call(Call { procedure, parameters }) })
}

pub(crate) fn transaction(body: &[u8]) -> io::Result<Request> {
    let mut bytes = Bytes::new(body);
    let transaction = read_headers(&mut bytes, body)?;
    let request = match bytes.u16()? {
        5 => TransactionRequest::Begin,
        // Savepoints and chained transactions are not supported.
        7 if bytes.u16()? == 0 => TransactionRequest::Commit,
        8 if bytes.u16()? == 0 => TransactionRequest::Rollback,
        other => return Err(malformed(&format!("transaction request {other} isn't supported"))),
    };
    Ok(Request { transaction, body: Body::Transaction(request) })
}

/// Reads the headers of a request and returns the id of the transaction that they name, or 0 for none.
fn read_headers(bytes: &mut Bytes<'_>, body: &[u8]) -> io::Result<u64> {
    let total = bytes.u32()? as usize;
    if total < 4 || total > body.len() {
        return Err(malformed("the total length of the headers is invalid"));
    }
    let mut headers = Bytes::new(bytes.take(total - 4)?);
    let mut transaction = 0;
    while !headers.is_empty() {
        let length = headers.u32()? as usize;
        let kind = headers.u16()?;
        // The length includes the 6 bytes that were just read.
        let data = headers.take(length.checked_sub(6).ok_or_else(|| malformed("a header is too short"))?)?;
        if kind == TRANSACTION_HEADER {
            transaction = Bytes::new(data).u64()?;
        }
    }
    Ok(transaction)
}

/// Returns the name of the system procedure with this RPC id.
fn procedure_name(number: u16) -> io::Result<&'static str> {
    Ok(match number {
        10 => "sp_executesql",
        12 => "sp_execute",
        13 => "sp_prepexec",
        15 => "sp_unprepare",
        other => return Err(malformed(&format!("procedure {other} isn't supported"))),
    })
}
