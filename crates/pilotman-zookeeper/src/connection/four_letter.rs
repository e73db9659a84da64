//! Sends ZooKeeper's four-letter admin commands, such as `srvr` and `conf`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use pilotman_core::backend::{OPERATION_LIMIT, within};
use pilotman_core::clock::Clock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::connection::tcp;
use crate::connection::tls::{self, CertificateRules};
use crate::options::Tls;
use crate::options::host::Host;

const MAX_RESPONSE_BYTES: u64 = 64 * 1024;

/// Sends a command. Returns `None` if the server doesn't respond or doesn't allow the command.
pub(crate) async fn query(clock: &Arc<dyn Clock>, host: &Host, command: &str) -> Option<String> {
    let response = async { exchange(tcp::connect(host).await?, command).await };
    let answer = within(clock, OPERATION_LIMIT, response).await?.ok()?;
    (!answer.is_empty() && !answer.contains("not in the whitelist")).then_some(answer)
}

/// Sends `srvr` to one address of a host. Servers allow that command by default, and answer it without a leader.
pub(crate) async fn status(host: &Host, tls: Option<&Tls>, address: SocketAddr) -> io::Result<String> {
    let stream = TcpStream::connect(address).await?;
    let Some(tls) = tls else { return exchange(stream, "srvr").await };
    let stream = tls::handshake(tls, CertificateRules::Tunnel, host, stream).await.map_err(io::Error::other)?;
    exchange(stream, "srvr").await
}

/// Sends a command on a new connection, and returns the response.
pub(crate) async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, command: &str) -> io::Result<String> {
    stream.write_all(command.as_bytes()).await?;
    stream.flush().await?;
    let mut answer = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut answer).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Returns the value of `key` in a response.
pub(crate) fn value<'a>(answer: &'a str, key: &str) -> Option<&'a str> {
    answer.lines().find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix(['=', ':']).map(str::trim))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_found() {
        let answer = "tickTime=2000\nmaxSessionTimeout=40000\nMode: follower\n";
        assert_eq!(value(answer, "maxSessionTimeout"), Some("40000"));
        assert_eq!(value(answer, "Mode"), Some("follower"));
        assert_eq!(value(answer, "Latency"), None);
    }
}
