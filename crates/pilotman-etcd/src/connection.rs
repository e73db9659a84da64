//! One HTTP/2 connection to one member, with its login and its two streams.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use http::uri::{PathAndQuery, Uri};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pilotman_connect::{
    CertificateCheck, Host, keep_alive, optional_setting, require_crypto_provider, tls_cause, tls_error,
};
use pilotman_core::backend::{BackendError, Effect, Environment, within};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::unstable::{explain_refusal, logs};
use pilotman_core::{Error, Result};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use crate::login::{SharedToken, Token};
use crate::messages::{Header, KeepAlive, Keys, Login, Range, Request, Response, WatchRequest};
use crate::stream::{Listener, SharedStream, Streamed};
use crate::{Etcd, failure, locked};

const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_LIMIT: Duration = Duration::from_secs(30);
/// How long to wait for a member's first bytes. etcd sends them at once, but a proxy may let the client begin.
const GREETING_LIMIT: Duration = Duration::from_millis(500);
/// How long a new connection may be silent before another one to the same address is tried as well.
const HEAD_START: Duration = Duration::from_secs(1);

/// A stream is opened on first use, and again after it has ended.
type StreamSlot<Q> = Mutex<Option<Arc<SharedStream<Q>>>>;

pub(crate) struct Connection {
    pub(crate) host: Host,
    origin: Uri,
    sender: SendRequest<Body>,
    has_login: bool,
    token: Token,
    keep_alives: StreamSlot<KeepAlive>,
    watches: StreamSlot<WatchRequest>,
    clock: Arc<dyn Clock>,
    last_answer: Mutex<Time>,
    /// The shortest time that an answer has taken.
    round_trip: Mutex<Duration>,
    /// The highest Raft term of an answer, or zero. Receivers hear of each election, but not of the first answer.
    term: watch::Sender<u64>,
    /// A retired connection gets no new requests, but can still answer the old ones.
    retired: watch::Sender<bool>,
    /// Whether it was retired through no fault of its member.
    is_blameless: AtomicBool,
    /// Dropping the connection ends these.
    tasks: Mutex<JoinSet<()>>,
}

impl Connection {
    /// Connects, checks that the member is in touch with a majority, and logs in unless it accepts the shared token.
    pub(crate) async fn open(
        options: &Etcd,
        environment: &Environment,
        token: &SharedToken,
        host: &Host,
        address: Option<SocketAddr>,
    ) -> Result<Self> {
        let reach = || async {
            let connection = Self::unchecked(options, environment, token.get(), host.clone(), address).await?;
            let needs_login = connection.probe(options).await?;
            Ok::<_, Error>((connection, needs_login))
        };
        // The address may be a load balancer's, which has chosen a member that hangs.
        let mut tries = FuturesUnordered::new();
        let (mut connection, needs_login) = loop {
            tries.push(reach());
            if let Some(Some(reached)) = within(&environment.clock, HEAD_START, tries.next()).await {
                break reached?;
            }
        };
        drop(tries);
        if needs_login {
            let refused = connection.token.take();
            connection.token = token.replace(refused, connection.log_in(options)).await?;
        }
        Ok(connection)
    }

    /// Succeeds if a member answers at this address. That takes no leader and no login, because a refusal counts too.
    pub(crate) async fn ping(
        options: Etcd,
        environment: Environment,
        host: Host,
        address: Option<SocketAddr>,
    ) -> Result<()> {
        let connection = Self::dial(&options, &environment, host, address).await?;
        match connection.send(Range { is_local: true, ..Range::of(Keys::one(options.probe_key())) }).await {
            Err(status) if !failure::is_from_member(&status) => Err(connection.not_opened(&options, &status)),
            _ => Ok(()),
        }
    }

    /// Only connects. The member may be silent, have no leader, or refuse the token.
    pub(crate) async fn unchecked(
        options: &Etcd,
        environment: &Environment,
        token: Token,
        host: Host,
        address: Option<SocketAddr>,
    ) -> Result<Self> {
        Ok(Self { token, ..Self::dial(options, environment, host, address).await? })
    }

    async fn dial(options: &Etcd, environment: &Environment, host: Host, address: Option<SocketAddr>) -> Result<Self> {
        let unreachable = |error: std::io::Error| match tls_cause(&error) {
            Some(cause) => tls_error(&host, cause),
            None => not_connected(options, &host).with_source(error),
        };
        let (Host::Tcp(name, _), Some(address)) = (&host, address) else {
            return Err(Error::misconfigured("etcd needs a host and a port"));
        };
        if options.tls.is_some() {
            require_crypto_provider("etcd:// instead of etcds://")?;
        }
        let stream = TcpStream::connect(address).await.map_err(|error| {
            not_connected(options, &host).with_advice("check that the member runs and is reachable").with_source(error)
        })?;
        optional_setting(stream.set_nodelay(true));
        optional_setting(keep_alive(&stream, KEEPALIVE_IDLE, KEEPALIVE_LIMIT));
        match &options.tls {
            None => Self::over(stream, options, environment, host.clone()).await,
            Some(certificates) => {
                let name = ServerName::try_from(options.server_name.as_ref().unwrap_or(name).clone())
                    .map_err(|_| Error::misconfigured("the server's name is not valid for TLS"))?;
                let mut config = certificates.config(CertificateCheck::AuthorityAndName, rustls::ALL_VERSIONS)?;
                config.alpn_protocols = vec![b"h2".to_vec()];
                let mut stream =
                    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(unreachable)?;
                // TLS 1.3 refuses a client's certificate after the handshake, and HTTP/2 would hide the reason.
                within(&environment.clock, GREETING_LIMIT, stream.fill_buf()).await.transpose().map_err(unreachable)?;
                Self::over(stream, options, environment, host.clone()).await
            }
        }
    }

