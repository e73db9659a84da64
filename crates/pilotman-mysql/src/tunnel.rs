//! Encrypts a connection on behalf of the driver, for certificates that the driver refuses.
//!
//! The driver accepts neither a custom certificate verifier nor an existing stream, but it can connect to a Unix
//! socket. So the driver connects to a private socket, and a task relays the traffic to the server over TLS. The login
//! is sent only after the server's certificate has passed the same checks as on the other database backends.
//!
//! MySQL's protocol documentation describes the [switch to TLS]. The workarounds here are for `mysql_async` 0.37.1.
//!
//! [switch to TLS]: https://dev.mysql.com/doc/dev/mysql-server/8.4.6/page_protocol_basic_tls.html

use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::consts::CapabilityFlags;
use mysql_async::{Conn, DriverError, OptsBuilder, Result, TlsError};
use pilotman_core::unstable::logs;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio_rustls::TlsConnector;

use crate::failure::tunnel_socket_error;

/// A login ends with a packet that starts with one of these two bytes.
const OK: u8 = 0x00;
const ERROR: u8 = 0xFF;
/// A TLS request consists of this many bytes from the start of the login packet.
const TLS_REQUEST_LENGTH: usize = 32;
/// The flag for TLS, within the second byte of the capabilities.
const TLS_FLAG: u8 = CapabilityFlags::CLIENT_SSL.bits().to_le_bytes()[1];

/// Logs in to the server at `address`, whose certificate is checked against `name`.
pub(crate) async fn log_in(
    options: OptsBuilder,
    address: SocketAddr,
    name: &str,
    tls: ClientConfig,
    tcp_timeout: Duration,
) -> Result<Conn> {
    let name = ServerName::try_from(name.to_owned()).map_err(TlsError::InvalidDnsName)?;
    // Only the current OS user can reach the socket, which is removed after the login.
    let directory =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().map_err(tunnel_socket_error)?;
    let path = directory.path().join("tls");
    let listener = UnixListener::bind(&path).map_err(tunnel_socket_error)?;
    let relay = async { start_relay(listener.accept().await?.0, address, name, tls, tcp_timeout).await };
    let (conn, ()) = tokio::try_join!(Conn::new(options.socket(Some(path.to_string_lossy()))), relay)?;
    Ok(conn)
}

/// Relays the login, and starts a task that relays everything after it.
async fn start_relay(
    mut driver: UnixStream,
    address: SocketAddr,
    name: ServerName<'static>,
    tls: ClientConfig,
    tcp_timeout: Duration,
) -> Result<()> {
    let mut server = TcpStream::connect(address).await?;
    pilotman_connect::optional_setting(server.set_nodelay(true));
    pilotman_connect::keep_alive(&server, pilotman_session::unstable::SilenceTimes::KEEPALIVE, tcp_timeout)?;
    let greeting = forward(&mut server, &mut driver, 0).await?;
    let (_, mut login) = read_packet(&mut driver).await?;
    if !offers_tls(&greeting) || login.len() < TLS_REQUEST_LENGTH {
        return Err(DriverError::NoClientSslFlagFromServer.into());
    }
    login[1] |= TLS_FLAG;
    write_packet(&mut server, 1, &login[..TLS_REQUEST_LENGTH]).await?;
    let mut server = TlsConnector::from(Arc::new(tls)).connect(name, server).await?;
    write_packet(&mut server, 2, &login).await?;
    let (mut from_driver, mut to_driver) = driver.into_split();
    let (mut from_server, mut to_server) = tokio::io::split(server);
    // The server has received one packet that the driver didn't send, the TLS request. So the server's sequence ids are
    // one ahead of the driver's until the login ends.
    let requests = async {
        loop {
            if let Err(error) = forward(&mut from_driver, &mut to_server, 1).await {
                return error;
            }
        }
    };
    let replies = async {
        while !matches!(forward(&mut from_server, &mut to_driver, -1).await?.first(), Some(&(OK | ERROR))) {}
        io::Result::Ok(())
    };
    tokio::select! {
        ended = replies => ended?,
        error = requests => return Err(error.into()),
    }
    tokio::spawn(async move {
        // Close both sides when either ends: the server must free the locks, and the driver must notice.
        let ended = tokio::select! {
            ended = tokio::io::copy(&mut from_driver, &mut to_server) => ended,
            ended = tokio::io::copy(&mut from_server, &mut to_driver) => ended,
        };
        if let Err(error) = ended {
            // The session's holders don't know yet.
            let _held_back = logs::hold_back();
            logs::debug!(%error, "an encrypted connection has failed");
        }
    });
    Ok(())
}

/// Returns whether the server's greeting has the TLS flag. The flag is 15 bytes after the NUL that ends the version. In
/// between are the connection id (4 bytes), a part of the salt (8), a filler (1) and the first byte of the
/// capabilities.
fn offers_tls(greeting: &[u8]) -> bool {
    greeting.iter().skip_while(|byte| **byte != 0).nth(15).is_some_and(|flags| flags & TLS_FLAG != 0)
}

/// Forwards one packet with `shift` added to its sequence id, and returns its payload.
async fn forward(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    shift: i8,
) -> io::Result<Vec<u8>> {
    let (sequence_id, payload) = read_packet(from).await?;
    write_packet(to, sequence_id.wrapping_add_signed(shift), &payload).await?;
    Ok(payload)
}

async fn read_packet(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Vec<u8>)> {
    let [low, middle, high, sequence_id] = from.read_u32_le().await?.to_le_bytes();
    let mut payload = vec![0; u32::from_le_bytes([low, middle, high, 0]) as usize];
    from.read_exact(&mut payload).await?;
    Ok((sequence_id, payload))
}

async fn write_packet(to: &mut (impl AsyncWrite + Unpin), sequence_id: u8, payload: &[u8]) -> io::Result<()> {
    to.write_all(&[&payload.len().to_le_bytes()[..3], &[sequence_id], payload].concat()).await?;
    to.flush().await
}
