//! A proxy that breaks one exchange. Other connections, and new ones, keep working.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::backends::OPERATION_TIMEOUT;
use crate::exchange::{Break, Phase, SharedTrace, Trace};
use crate::grpc::Calls;
use crate::protocol::Protocol;

/// How long a close takes to reach the other end of a broken connection. It stays below a second on a busy machine.
const CLOSE_DELAY: Duration = Duration::from_millis(900);

/// How long after the client's timeout or close a late request arrives, so that it follows the client's undo.
const LATE_DELAY: Duration = Duration::from_millis(500);

const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().enable_all().build().expect("cannot start the proxies' threads"));

/// Dropping the proxy closes its connections.
pub(crate) struct Proxy {
    pub(crate) port: u16,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(crate) fn start(server_port: u16, tls: Option<Arc<ClientConfig>>, trace: SharedTrace) -> io::Result<Self> {
        let listener = RUNTIME.block_on(TcpListener::bind(pilotman_testkit::net::free_address()))?;
        let port = listener.local_addr()?.port();
        let task = RUNTIME.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let client = match listener.accept().await {
                    Ok((client, _)) => client,
                    Err(error) => return trace.lock().note("proxy", &format!("cannot accept: {error}")),
                };
                let (name, tls, trace) = (format!("#{}", connections.len() + 1), tls.clone(), trace.clone());
                trace.lock().open_connections += 1;
                connections.spawn(async move {
                    let result = async {
                        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server_port)).await?;
                        relay(End::new(client, None).await?, End::new(server, tls).await?, &name, &trace).await
                    };
                    let line = result.await.map_or_else(|error| format!("closed: {error}"), |()| "closed".to_owned());
                    let mut trace = trace.lock();
                    trace.note(&name, &line);
                    trace.open_connections -= 1;
                });
            }
        });
        Ok(Self { port, task })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The proxy's connection to the client or to the server.
struct End {
    stream: Box<dyn Stream>,
    socket: OwnedFd,
    /// What has been received and not passed on.
    received: Vec<u8>,
}

impl End {
    async fn new(stream: TcpStream, tls: Option<Arc<ClientConfig>>) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        let socket = stream.as_fd().try_clone_to_owned()?;
        let stream: Box<dyn Stream> = match tls {
            Some(tls) => {
                Box::new(TlsConnector::from(tls).connect(ServerName::from(Ipv4Addr::LOCALHOST), stream).await?)
            }
            None => Box::new(stream),
        };
        Ok(Self { stream, socket, received: Vec::with_capacity(1 << 17) })
    }

    /// Returns `false` if the peer has closed or reset the connection.
    async fn receive(&mut self) -> bool {
        matches!(self.stream.read_buf(&mut self.received).await, Ok(1..))
    }

    async fn receive_until_closed(&mut self) {
        while self.receive().await {}
    }

    async fn pass_to(&mut self, other: &mut Self) -> io::Result<()> {
        other.stream.write_all(&self.received).await?;
        self.received.clear();
        other.stream.flush().await
    }

    fn reset(self) -> io::Result<()> {
        Ok(rustix::net::sockopt::set_socket_linger(&self.socket, Some(Duration::ZERO))?)
    }
}

/// The exchanges on a connection whose server answers in the order of the requests.
#[derive(Default)]
struct Turns {
    unanswered: Vec<usize>,
    armed: Option<Break>,
    last_reply_phase: Option<Phase>,
}

impl Turns {
    /// Records what has arrived from one end, and returns the break that hits it.
    fn observe(&mut self, trace: &mut Trace, name: &str, is_request: bool, bytes: &[u8]) -> Option<Break> {
        // Within one phase, more data from the server is the rest of its last reply.
        if is_request || self.unanswered.is_empty() && self.last_reply_phase != Some(trace.phase) {
            let (index, way) = trace.begin(name, is_request.then_some(bytes));
            self.unanswered.push(index);
            self.armed = self.armed.or(way);
        }
        if !is_request {
            trace.note_reply(name, self.unanswered.drain(..), bytes);
            self.last_reply_phase = Some(trace.phase);
        }
        self.armed.take_if(|way| way.hits_request() == is_request)
    }
}

async fn relay(mut client: End, mut server: End, name: &str, trace: &SharedTrace) -> io::Result<()> {
    let protocol = trace.lock().protocol;
    let (mut turns, mut calls) = (Turns::default(), (protocol == Protocol::Grpc).then(Calls::new));
    loop {
        let (is_request, is_open) = tokio::select! {
            is_open = client.receive() => (true, is_open),
            is_open = server.receive() => (false, is_open),
        };
        if !is_open {
            return Ok(());
        }
        if is_request && protocol.is_partial(&client.received) {
            continue;
        }
        let way = {
            let (mut trace, bytes) = (trace.lock(), if is_request { &client.received } else { &server.received });
            let way = match &mut calls {
                Some(calls) => calls.observe(&mut trace, name, is_request, bytes),
                None => turns.observe(&mut trace, name, is_request, bytes),
            };
            way.inspect(|way| {
                trace.note(name, &format!("BREAK {}", way.name()));
                trace.has_fired = true;
            })
        };
        match way {
            None if is_request => client.pass_to(&mut server).await?,
            None => server.pass_to(&mut client).await?,
            Some(Break::LateRequest) => {
                let length = client.received.len();
                let _still_open = timeout(OPERATION_TIMEOUT, client.receive_until_closed()).await;
                sleep(LATE_DELAY).await;
                trace.lock().note(name, "the late request arrives");
                // An HTTP server cancels a request if the close follows at once. So does a frame that cancels a call.
                let later = if calls.is_some() { client.received.split_off(length) } else { Vec::new() };
                client.pass_to(&mut server).await?;
                sleep((CLOSE_DELAY - LATE_DELAY) / 2).await;
                if let Some(calls) = &mut calls {
                    calls.observe(&mut trace.lock(), name, true, &later);
                    server.stream.write_all(&later).await?;
                }
            }
            Some(Break::LostRequest | Break::LostReply) => {
                let line = tokio::select! {
                    () = client.receive_until_closed() => "the client closes",
                    () = server.receive_until_closed() => "the server closes",
                };
                trace.lock().note(name, line);
                sleep(CLOSE_DELAY).await;
                return Ok(());
            }
            Some(Break::ClientReset) => return reset_in_turn(client, server).await,
            Some(Break::ServerReset) => return reset_in_turn(server, client).await,
            Some(Break::RefusalBefore | Break::RefusalAfter) => {
                let refusal = calls.map_or(REFUSAL.to_vec(), |calls| calls.refusal());
                return client.stream.write_all(&refusal).await;
            }
        }
    }
}

async fn reset_in_turn(first: End, second: End) -> io::Result<()> {
    first.reset()?;
    sleep(CLOSE_DELAY).await;
    second.reset()
}