    async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        options: &Etcd,
        environment: &Environment,
        host: Host,
    ) -> Result<Self> {
        let scheme = if options.tls.is_some() { "https" } else { "http" };
        let origin = format!("{scheme}://{host}").parse();
        let origin = origin.map_err(|_| Error::misconfigured("a host of the etcd cluster is not a valid host name"))?;
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
        let (sender, driver) = handshake.map_err(|error| not_connected(options, &host).with_source(error))?;
        let retired = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        let ended = retired.clone();
        tasks.spawn(async move {
            if let Err(error) = driver.await {
                logs::debug!(%error, "a connection to etcd broke");
            }
            ended.send_replace(true);
        });
        Ok(Self {
            host,
            origin,
            sender,
            has_login: options.login.is_some(),
            token: None,
            keep_alives: Mutex::default(),
            watches: Mutex::default(),
            clock: environment.clock.clone(),
            last_answer: Mutex::default(),
            round_trip: Mutex::new(Duration::MAX),
            term: watch::Sender::new(0),
            retired,
            is_blameless: AtomicBool::new(false),
            tasks: Mutex::new(tasks),
        })
    }

    /// Reads a key, and returns whether the connection must log in.
    ///
    /// A member asks the majority before it looks at the token. So even a refusal shows that it works.
    async fn probe(&self, options: &Etcd) -> Result<bool> {
        match self.call(Range::of(Keys::one(options.probe_key()))).await {
            Err(status) if self.has_login && failure::needs_new_login(&status) => Ok(true),
            // The role may allow only some locks.
            Err(status) if status.code() != Code::PermissionDenied => Err(self.not_opened(options, &status)),
            _ => Ok(self.has_login && self.token.is_none()),
        }
    }

    async fn log_in(&self, options: &Etcd) -> Result<Token> {
        let Some((user, password)) = &options.login else { return Ok(None) };
        let password = password.read().map_err(|error| error.with_effect(Effect::None))?;
        let reply = match self.call(Login { user: user.clone(), password: password.clone() }).await {
            Ok(reply) => reply,
            // Clients get their logins before the cluster starts to require them.
            Err(status) if status.message().ends_with("authentication is not enabled") => return Ok(None),
            Err(status) => return Err(explain_refusal(self.not_opened(options, &status), &password)),
        };
        let mut token = AsciiMetadataValue::try_from(reply.token)
            .map_err(|_| self.not_opened(options, &Status::invalid_argument("its token is not ASCII")))?;
        token.set_sensitive(true);
        Ok(Some(token))
    }

    fn not_opened(&self, options: &Etcd, status: &Status) -> Error {
        match failure::transport_cause(status) {
            Some(cause) => not_connected(options, &self.host).with_source(cause),
            None => failure::error(&self.host, status).with_effect(Effect::None),
        }
    }

    fn grpc(
        &self,
    ) -> Grpc<impl GrpcService<Body, ResponseBody = hyper::body::Incoming, Error = hyper::Error, Future: Send> + use<>>
    {
        let mut sender = self.sender.clone();
        let service = tower::service_fn(move |request| sender.send_request(request));
        Grpc::with_origin(service, self.origin.clone()).max_decoding_message_size(usize::MAX)
    }

    fn with_metadata<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        // A member without a leader then refuses requests and ends streams, instead of leaving them unanswered.
        request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    async fn send<Q: Request>(&self, request: Q) -> Result<Q::Response, Status> {
        let path = PathAndQuery::from_static(Q::PATH);
        let codec = ProstCodec::<Q, Q::Response>::default();
        let sent = self.clock.now();
        let answer = self.grpc().unary(self.with_metadata(request), path, codec).await;
        let mut round_trip = locked(&self.round_trip);
        *round_trip = self.clock.now().since(sent).min(*round_trip);
        answer.map(tonic::Response::into_inner)
    }

    /// Sends one request, and returns its response.
    pub(crate) async fn call<Q: Request>(&self, request: Q) -> Result<Q::Response, Status> {
        self.send(request).await.inspect(|response| self.note_answer(response.header()))
    }

    fn listen<Q: Streamed>(&self, slot: &StreamSlot<Q>, request: impl FnOnce(i64) -> Q) -> Listener<Q> {
        let mut slot = locked(slot);
        slot.take_if(|stream| stream.has_ended());
        slot.get_or_insert_with(|| self.open_stream()).send(request)
    }

    fn open_stream<Q: Streamed>(&self) -> Arc<SharedStream<Q>> {
        let (stream, requests) = SharedStream::new();
        let requests = self.with_metadata(requests);
        let mut grpc = self.grpc();
        let shared = stream.clone();
        let mut tasks = locked(&self.tasks);
        // The set keeps the tasks of earlier streams until they are joined.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(async move {
            let codec = ProstCodec::<Q, Q::Response>::default();
            let opened = grpc.streaming(requests, PathAndQuery::from_static(Q::PATH), codec).await;
            shared.deliver(opened.map(tonic::Response::into_inner)).await;
        });
        stream
    }

    /// Renews a lease. Returns the Raft term of the answer, or `None` if the lease has ended.
    pub(crate) async fn keep_alive(&self, id: i64) -> Result<Option<u64>, Status> {
        let answer = self.listen(&self.keep_alives, |_| KeepAlive { id }).next().await?;
        if answer.id != id {
            return Err(Status::aborted("it answered renewals in another order than they were sent"));
        }
        self.note_answer(answer.header());
        Ok((answer.seconds > 0).then_some(answer.header().raft_term))
    }

    /// Creates a watch with the request that `create` makes for its id.
    pub(crate) async fn watch(
        &self,
        create: impl FnOnce(i64) -> WatchRequest,
    ) -> Result<Listener<WatchRequest>, Status> {
        let mut listener = self.listen(&self.watches, create);
        let created = listener.next().await?;
        if created.canceled { Err(Status::aborted(created.cancel_reason)) } else { Ok(listener) }
    }

    fn note_answer(&self, header: Header) {
        *locked(&self.last_answer) = self.clock.now();
        // Locked first, so that no renewal is repeated on the old stream.
        let mut keep_alives = locked(&self.keep_alives);
        let has_new_leader = self.term.send_if_modified(|term| {
            let known = *term;
            *term = known.max(header.raft_term);
            known != 0 && known < *term
        });
        // A member renews one lease after another, and may wait seconds for the old leader to answer the first.
        if has_new_leader && let Some(stream) = keep_alives.take() {
            stream.close();
        }
    }

    /// Completes when an answer shows that there has been an election since this call.
    pub(crate) fn leader_changed(&self) -> impl Future<Output = ()> {
        let mut term = self.term.subscribe();
        async move {
            // `self` has the sender, so the channel stays open.
            let _ = term.changed().await;
        }
    }

    /// Returns the error for a failed request, and retires the connection if a new one may do better.
    pub(crate) fn failed(&self, status: &Status) -> Error {
        if self.has_login && failure::needs_new_login(status) {
            self.retire(true);
            return failure::error(&self.host, &Status::unauthenticated("the login has expired"));
        }
        let error = failure::error(&self.host, status);
        if error.retry_after() == Some(Duration::ZERO) && !failure::is_change_of_leader(status) {
            // A member forgets a token that it hasn't seen for five minutes. So this one gets a head start to find a
            // leader, because the others may ask for a login.
            self.retire(self.token.is_some() && failure::has_no_leader(status));
        }
        error
    }

    fn retire(&self, is_blameless: bool) {
        self.is_blameless.store(is_blameless, Ordering::Relaxed);
        self.retired.send_replace(true);
    }

    pub(crate) fn round_trip(&self) -> Duration {
        *locked(&self.round_trip)
    }

    pub(crate) fn is_blameless(&self) -> bool {
        self.is_blameless.load(Ordering::Relaxed)
    }

    pub(crate) fn is_retired(&self) -> bool {
        *self.retired.borrow()
    }

    pub(crate) async fn retired(&self) {
        // `self` has the sender, so the channel stays open.
        let _ = self.retired.subscribe().wait_for(|is_retired| *is_retired).await;
    }

    /// Completes when the connection is retired, and retires it once it has answered nothing for `limit`.
    pub(crate) async fn stalled(&self, limit: Duration) {
        // Another connection would be no faster than a distant member's.
        let limit = self.round_trip().saturating_mul(2).max(limit);
        let mut since = self.clock.now();
        while !self.is_retired() {
            tokio::select! {
                () = self.retired() => {}
                () = Sleep::until(self.clock.clone(), since.after(limit)) => {}
            }
            let last_answer = *locked(&self.last_answer);
            if last_answer <= since && !self.is_retired() {
                self.retire(false);
            }
            since = last_answer;
        }
    }
}

fn not_connected(options: &Etcd, host: &Host) -> Error {
    let advice = match options.tls {
        Some(_) => "check that this is the member's client port; if it has no TLS, write etcd://",
        None => "check that this is the member's client port; if it has TLS, write etcds://",
    };
    Error::unsent(format!("can't connect to etcd at {host}")).with_advice(advice)
}
