//! The TDS pre-login exchange, in which client and server negotiate encryption.
//!
//! The driver could do this itself, but [`Transport`] needs the decrypted stream to merge the two messages that answer
//! a cancellation. So TLS is set up here, and the driver sees an unencrypted connection.
//!
//! The TDS specification defines the [pre-login message]. The workarounds here are for `tiberius` 0.13.0.
//!
//! [pre-login message]: https://learn.microsoft.com/en-us/openspecs/windows_protocols/ms-tds/60f56408-0188-4cd5-8b90-25c6f2423868

use std::sync::Arc;

use pilotman_connect::tls_cause;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tiberius::error::Error as DriverError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use crate::failure::Failure;
use crate::options::{MsSql, TlsMode};
use crate::socket::Socket;
use crate::transport::{END_OF_MESSAGE, Encrypted, HEADER_LENGTH, Stream, TlsSocket, Transport, packet, packet_length};

const PRELOGIN: u8 = 0x12;
const REPLY: u8 = 0x04;

// The values of the encryption option. `OFF` means that only the login is encrypted.
const OFF: u8 = 0;
const NOT_SUPPORTED: u8 = 2;
const REQUIRED: u8 = 3;

// The pre-login option tokens.
const VERSION: u8 = 0;
const ENCRYPTION: u8 = 1;
const INSTANCE: u8 = 2;
const THREAD: u8 = 3;
const MARS: u8 = 4;
const FEDERATED: u8 = 6;
const END: u8 = 0xFF;

fn protocol_error(what: &'static str) -> DriverError {
    DriverError::Protocol(what.into())
}

/// Performs the pre-login exchange, and encrypts the connection as `mssql.tls` requires. `is_federated` means that the
/// login uses a Microsoft Entra token.
pub(crate) async fn negotiate(
    socket: Socket,
    mssql: &MsSql,
    tls: Arc<ClientConfig>,
    host: &str,
    is_federated: bool,
) -> Result<Transport, Failure> {
    let client_encryption = match mssql.tls {
        TlsMode::Disable => NOT_SUPPORTED,
        TlsMode::LoginOnly => OFF,
        TlsMode::Require | TlsMode::VerifyFull | TlsMode::Strict => REQUIRED,
    };
    // The server checks the instance name only if the port came from the SQL Server Browser.
    let instance = mssql.host.instance.as_deref().filter(|_| mssql.host.known_port().is_none());
    let prelogin = prelogin(client_encryption, instance, is_federated);
    let name = mssql.tls_name.as_deref().unwrap_or(host);
    if mssql.tls == TlsMode::Strict {
        let mut stream = Stream::Encrypted(encrypt(TlsSocket::new(socket.clone(), false), tls, name).await?);
        let (answer, _) = exchange_prelogin(&mut stream, &prelogin).await?;
        return Ok(Transport::new(stream, socket, answer, false));
    }
    let mut plain = Stream::Plain(socket.clone());
    let (answer, server_encryption) = exchange_prelogin(&mut plain, &prelogin).await?;
    let (is_encrypted, is_login_only) = match (client_encryption, server_encryption) {
        (NOT_SUPPORTED, NOT_SUPPORTED) => (false, false),
        (OFF, OFF) => (true, true),
        (REQUIRED, OFF) | (_, NOT_SUPPORTED) => {
            return Err(protocol_error("the server does not encrypt connections").into());
        }
        _ => (true, false),
    };
    let stream = if is_encrypted {
        match encrypt(TlsSocket::new(socket.clone(), true), tls, name).await {
            // A server that requires encryption disconnects a client that didn't offer it.
            Err(_) if client_encryption == NOT_SUPPORTED => {
                return Err(protocol_error("the server requires encryption").into());
            }
            encrypted => Stream::Encrypted(encrypted?),
        }
    } else {
        plain
    };
    Ok(Transport::new(stream, socket, answer, is_login_only))
}

