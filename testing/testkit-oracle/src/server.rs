//! The handle through which a test starts and controls the stand-in.
//!
//! What it serves:
//!
//! - **Connect.** Accepts the connection with protocol version 318 and the client's packet size, and never redirects
//!   the client. An unknown service is refused with error 12514.
//! - **Negotiation of the protocol and data types.** Uses the message fields of Oracle Database 19c (field version 12).
//!   In that version, replies have no end-of-response flag, and a login takes two messages.
//! - **Login.** Checks the password with the 12c verifier (PBKDF2, SHA-512, AES-256). A wrong password is refused with
//!   ORA-01017. `Settings::has_old_password` and `Settings::demands_encryption` make the server require features that
//!   some drivers lack.
//! - **Execute, re-execute.** Runs anonymous blocks with IN, OUT and IN OUT binds of VARCHAR2, CHAR and NUMBER (64-bit
//!   integers). Answers queries on tables and a few system views, directly or through a `REF CURSOR`. Also runs
//!   INSERT, UPDATE, DELETE, COMMIT, CREATE TABLE, CREATE SEQUENCE, ALTER SEQUENCE, ALTER SESSION and ALTER SYSTEM
//!   KILL SESSION.
//! - **Ping, commit, rollback, logoff.** Answers all four. Commit and rollback also free the locks requested with
//!   `release_on_commit`.
//! - **Piggybacks (data sent along with a call).** Reads the list of closed cursors, and session labels such as the
//!   module and the action.
//! - **Markers (packets that interrupt or reset a call).** An interrupt ends the running call. The server answers with
//!   a break marker, waits for the client's reset, and then sends ORA-01013. `Settings::marks_errors` decides whether a
//!   marker also precedes other errors.
//! - **Messages that span several packets.** Receives and sends such messages.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::{io, mem};

use crate::builtin::Builtin;
use crate::catalog::{Catalog, Privilege};
use crate::connection;
use crate::database::{OraError, Value};
use crate::dbms_lock::{Entry, LockTable, Sid};
use crate::faults::{Fault, FaultInjector, Moment, Reply};
use crate::password::Verifier;

/// How a stand-in behaves.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The only user; the name is case-insensitive.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// The only service; the name is case-insensitive.
    pub service: String,
    /// The maximum packet size in bytes, at least 512. The client may ask for less. Default: 8192.
    pub largest_packet: usize,
    /// Whether the server announces each error with a break marker (a control packet), and sends the error itself only
    /// after the client's reset marker. Default: `false`.
    pub marks_errors: bool,
    /// Whether the server demands native encryption. Default: `false`.
    pub demands_encryption: bool,
    /// Whether the user's password is stored only in the format of Oracle 11g. Default: `false`.
    pub has_old_password: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            user: "pilotman".into(),
            password: "a-password".into(),
            service: "STANDIN".into(),
            largest_packet: 8192,
            marks_errors: false,
            demands_encryption: false,
            has_old_password: false,
        }
    }
}

/// A session of a client.
#[derive(Clone, Debug)]
pub struct Session {
    /// The session id.
    pub sid: Sid,
    /// Distinguishes the session from earlier ones with the same `sid`.
    pub serial: u32,
    /// The user name, in upper case.
    pub user: String,
    /// The program that has logged in.
    pub program: String,
    /// The labels that the client has set: `client_identifier`, `module`, `action`, `client_info`, `db_op`.
    pub labels: HashMap<&'static str, String>,
}

/// A server that listens on a loopback port until it's dropped.
pub struct StandIn {
    shared: Arc<Shared>,
    address: SocketAddr,
    listener_thread: Option<JoinHandle<()>>,
}

/// The state that all connections share.
pub(crate) struct Shared {
    pub(crate) settings: Settings,
    pub(crate) database: Builtin,
    pub(crate) injector: FaultInjector,
    verifier: Verifier,
    /// The password verifier for unknown users. It matches no password.
    decoy: Verifier,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_connection_number: u64,
    connections: BTreeMap<u64, TcpStream>,
    threads: Vec<JoinHandle<()>>,
    /// The logged-in sessions, each with the number of its connection.
    sessions: BTreeMap<Sid, (u64, Session)>,
    protocol_errors: Vec<String>,
}

impl fmt::Debug for StandIn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StandIn").field("address", &self.address).finish_non_exhaustive()
    }
}

