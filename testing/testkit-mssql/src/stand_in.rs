//! The handle through which a test controls the server.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use pilotman_testkit::certificates::Certificates;
use tempfile::TempDir;

use crate::builder::{Builder, DATABASE, PASSWORD, USER};
use crate::connection;
use crate::engine::server::{Server, Statement};
use crate::engine::settings::Settings;
use crate::report::{LockOwner, LockRow, SessionRow};
use crate::wire::tls;
use crate::{Fault, Mode, Permissions, SqlError};

/// The interval between checks for idle sessions.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// The open connections, keyed by a serial number.
type Streams = Arc<Mutex<BTreeMap<u64, TcpStream>>>;

/// A server that runs until it is dropped.
#[derive(Debug)]
pub struct StandIn {
    server: Arc<Server>,
    address: SocketAddr,
    certificates: Certificates,
    streams: Streams,
    threads: Vec<JoinHandle<()>>,
    _directory: TempDir,
}

impl StandIn {
    /// Starts a server with one login, which has all permissions.
    ///
    /// # Errors
    ///
    /// Fails if the port can't be bound, or the certificate or threads can't be created.
    pub fn start() -> io::Result<Self> {
        Self::builder().start()
    }

    /// Returns a builder for a server with custom settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    pub(crate) fn with_settings(settings: Settings) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let certificates = Certificates::make(directory.path())?;
        let interval = settings.deadlock_interval;
        let server = Arc::new(Server::new(settings, tls::config(directory.path())?));
        let listener = TcpListener::bind(pilotman_testkit::net::free_address())?;
        let address = listener.local_addr()?;
        let streams = Streams::default();
        let mut stand_in = Self { server, address, certificates, streams, threads: Vec::new(), _directory: directory };
        let (server, streams) = (Arc::clone(&stand_in.server), Arc::clone(&stand_in.streams));
        let accepting = thread::Builder::new().name("mssql accept".to_owned());
        stand_in.threads.push(accepting.spawn(move || accept(&server, &listener, &streams))?);
        let server = Arc::clone(&stand_in.server);
        let monitor = thread::Builder::new().name("mssql monitor".to_owned());
        stand_in.threads.push(monitor.spawn(move || run_monitor(&server, interval))?);
        Ok(stand_in)
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the name and password of the default login.
    pub fn credentials(&self) -> (&'static str, &'static str) {
        (USER, PASSWORD)
    }

