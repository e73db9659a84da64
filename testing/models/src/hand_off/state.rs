//! The state of the server, the network and the clients. All times are ages or remaining times, in ticks.
//!
//! A *ticket* is the number that orders a queue entry. A *push* is a notification from the server to a waiter.

use std::fmt;
use std::hash::{Hash, Hasher};

use super::Setup;
use crate::list::List;

/// The id of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Id {
    pub(super) client: u8,
    pub(super) attempt: u8,
}

/// The Redis key of a held mutex.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Lock {
    pub(super) owner: Id,
    pub(super) token: u8,
    /// How long until the key expires.
    pub(super) left: u8,
    /// The number of consecutive hand-offs that led to this hold.
    pub(super) count: u8,
}

/// A queue entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) id: Id,
    pub(super) ticket: u8,
    /// The ticks until the entry expires. At 0 it has expired but is still queued.
    pub(super) left: u8,
    /// A plain `SET` took the lock while this entry was queued. Only the checks use this.
    pub(super) is_overtaken: bool,
}

/// A request from a client to the server.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) kind: RequestKind,
    pub(super) attempt: u8,
    /// Whether the client still waits for the reply.
    pub(super) awaited: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum RequestKind {
    Acquire,
    Renew,
    Release,
    /// A release that also removes the attempt from the queue.
    Abandon,
    /// `SET NX PX`.
    Set,
    /// The `EXISTS` that follows a `SET`. Other clients' requests can run between the two.
    CheckQueue,
    /// The release of a lock that was taken with `SET`, possibly ahead of a waiter.
    Undo,
}

/// A message to a client. A reply always belongs to the last request of the client's current attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Message {
    /// The acquire succeeded.
    Acquired {
        token: u8,
    },
    /// The acquire failed, and the client is queued with this ticket.
    Enqueued {
        ticket: u8,
    },
    /// The reply to `SET`.
    Set {
        succeeded: bool,
    },
    /// The reply to the `EXISTS` that checks for a queue.
    Queue {
        exists: bool,
    },
    Undone,
    Renewed,
    /// The renewal found that the client no longer has the lock.
    Gone,
    /// A push that hands the lock to a waiter.
    Granted {
        attempt: u8,
        ticket: u8,
        token: u8,
    },
    /// A push that tells a waiter that the lock is free.
    Free {
        attempt: u8,
    },
}

impl Message {
    pub(super) fn is_push(self) -> bool {
        matches!(self, Self::Granted { .. } | Self::Free { .. })
    }
}

/// Pushes that arrived while the client was waiting for a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct PendingPushes {
    /// The ticket and the token of each grant.
    pub(super) granted: List<(u8, u8), 4>,
    /// Whether a [`Message::Free`] arrived.
    pub(super) free: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Idle,
    /// The client has sent `SET` and `EXISTS`. `succeeded` is the reply to `SET`, once it has arrived.
    Setting {
        request_age: u8,
        succeeded: Option<bool>,
    },
    /// The client undoes its `SET`.
    Undoing {
        is_sent: bool,
    },
    /// The client calls the acquire script. `request_age` is `None` until it has sent the request.
    Asking {
        request_age: Option<u8>,
        pushes: PendingPushes,
    },
    /// The client is queued and waits for a push. It sent its last acquire `request_age` ticks ago.
    Listening {
        request_age: u8,
        ticket: u8,
    },
    /// The client believes that it holds the lock for `left` more ticks. `renewing` is the age of the renewal in
    /// flight.
    Holding {
        left: u8,
        renewing: Option<u8>,
    },
    Dead,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) phase: Phase,
    /// The number of the current attempt, or of the last one.
    pub(super) attempt: u8,
    pub(super) attempts_left: u8,
    pub(super) needs_token: bool,
    /// Whether the client has a connection.
    pub(super) connected: bool,
    /// The server has not noticed that the connection closed.
    pub(super) half_open: bool,
    /// Requests in flight, in order.
    pub(super) outbox: List<Request, 6>,
    /// Requests in flight on a broken connection.
    pub(super) stray: List<Request, 8>,
    /// Replies and pushes in flight, in order.
    pub(super) inbox: List<Message, 6>,
    /// Releases that wait for a connection.
    pub(super) unsent_releases: List<Request, 4>,
}

impl Client {
    /// Returns whether the client has no message in flight.
    pub(super) fn has_nothing_in_flight(&self) -> bool {
        self.outbox.is_empty() && self.stray.is_empty() && self.inbox.is_empty() && self.unsent_releases.is_empty()
    }
}

/// How many faults of each kind can still be injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Faults {
    /// A connection breaks. Messages to the client are lost. Requests in flight may still arrive, even after those sent
    /// on the next connection.
    pub disconnect: u8,
    /// A push is lost.
    pub lose_push: u8,
    /// A reply is lost.
    pub lose_reply: u8,
    /// A client retries a request that is merely slow.
    pub give_up: u8,
    /// A client crashes.
    pub crash: u8,
    /// A waiter is cancelled.
    pub cancel: u8,
    /// The server's clock is set back.
    pub step_back: u8,
}

/// The names of the clients in traces. Comparisons ignore them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Names(pub(super) [char; 3]);