impl StandIn {
    /// Starts a server with the default settings.
    ///
    /// # Errors
    /// Fails if the port can't be bound or the listener thread can't be spawned.
    pub fn start() -> io::Result<Self> {
        Self::start_with(Settings::default())
    }

    /// Starts a server with the given settings.
    ///
    /// # Errors
    /// Fails if the port can't be bound or the listener thread can't be spawned.
    pub fn start_with(settings: Settings) -> io::Result<Self> {
        let listener = TcpListener::bind(pilotman_testkit::net::free_address())?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            verifier: Verifier::new(&settings.password),
            decoy: Verifier::decoy(),
            settings,
            database: Builtin::default(),
            injector: FaultInjector::default(),
            state: Mutex::default(),
        });
        let listening = Arc::clone(&shared);
        let listener_thread = thread::Builder::new().spawn(move || listening.listen(&listener))?;
        Ok(Self { shared, address, listener_thread: Some(listener_thread) })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the URL of this server, in the form `oracle://user:password@host:port/service`.
    #[must_use]
    pub fn url(&self) -> String {
        let Settings { user, password, service, .. } = &self.shared.settings;
        format!("oracle://{user}:{password}@{}/{service}", self.address)
    }

    /// Returns the settings.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    /// The locks that are held and waited for.
    #[must_use]
    pub fn locks(&self) -> Vec<Entry> {
        self.shared.database.locks.locks()
    }

    /// The lock table, in which a test can play another client.
    #[must_use]
    pub fn lock_table(&self) -> &LockTable {
        &self.shared.database.locks
    }

    /// The committed rows of the table `OWNER.NAME`, in the order of their keys, or `None` if it doesn't exist.
    #[must_use]
    pub fn rows(&self, table: &str) -> Option<Vec<Vec<Value>>> {
        self.shared.database.state().tables.read(None, table).ok().map(|(_, rows)| rows.into_values().collect())
    }

    /// Returns whether a statement has ever waited for a row that another transaction had locked.
    #[must_use]
    pub fn has_waited_for_row(&self) -> bool {
        self.shared.database.state().has_waited_for_row
    }

    /// The sessions that are logged in.
    #[must_use]
    pub fn sessions(&self) -> Vec<Session> {
        let mut sessions: Vec<Session> =
            self.shared.state().sessions.values().map(|(_, session)| session.clone()).collect();
        let database = self.shared.database.state();
        for session in &mut sessions {
            if let Some(module) = database.sessions.get(&session.sid).and_then(|state| state.module.clone()) {
                session.labels.insert("module", module);
            }
        }
        sessions
    }

    /// Kills a session as `ALTER SYSTEM KILL SESSION` does: its locks are free at once, and its current or next call
    /// fails with ORA-00028. Returns `false` if there is no such session.
    pub fn kill(&self, sid: Sid) -> bool {
        self.shared.database.locks.kill(sid)
    }

    /// Closes a session's connection, which ends the session. Returns `false` if there is no such session.
    pub fn disconnect(&self, sid: Sid) -> bool {
        let connection = self.shared.state().sessions.get(&sid).map(|(connection, _)| *connection);
        let Some(connection) = connection else { return false };
        self.shared.end_session(sid);
        self.shared.close(connection);
        true
    }

    /// Replaces a session by one without locks on the same connection, like a transparent failover.
    pub fn fail_over(&self, sid: Sid) {
        if let Some(session) = self.shared.database.state().sessions.get_mut(&sid) {
            session.failovers += 1;
        }
        self.shared.database.locks.release_all(sid);
    }

    /// Blocks a session's traffic until [`Self::thaw`]. Neither side notices, and its locks remain.
    pub fn stall(&self, sid: Sid) {
        if let Some((connection, _)) = self.shared.state().sessions.get(&sid) {
            self.shared.injector.stall(*connection);
        }
    }

    /// Stalls the next session that runs a statement containing `text`, before the reply.
    pub fn stall_after(&self, text: &str) {
        self.shared.injector.stall_after(text);
    }

    /// Makes one statement fail with `error`. Replaces the pending error for the same moment.
    pub fn fail(&self, moment: Moment, text: &str, error: OraError) {
        self.shared.database.state().errors.insert(moment, (text.into(), error));
    }

    /// Freezes the server. It answers nothing and notices nothing; new connections get no reply.
    pub fn freeze(&self) {
        self.shared.injector.freeze();
    }

    /// Resumes a frozen server, and every stalled connection. The rest of each stalled reply is then sent.
    pub fn thaw(&self) {
        self.shared.injector.thaw();
    }

    /// Injects a fault into the next reply of this kind on any connection. Faults fire in order, once each.
    pub fn inject(&self, reply: Reply, fault: Fault) {
        self.shared.injector.inject(reply, fault);
    }

    /// Returns the number of stalled connections.
    #[must_use]
    pub fn stalled(&self) -> usize {
        self.shared.injector.stalled()
    }

    /// Denies the user a privilege.
    pub fn deny(&self, privilege: Privilege) {
        self.configure(|catalog| catalog.denied.insert(privilege));
    }

    /// Changes the database's settings or objects, as an administrator would.
    pub fn configure<T>(&self, change: impl FnOnce(&mut Catalog) -> T) {
        change(&mut self.shared.database.state().catalog);
    }

    /// Returns how many of the statements received so far meet a condition.
    pub fn count_statements(&self, condition: impl Fn(&str) -> bool) -> usize {
        let state = self.shared.database.state();
        state.statement_counts.iter().filter(|(text, _)| condition(text)).map(|(_, count)| count).sum()
    }

    /// Returns the unrecognized statements received so far. They were answered with an error.
    #[must_use]
    pub fn unknown_statements(&self) -> Vec<String> {
        self.shared.database.state().unknown_statements.clone()
    }

    /// Returns the protocol errors so far. Each one caused its connection to be closed.
    #[must_use]
    pub fn protocol_errors(&self) -> Vec<String> {
        self.shared.state().protocol_errors.clone()
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.shared.injector.stop();
        // Wakes the listener.
        drop(TcpStream::connect(self.address));
        self.listener_thread.take().map(JoinHandle::join);
        let (connections, sessions, threads) = {
            let mut state = self.shared.state();
            (mem::take(&mut state.connections), mem::take(&mut state.sessions), mem::take(&mut state.threads))
        };
        for stream in connections.values() {
            let _ = stream.shutdown(Shutdown::Both);
        }
        for sid in sessions.keys() {
            self.shared.database.close(*sid);
        }
        for thread in threads {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn listen(self: &Arc<Self>, listener: &TcpListener) {
        for stream in listener.incoming() {
            // No connection has number 0, so this blocks only while the whole server is frozen.
            self.injector.wait_while_blocked(0);
            if self.injector.is_stopped() {
                break;
            }
            let Ok(stream) = stream else { continue };
            let Ok(registered) = stream.try_clone().and_then(|clone| stream.set_nodelay(true).map(|()| clone)) else {
                continue;
            };
            let mut state = self.state();
            state.last_connection_number += 1;
            let number = state.last_connection_number;
            state.connections.insert(number, registered);
            state.threads.retain(|thread| !thread.is_finished());
            let shared = Arc::clone(self);
            state.threads.push(thread::spawn(move || {
                connection::serve(&shared, number, stream);
                shared.close(number);
            }));
        }
    }

    /// Returns the user's verifier, or a decoy for an unknown user.
    pub(crate) fn verifier(&self, user: &str) -> &Verifier {
        if user.eq_ignore_ascii_case(&self.settings.user) { &self.verifier } else { &self.decoy }
    }

    pub(crate) fn begin_session(&self, connection: u64, session: Session) {
        self.state().sessions.insert(session.sid, (connection, session));
    }

    pub(crate) fn set_labels(&self, sid: Sid, labels: Vec<(&'static str, String)>) {
        if let Some((_, session)) = self.state().sessions.get_mut(&sid) {
            session.labels.extend(labels);
        }
    }

    pub(crate) fn end_session(&self, sid: Sid) {
        self.state().sessions.remove(&sid);
        self.database.close(sid);
    }

    /// Closes a connection.
    pub(crate) fn close(&self, connection: u64) {
        if let Some(stream) = self.state().connections.remove(&connection) {
            let _ = stream.shutdown(Shutdown::Both);
        }
        self.injector.unblock(connection);
    }

    /// Records a protocol error.
    pub(crate) fn record_protocol_error(&self, description: String) {
        self.state().protocol_errors.push(description);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