    /// Returns the name of the default database.
    pub fn database(&self) -> &'static str {
        DATABASE
    }

    /// Returns a URL with the default login and database, and no query string.
    pub fn url(&self) -> String {
        format!("mssql://{USER}:{PASSWORD}@{}/{DATABASE}", self.address)
    }

    /// Returns an ADO connection string that trusts any certificate.
    pub fn ado(&self) -> String {
        let (host, port) = (self.address.ip(), self.address.port());
        format!(
            "Server=tcp:{host},{port};User ID={USER};Password={PASSWORD};Database={DATABASE};TrustServerCertificate=true"
        )
    }

    /// Returns the PEM file of the CA that issued the server's certificate for `localhost` and `127.0.0.1`.
    pub fn ca_file(&self) -> PathBuf {
        self.certificates.ca.clone()
    }

    /// The directory that contains the server's and the CA's certificates.
    pub fn certificates(&self) -> &Path {
        self.certificates.ca.parent().unwrap_or(Path::new("."))
    }

    /// Returns all holds and waits, grouped by resource: first the holders, then the waiters in queue order.
    pub fn locks(&self) -> Vec<LockRow> {
        let table = self.server.locks();
        let row = |held: crate::locks::Held| LockRow {
            references: if held.granted { table.count(held.owner, &held.key) } else { 0 },
            resource: held.key.resource,
            principal: held.key.principal,
            database: held.key.database,
            mode: held.mode,
            owner: if held.owner.transaction.is_some() { LockOwner::Transaction } else { LockOwner::Session },
            session: held.owner.session,
            granted: held.granted,
        };
        table.rows().into_iter().map(row).collect()
    }

    /// Returns the mode in which `session` holds `resource`, if any.
    pub fn holds(&self, session: i32, resource: &str) -> Option<Mode> {
        let mut rows = self.locks().into_iter().filter(|row| row.granted);
        rows.find(|row| row.session == session && row.resource == resource).map(|row| row.mode)
    }

    /// Returns all sessions, ordered by id.
    pub fn sessions(&self) -> Vec<SessionRow> {
        let row = |session: Arc<crate::engine::session::Session>| {
            let activity = session.activity();
            SessionRow {
                id: session.id,
                login: session.login.clone(),
                host: session.host.clone(),
                program: session.program.clone(),
                database: activity.database,
                client: session.client,
                encrypted: session.encrypted,
                running: activity.running,
                transactions: activity.transactions,
            }
        };
        self.server.sessions().into_iter().map(row).collect()
    }

    /// Ends a session as `KILL` does: its locks are free when this returns. Returns `false` if there is no such
    /// session.
    pub fn kill(&self, session: i32) -> bool {
        self.server.kill(session)
    }

    /// Ends all sessions like `KILL`, and returns how many there were.
    pub fn kill_all(&self) -> usize {
        self.server.sessions().into_iter().filter(|session| self.server.kill(session.id)).count()
    }

    /// Simulates a suspended or unreachable server: it accepts no connections, reads and sends nothing, and doesn't
    /// notice disconnects.
    pub fn freeze(&self) {
        self.server.gate.close();
    }

    /// Resumes a frozen server.
    pub fn thaw(&self) {
        self.server.gate.open();
    }

    /// Returns the log of requests. Logins are logged with session id 0.
    pub fn statements(&self) -> Vec<Statement> {
        self.server.statements()
    }

    /// Clears the log of requests.
    pub fn clear_statements(&self) {
        self.server.clear_statements();
    }

    /// Returns the statements that the stand-in didn't understand.
    pub fn unknown_statements(&self) -> Vec<String> {
        self.server.unknown_statements()
    }

    /// Injects a fault into the next statement that contains `text`. Faults fire in order, once each.
    pub fn fault(&self, text: &str, fault: Fault) {
        self.server.faults.plan(text.to_owned(), fault);
    }

    /// Injects a fault into the next acknowledgement of an attention (a cancel request). [`Fault::CutBefore`] and
    /// [`Fault::Error`] have no effect here.
    pub fn fault_attention(&self, fault: Fault) {
        self.server.faults.plan_attention(fault);
    }

    /// Removes all pending faults.
    pub fn clear_faults(&self) {
        self.server.faults.clear();
    }

    /// Returns the number of pending faults.
    pub fn pending_faults(&self) -> usize {
        self.server.faults.pending()
    }

    /// Makes all logins fail with this error. `None` turns this off.
    pub fn fail_logins(&self, error: Option<SqlError>) {
        self.server.set(|settings| settings.login_failure = error);
    }

    /// Redirects logins to another server. `None` turns this off.
    pub fn route(&self, to: Option<(String, u16)>) {
        self.server.set(|settings| settings.route = to);
    }

    /// Sets whether the database is read-only, as on a secondary replica.
    pub fn read_only(&self, read_only: bool) {
        self.server.set(|settings| settings.read_only = read_only);
    }

    /// Sets the permissions of all logins.
    pub fn permissions(&self, permissions: Permissions) {
        self.server.set(|settings| settings.permissions = permissions);
    }

    /// Closes sessions that are idle for `limit`. `None` turns this off.
    pub fn idle_limit(&self, limit: Option<Duration>) {
        self.server.set(|settings| settings.idle_limit = limit);
    }

    /// Waits until `done` returns `true`. Returns `false` if that takes longer than `limit`.
    pub fn wait_until(&self, limit: Duration, mut done: impl FnMut(&Self) -> bool) -> bool {
        let deadline = Instant::now() + limit;
        loop {
            if done(self) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            thread::sleep(Duration::from_millis(2));
        }
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        self.server.gate.end();
        // Connect to wake the listener. If that fails, the listener has already exited.
        let _ = TcpStream::connect(self.address);
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

fn accept(server: &Arc<Server>, listener: &TcpListener, streams: &Streams) {
    let mut threads: Vec<JoinHandle<()>> = Vec::new();
    let mut count = 0;
    while let Ok((stream, client)) = listener.accept() {
        server.gate.pass();
        if server.gate.ended() {
            break;
        }
        threads.retain(|thread| !thread.is_finished());
        count += 1;
        let number = count;
        if let Ok(copy) = stream.try_clone() {
            streams.lock().unwrap_or_else(PoisonError::into_inner).insert(number, copy);
        }
        let (server, open_streams) = (Arc::clone(server), Arc::clone(streams));
        let thread = thread::Builder::new().name(format!("mssql {client}"));
        let spawned = thread.spawn(move || {
            // An error ends only this connection. A panic is a bug in the stand-in, so it is logged.
            let served = catch_unwind(AssertUnwindSafe(|| connection::serve(&server, &stream, client)));
            if served.is_err() {
                server.log_unknown("the stand-in panicked".to_owned());
            }
            let _ = stream.shutdown(Shutdown::Both);
            open_streams.lock().unwrap_or_else(PoisonError::into_inner).remove(&number);
        });
        threads.extend(spawned);
    }
    for stream in streams.lock().unwrap_or_else(PoisonError::into_inner).values() {
        let _ = stream.shutdown(Shutdown::Both);
    }
    for thread in threads {
        let _ = thread.join();
    }
}

/// Resolves deadlocks and closes idle sessions in the background.
fn run_monitor(server: &Server, deadlock_interval: Duration) {
    let mut next_deadlock_check = Instant::now() + deadlock_interval;
    while !server.gate.ended() {
        thread::sleep(IDLE_CHECK_INTERVAL.min(deadlock_interval));
        server.gate.pass();
        if Instant::now() >= next_deadlock_check {
            server.resolve_deadlocks();
            next_deadlock_check = Instant::now() + deadlock_interval;
        }
        if let Some(limit) = server.settings().idle_limit {
            let is_idle = |session: &crate::engine::session::Session| {
                let activity = session.activity();
                !activity.running && activity.idle_since.elapsed() > limit
            };
            for session in server.sessions().into_iter().filter(|session| is_idle(session)) {
                server.kill(session.id);
            }
        }
    }
}
