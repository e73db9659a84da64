//! Names the exchanges of a run, picks the one to break, and keeps the run's trace.
//!
//! Polls and heartbeats vary from run to run. So an exchange is numbered only among those of its phase and kind.

use std::fmt::{self, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use crate::protocol::{Protocol, printable};

/// The kind of a message that the server sends unasked: a greeting or a notification.
const PUSH: &str = "push";

/// A way to break an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Break {
    /// The request is lost, and the connection falls silent.
    LostRequest,
    /// The reply is lost, and the connection falls silent.
    LostReply,
    /// The client gets a reset instead of the reply. The server's end closes later.
    ClientReset,
    /// The server gets a reset after it has replied. The client's end closes later, without the reply.
    ServerReset,
    /// The request arrives after the client's timeout.
    LateRequest,
    /// A gateway answers 503, and the server gets nothing.
    RefusalBefore,
    /// A gateway replaces the server's reply with a 503.
    RefusalAfter,
}

impl Break {
    const ALL: [Self; 7] = [
        Self::LostRequest,
        Self::LostReply,
        Self::ClientReset,
        Self::ServerReset,
        Self::LateRequest,
        Self::RefusalBefore,
        Self::RefusalAfter,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LostRequest => "lost-request",
            Self::LostReply => "lost-reply",
            Self::ClientReset => "client-reset",
            Self::ServerReset => "server-reset",
            Self::LateRequest => "late-request",
            Self::RefusalBefore => "503-before",
            Self::RefusalAfter => "503-after",
        }
    }

    pub(crate) fn hits_request(self) -> bool {
        matches!(self, Self::LostRequest | Self::LateRequest | Self::RefusalBefore)
    }

    pub(crate) fn is_refusal(self) -> bool {
        matches!(self, Self::RefusalBefore | Self::RefusalAfter)
    }
}

/// How far the scenario has come, for the client behind the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has not mentioned the lock yet.
    Login,
    Acquire,
    /// Its rival's job has ended.
    Handoff,
    /// Its job runs.
    Work,
    /// Its job has ended.
    End,
}

/// Identifies an exchange across runs: `acquire-put-2`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExchangeId {
    pub(crate) phase: Phase,
    pub(crate) kind: String,
    pub(crate) number: usize,
}

impl fmt::Display for ExchangeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", format!("{:?}", self.phase).to_lowercase(), self.kind, self.number)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Exchange {
    pub(crate) id: ExchangeId,
    request_length: usize,
    has_reply: bool,
}

impl Exchange {
    pub(crate) fn breaks(&self, protocol: Protocol) -> impl Iterator<Item = Break> {
        let has_request = self.id.kind != PUSH;
        Break::ALL
            .into_iter()
            .filter(move |way| if way.hits_request() { has_request } else { self.has_reply })
            .filter(move |way| !way.is_refusal() || matches!(protocol, Protocol::Http | Protocol::Grpc) && has_request)
    }

    pub(crate) fn repeats(&self, other: &Self) -> bool {
        (self.id.phase, &self.id.kind, self.request_length) == (other.id.phase, &other.id.kind, other.request_length)
    }
}

/// The exchange to break, and how.
pub(crate) type Target = (ExchangeId, Break);

/// The state that a scenario shares with its proxy and its clients.
#[derive(Clone)]
pub(crate) struct SharedTrace(Arc<Mutex<Trace>>);

impl SharedTrace {
    pub(crate) fn new(protocol: Protocol, lock: &str, target: Option<Target>) -> Self {
        Self(Arc::new(Mutex::new(Trace {
            protocol,
            target,
            phase: Phase::Login,
            exchanges: Vec::new(),
            has_fired: false,
            open_connections: 0,
            text: String::new(),
            lock: lock.to_owned(),
            start: Instant::now(),
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Trace> {
        self.0.lock().expect("no update of a trace panics")
    }
}

pub(crate) struct Trace {
    pub(crate) protocol: Protocol,
    pub(crate) target: Option<Target>,
    pub(crate) phase: Phase,
    pub(crate) exchanges: Vec<Exchange>,
    pub(crate) has_fired: bool,
    pub(crate) open_connections: usize,
    /// The messages, the break and the clients' output.
    pub(crate) text: String,
    lock: String,
    start: Instant,
}

impl Trace {
    pub(crate) fn note(&mut self, source: &str, line: &str) {
        let (seconds, line) = (self.start.elapsed().as_secs_f64(), line.replace(&self.lock, "LOCK"));
        writeln!(self.text, "  {seconds:6.3} {source} {line}").expect("a string can grow");
    }

    /// Records an exchange, which has no request if the server begins it. Returns its index, and its break if it is
    /// the target.
    pub(crate) fn begin(&mut self, connection: &str, request: Option<&[u8]>) -> (usize, Option<Break>) {
        let kind = request.map_or(PUSH.to_owned(), |request| self.protocol.kind(request));
        let request = request.unwrap_or_default();
        if self.phase == Phase::Login && self.protocol.mentions(request, &self.lock) {
            self.phase = Phase::Acquire;
        }
        let earlier = self.exchanges.iter().filter(|other| other.id.phase == self.phase && other.id.kind == kind);
        let id = ExchangeId { phase: self.phase, number: earlier.count() + 1, kind };
        self.note(connection, &format!("> {id}: {:.160}", printable(request)));
        let way = self.target.as_ref().filter(|target| target.0 == id).map(|target| target.1);
        self.exchanges.push(Exchange { id, request_length: request.len(), has_reply: false });
        (self.exchanges.len() - 1, way)
    }

    pub(crate) fn note_reply(&mut self, connection: &str, exchanges: impl Iterator<Item = usize>, reply: &[u8]) {
        exchanges.for_each(|index| self.exchanges[index].has_reply = true);
        self.note(connection, &format!("< {:.100}", printable(&reply[..reply.len().min(400)])));
    }

    /// Returns whether the target belongs to the current phase, and has not begun.
    pub(crate) fn awaits_target(&self) -> bool {
        self.target.as_ref().is_some_and(|(id, _)| id.phase == self.phase && self.exchanges.iter().all(|e| e.id != *id))
    }
}
