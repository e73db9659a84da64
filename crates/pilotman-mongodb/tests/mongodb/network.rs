//! Proxies in front of the members of a replica set. They can cut one member off from the others, but not from clients.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, OnceLock};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone, Default)]
pub(crate) struct Network {
    /// The proxy of the member that is cut off.
    isolated: Arc<OnceLock<u16>>,
}

impl Network {
    /// Starts a proxy, and returns its port.
    pub(crate) async fn proxy(&self, member: u16) -> u16 {
        let listener = TcpListener::bind(pilotman_testkit::net::free_address()).await.unwrap();
        let (network, port) = (self.clone(), listener.local_addr().unwrap().port());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(network.clone().relay(client, port, member));
            }
        });
        port
    }

    pub(crate) fn cut_off(&self, proxy: u16) {
        self.isolated.set(proxy).unwrap();
    }

    async fn relay(self, mut client: TcpStream, proxy: u16, member: u16) -> io::Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, member)).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((mut requests, to_client), (replies, mut to_server)) = (client.split(), server.split());
        // A member introduces itself in its first message, and names itself in each heartbeat.
        let first = read_message(&mut requests).await?;
        to_server.write_all(&first).await?;
        let is_member = contains(&first, b"internalClient");
        let is_lost = |message: &[u8]| {
            let Some(&isolated) = self.isolated.get().filter(|_| is_member) else { return false };
            let is_own_heartbeat =
                contains(message, b"replSetHeartbeat") && contains(message, format!(":{isolated}\0").as_bytes());
            proxy == isolated || is_own_heartbeat
        };
        tokio::try_join!(forward(requests, to_server, is_lost), forward(replies, to_client, is_lost)).map(drop)
    }
}

/// Starts a proxy that puts "is not allowed" into the message of an injected fault, and returns its port.
pub(crate) async fn proxy_that_denies(member: u16) -> u16 {
    async fn relay(mut client: TcpStream, member: u16) -> io::Result<()> {
        let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, member)).await?;
        let ((requests, mut to_client), (mut replies, to_server)) = (client.split(), server.split());
        let reword = async {
            while let Ok(mut reply) = read_message(&mut replies).await {
                if let Some(at) = reply.windows(15).position(|window| window == b"Failing command") {
                    reply[at..at + 15].copy_from_slice(b"is not allowed ");
                }
                to_client.write_all(&reply).await?;
            }
            Ok(())
        };
        tokio::try_join!(forward(requests, to_server, |_| false), reword).map(drop)
    }
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, member));
        }
    });
    port
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, is_lost: impl Fn(&[u8]) -> bool) -> io::Result<()> {
    loop {
        let message = read_message(&mut from).await?;
        if !is_lost(&message) {
            to.write_all(&message).await?;
        }
    }
}

async fn read_message(from: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let length = from.read_u32_le().await?;
    let mut message = length.to_le_bytes().to_vec();
    message.resize(length as usize, 0);
    from.read_exact(&mut message[4..]).await?;
    Ok(message)
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