impl Hash for Names {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

/// The server, the network and the clients at one moment. All times are relative to that moment.
#[derive(Debug, Clone, Hash)]
pub struct State {
    pub(super) lock: Option<Lock>,
    pub(super) queue: List<Entry, 6>,
    /// The last token that the server issued.
    pub(super) counter: u8,
    /// The server's clock was set back, so a timestamp would be smaller than the tokens and tickets already issued.
    pub(super) is_clock_behind: bool,
    pub(super) clients: List<Client, 3>,
    /// The highest token of any holder so far, which is the last holder's token.
    pub(super) highest: u8,
    /// An acquire arrived over a broken connection. Its attempt may have ended, so the key may stay until it expires.
    pub(super) had_stray_acquire: bool,
    /// How many more faults of each kind can be injected.
    pub(super) left: Faults,
    pub(super) total_faults_left: u8,
    pub(super) names: Names,
}

/// A kind of action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Act {
    /// Time passes.
    Tick,
    /// An attempt begins.
    Begin,
    /// A waiter requests the lock, refreshes its queue entry, or undoes its plain `SET`.
    Ask,
    /// The server runs the client's oldest request in flight.
    Serve,
    /// The server runs a request from a broken connection.
    ServeStray,
    /// The client reads its next message.
    Receive,
    /// The client stops waiting for a reply.
    GiveUp,
    /// The waiter is cancelled.
    Cancel,
    /// The holder renews.
    Renew,
    /// The holder releases.
    Release,
    /// The client reconnects, and sends the first of its unsent releases.
    SendPendingReleases,
    /// The connection breaks.
    Break,
    /// The server notices that a connection has broken.
    DetectDisconnect,
    /// The first push in flight is lost.
    LosePush,
    /// The first reply in flight is lost.
    LoseReply,
    /// The client crashes.
    Crash,
    /// The server's clock is set back.
    StepBack,
}

/// An action of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Action {
    /// The client's index.
    pub client: u8,
    /// The kind of action.
    pub act: Act,
}

impl State {
    pub(super) fn new(setup: &Setup) -> Self {
        let client = |attempts_left, needs_token| Client {
            phase: Phase::Idle,
            attempt: 0,
            attempts_left,
            needs_token,
            connected: true,
            half_open: false,
            outbox: List::default(),
            stray: List::default(),
            inbox: List::default(),
            unsent_releases: List::default(),
        };
        let mut all = List::default();
        for &attempts in &setup.attempts[..setup.clients] {
            all.push(client(attempts, all.len() >= setup.without_token));
        }
        Self {
            lock: None,
            queue: List::default(),
            counter: 0,
            is_clock_behind: false,
            clients: all,
            highest: 0,
            had_stray_acquire: false,
            left: setup.faults,
            total_faults_left: setup.max_total_faults,
            names: Names(['A', 'B', 'C']),
        }
    }

    /// Returns whether another fault may be injected, given that `left` faults of its kind remain.
    pub(super) fn can_inject(&self, left: u8) -> bool {
        left > 0 && self.total_faults_left > 0
    }

    /// Returns the client at this index.
    ///
    /// # Panics
    ///
    /// Panics if the index is out of range.
    pub(super) fn client(&mut self, client: usize) -> &mut Client {
        self.clients.get_mut(client).expect("the client of an action exists")
    }
}

impl State {
    fn name(&self, client: impl Into<usize>) -> char {
        self.names.0.get(client.into()).copied().unwrap_or('?')
    }

    /// Describes an action.
    pub(super) fn show(&self, Action { client, act }: Action) -> String {
        match act {
            Act::Tick | Act::StepBack => format!("{act:?}"),
            _ => format!("{} {act:?}", self.name(client)),
        }
    }

    fn format_id(&self, id: Id) -> String {
        format!("{}{}", self.name(id.client), id.attempt)
    }
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}{}", self.kind, self.attempt, if self.awaited { "" } else { "*" })
    }
}

/// Formats the state as `server | clients`. Tokens and tickets appear as their ranks.
///
/// The lock appears as `owner#token ticks_left`, and a queue entry as `id@ticket ticks_left`. Each client shows its
/// phase and its messages in flight: `>` to the server, `~` to the server over a broken connection, `<` from the
/// server.
impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lock {
            Some(lock) => write!(f, "{}#{} {}", self.format_id(lock.owner), lock.token, lock.left)?,
            None => write!(f, "free")?,
        }
        for entry in self.queue.iter() {
            write!(f, ", {}@{} {}", self.format_id(entry.id), entry.ticket, entry.left)?;
        }
        let mut clients: Vec<_> = self.names.0.into_iter().zip(self.clients.iter()).collect();
        clients.sort_by_key(|(name, _)| *name);
        for (name, client) in clients {
            write!(f, " | {name} ")?;
            match client.phase {
                Phase::Idle => write!(f, "idle")?,
                Phase::Setting { request_age, .. } => write!(f, "sets for {request_age}")?,
                Phase::Undoing { .. } => write!(f, "undoes")?,
                Phase::Asking { request_age: None, .. } => write!(f, "to ask")?,
                Phase::Asking { request_age: Some(request_age), pushes } => {
                    write!(f, "asks for {request_age}")?;
                    for (ticket, token) in pushes.granted.iter() {
                        write!(f, ", push @{ticket}#{token}")?;
                    }
                }
                Phase::Listening { request_age, ticket } => write!(f, "waits @{ticket}, sent {request_age} ago")?,
                Phase::Holding { left, .. } => write!(f, "HOLDS for {left}")?,
                Phase::Dead => write!(f, "dead")?,
            }
            let lists = [('>', client.outbox.iter().collect::<Vec<_>>()), ('~', client.stray.iter().collect())];
            for (sign, list) in lists.into_iter().filter(|(_, list)| !list.is_empty()) {
                write!(f, " {sign}{list:?}")?;
            }
            if !client.inbox.is_empty() {
                write!(f, " <{:?}", client.inbox.iter().collect::<Vec<_>>())?;
            }
            if !client.connected {
                write!(f, " cut off{}", if client.half_open { ", unnoticed" } else { "" })?;
            }
        }
        Ok(())
    }
}
