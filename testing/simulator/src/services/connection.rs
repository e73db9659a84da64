//! A database whose holds end with their sessions, and the connections to it.
//!
//! As with TCP, the messages of a connection arrive once and in order. If one is lost, the connection falls silent,
//! and each end finds that out by its own timer. A reset closes the client's end at once, and the server's end later.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::{Error, Result};

use super::table::Table;
use crate::history::Fault;
use crate::network::Link;
use crate::world::{Mailbox, Timer, World, lock};

/// After this many heartbeats, the client's system closes a silent connection. The server does so sooner.
pub(super) const KEEPALIVE_HEARTBEATS: u32 = 4;
const TO_SERVER: usize = 0;
const TO_CLIENT: usize = 1;

pub(super) struct Database {
    /// The upper half of a claim's id is its session.
    pub(super) table: Table,
    pub(super) sessions: BTreeMap<u64, Arc<Connection>>,
}

impl Database {
    pub(super) fn new(world: &Arc<World>) -> Self {
        Self { table: Table::new(world), sessions: BTreeMap::new() }
    }

    pub(super) fn end_session(&mut self, id: u64) {
        if let Some(connection) = self.sessions.remove(&id) {
            connection.link.note(format_args!("the server ends session {id}"));
            self.table.remove(|claim| claim.id >> 64 == u128::from(id), Duration::MAX);
            connection.clone().send_to_client(move || connection.close());
        }
    }
}

pub(super) struct Connection {
    pub(super) id: u64,
    pub(super) link: Arc<Link>,
    database: Arc<Mutex<Database>>,
    heartbeat: Duration,
    state: Mutex<State>,
    /// These receive a value when the client's end is closed: one for a running statement, one for the socket's watch.
    interrupted: Arc<Mailbox<()>>,
    pub(super) closed: Arc<Mailbox<()>>,
}

#[derive(Default)]
struct State {
    /// Once the connection is broken, the time at which the server notices that.
    server_ends: Option<Duration>,
    is_closed: bool,
    /// When the last message arrives, for each direction.
    arrivals: [Duration; 2],
}

impl Connection {
    pub(super) fn open(database: &Arc<Mutex<Database>>, link: &Arc<Link>, heartbeat: Duration) -> Arc<Self> {
        let connection = Arc::new(Self {
            id: link.world.new_id(),
            link: link.clone(),
            database: database.clone(),
            heartbeat,
            state: Mutex::default(),
            interrupted: Mailbox::new(),
            closed: Mailbox::new(),
        });
        lock(database).sessions.insert(connection.id, connection.clone());
        connection
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    fn close(&self) {
        lock(&self.state).is_closed = true;
        self.interrupted.put(());
        self.closed.put(());
    }

    pub(super) fn fall_silent(self: &Arc<Self>) {
        let at_server = self.link.world.up_to(self.heartbeat * (KEEPALIVE_HEARTBEATS - 1));
        self.break_off("falls silent", self.heartbeat * KEEPALIVE_HEARTBEATS, at_server);
    }

    /// Closes the client's end now, and the server's end after `delay`.
    pub(super) fn reset(self: &Arc<Self>, delay: Duration) {
        self.break_off("is reset", Duration::ZERO, delay);
        self.record_half_open();
    }

    /// Loses all later messages, and closes each end after its time.
    fn break_off(self: &Arc<Self>, how: &str, at_client: Duration, at_server: Duration) {
        if self.is_broken() {
            return;
        }
        let (world, client) = (&self.link.world, self.clone());
        lock(&self.state).server_ends = Some(world.now() + at_server);
        self.link.note(format_args!("session {} {how}", self.id));
        world.fault(Some(self.link.process), Fault::Revoked, Duration::ZERO);
        self.end_at_server(at_server);
        self.link.deliver(at_client, move || client.close());
    }

    fn is_broken(&self) -> bool {
        lock(&self.state).server_ends.is_some()
    }

    /// Records how long the server will keep this session, if it is broken. The client can't shorten that time.
    pub(super) fn record_half_open(&self) {
        let world = &self.link.world;
        if let Some(time) = lock(&self.state).server_ends.and_then(|end| end.checked_sub(world.now())) {
            world.fault(Some(self.link.process), Fault::HalfOpen, time);
        }
    }

    /// Notes that the client sends a statement. On a connection that broke while it was idle, the fault shows only now.
    pub(super) fn begin(&self, statement: impl fmt::Debug) {
        self.link.note(format_args!("session {} sends {statement:?}", self.id));
        if self.is_broken() {
            self.link.world.fault(Some(self.link.process), Fault::HalfOpen, Duration::ZERO);
        }
    }

    /// Ends the session after `delay`, without using its connection.
    pub(super) fn end_at_server(&self, delay: Duration) {
        let (database, id) = (self.database.clone(), self.id);
        self.link.world.after(delay, Timer::Outside(Box::new(move || lock(&database).end_session(id))));
    }

    /// Returns how long the next message in this direction takes, or `None` if it is lost.
    fn transit(self: &Arc<Self>, direction: usize) -> Option<Duration> {
        if self.is_broken() {
            return None;
        }
        let Some(delay) = self.link.transit() else {
            self.fall_silent();
            return None;
        };
        if let Some(open_for) = self.link.reset() {
            self.reset(open_for);
            // A request is already on its way.
            if direction == TO_CLIENT {
                return None;
            }
        }
        let (now, arrival) = (self.link.world.now(), &mut lock(&self.state).arrivals[direction]);
        *arrival = (now + delay).max(*arrival);
        Some(*arrival - now)
    }

    /// Runs `action` on the server, unless the session ends first.
    pub(super) fn send_to_server(self: &Arc<Self>, action: impl FnOnce(&mut Database) + Send + 'static) {
        let Some(delay) = self.transit(TO_SERVER) else { return };
        let (database, id) = (self.database.clone(), self.id);
        let arrive = move || {
            let mut database = lock(&database);
            if database.sessions.contains_key(&id) {
                action(&mut database);
            }
        };
        self.link.world.after(delay, Timer::Outside(Box::new(arrive)));
    }

    fn send_to_client(self: Arc<Self>, action: impl FnOnce() + Send + 'static) {
        if let Some(delay) = self.transit(TO_CLIENT) {
            self.link.deliver(delay, action);
        }
    }

    pub(super) fn answer<T: fmt::Debug + Send + 'static>(self: Arc<Self>, reply: Arc<Mailbox<T>>, answer: T) {
        self.link.note(format_args!("the server answers session {} with {answer:?}", self.id));
        self.send_to_client(move || reply.put(answer));
    }

    /// Waits for the reply to a statement, or for the end of the connection.
    pub(super) async fn receive<T: Send>(&self, reply: &Mailbox<T>) -> Result<T> {
        if !self.is_closed() {
            tokio::select! {
                biased;
                answer = reply.take() => return Ok(answer),
                () = self.interrupted.take() => {}
            }
        }
        Err(Error::unavailable("the connection is closed"))
    }

    /// Runs a statement that the server answers at once.
    pub(super) async fn query<T: fmt::Debug + Send + 'static>(
        self: &Arc<Self>,
        statement: impl fmt::Debug + Send,
        run: impl FnOnce(&mut Table) -> T + Send + 'static,
    ) -> Result<T> {
        self.begin(statement);
        let reply = Mailbox::new();
        let (connection, sent_reply) = (self.clone(), reply.clone());
        self.send_to_server(move |database| connection.answer(sent_reply, run(&mut database.table)));
        self.receive(&reply).await
    }
}
