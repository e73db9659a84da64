//! A database whose holds end with their sessions, and the connections to it.
//!
//! As with TCP, the messages of a connection arrive once and in order. If one is lost, the connection falls silent,
//! and each end finds that out by its own timer.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::{Error, Result};

use super::table::Table;
use crate::history::Fault;
use crate::network::Link;
use crate::world::{Mailbox, Timer, lock};

/// After this many heartbeats, the client's system closes a silent connection. The server does so sooner.
pub(super) const KEEPALIVE_HEARTBEATS: u32 = 4;

#[derive(Default)]
pub(super) struct Database {
    /// The upper half of a claim's id is its session.
    pub(super) table: Table,
    pub(super) sessions: BTreeMap<u64, Arc<Connection>>,
}

impl Database {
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
    is_silent: bool,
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
        if std::mem::replace(&mut lock(&self.state).is_silent, true) {
            return;
        }
        let (world, client) = (&self.link.world, self.clone());
        self.link.note(format_args!("session {} falls silent", self.id));
        world.fault(Some(self.link.process), Fault::Revoked, Duration::ZERO);
        self.end_at_server(world.up_to(self.heartbeat * (KEEPALIVE_HEARTBEATS - 1)));
        self.link.deliver(self.heartbeat * KEEPALIVE_HEARTBEATS, move || client.close());
    }

    /// Ends the session after `delay`, without using its connection.
    pub(super) fn end_at_server(&self, delay: Duration) {
        let (database, id) = (self.database.clone(), self.id);
        self.link.world.after(delay, Timer::Outside(Box::new(move || lock(&database).end_session(id))));
    }

    /// Returns how long the next message in this direction takes, or `None` if it is lost.
    fn transit(self: &Arc<Self>, direction: usize) -> Option<Duration> {
        if lock(&self.state).is_silent {
            return None;
        }
        let Some(delay) = self.link.transit() else {
            self.fall_silent();
            return None;
        };
        let (now, arrival) = (self.link.world.now(), &mut lock(&self.state).arrivals[direction]);
        *arrival = (now + delay).max(*arrival);
        Some(*arrival - now)
    }

    /// Runs `action` on the server, unless the session ends first.
    pub(super) fn send_to_server(self: &Arc<Self>, action: impl FnOnce(&mut Database) + Send + 'static) {
        let Some(delay) = self.transit(0) else { return };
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
        if let Some(delay) = self.transit(1) {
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
        self.link.note(format_args!("session {} sends {statement:?}", self.id));
        let reply = Mailbox::new();
        let (connection, sent_reply) = (self.clone(), reply.clone());
        self.send_to_server(move |database| connection.answer(sent_reply, run(&mut database.table)));
        self.receive(&reply).await
    }
}