/// Encrypts the connection. `name` is the host name to expect in the certificate.
async fn encrypt(stream: TlsSocket, tls: Arc<ClientConfig>, name: &str) -> Result<Encrypted, Failure> {
    // rustls needs a valid host name, so replace an invalid one with a placeholder. The handshake then fails only if
    // the certificate's name is checked.
    let name = ServerName::try_from(name.to_owned())
        .or_else(|_| ServerName::try_from("invalid.invalid"))
        .map_err(|error| DriverError::Tls(error.to_string()))?;
    let connected = TlsConnector::from(tls).connect(name, stream).await;
    let mut encrypted = connected.map_err(|error| match tls_cause(&error) {
        Some(cause) => Failure::Tls(Box::new(cause.clone())),
        None => Failure::Broken(error.into()),
    })?;
    encrypted.get_mut().0.finish_handshake();
    Ok(Box::new(encrypted))
}

/// Sends the pre-login message. Returns the response and the server's encryption option. In the returned response,
/// that option is overwritten so that the driver sees no encryption.
async fn exchange_prelogin(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    prelogin: &[u8],
) -> Result<(Vec<u8>, u8), DriverError> {
    stream.write_all(&packet(PRELOGIN, prelogin)).await?;
    stream.flush().await?;
    let mut header = [0; HEADER_LENGTH];
    stream.read_exact(&mut header).await?;
    let length = packet_length(&header).filter(|_| header[0] == REPLY && header[1] & END_OF_MESSAGE != 0);
    let mut body =
        vec![0; length.ok_or_else(|| protocol_error("the response is not from SQL Server"))? - HEADER_LENGTH];
    stream.read_exact(&mut body).await?;
    let offset = encryption_offset(&body).ok_or_else(|| protocol_error("the response is not from SQL Server"))?;
    let server_encryption = std::mem::replace(&mut body[offset], NOT_SUPPORTED);
    Ok((packet(REPLY, &body), server_encryption))
}

/// Returns the offset of the encryption option's value. Each entry of the option table has five bytes: the token, a
/// two-byte offset and a two-byte length.
fn encryption_offset(body: &[u8]) -> Option<usize> {
    let (entries, _) = body.as_chunks::<5>();
    let entry = entries.iter().take_while(|entry| entry[0] != END).find(|entry| entry[0] == ENCRYPTION)?;
    let offset = usize::from(u16::from_be_bytes([entry[1], entry[2]]));
    (offset < body.len()).then_some(offset)
}

/// Builds the pre-login message: an option table followed by the option values.
fn prelogin(encryption: u8, instance: Option<&str>, is_federated: bool) -> Vec<u8> {
    let encryption = [encryption];
    let instance = [instance.unwrap_or_default().as_bytes(), &[0]].concat();
    let mut options: Vec<(u8, &[u8])> =
        vec![(VERSION, &[0; 6]), (ENCRYPTION, &encryption), (INSTANCE, &instance), (THREAD, &[0; 4]), (MARS, &[0])];
    if is_federated {
        options.push((FEDERATED, &[1]));
    }
    let mut table = Vec::new();
    let mut data = Vec::new();
    for (option, value) in &options {
        // The longest value is the instance name, with up to 255 bytes.
        let offset = u16::try_from(options.len() * 5 + 1 + data.len()).unwrap_or(0);
        let length = u16::try_from(value.len()).unwrap_or(0);
        table.push(*option);
        table.extend(offset.to_be_bytes());
        table.extend(length.to_be_bytes());
        data.extend_from_slice(value);
    }
    table.push(END);
    table.extend(data);
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_option_is_found_only_in_a_valid_message() {
        let message = prelogin(REQUIRED, Some("I"), true);
        assert_eq!(message[encryption_offset(&message).unwrap()], REQUIRED);
        for bad in [
            &[][..],
            &[END],
            &[0, 0, 0, 0],
            &[ENCRYPTION, 0xFF, 0xFF, 0, 1],
            &[END, 0, 0, 0, 0, ENCRYPTION, 0, 0, 0, 1],
        ] {
            assert_eq!(encryption_offset(bad), None, "{bad:?}");
        }
    }
}
