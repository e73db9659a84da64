//! The fake database server, which runs each session on its own thread.

mod packages;

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::{Value as Json, json};

use super::locks::{LockEntry, Locks};
use super::plsql::{self, OraError, Val};
use super::rights::Rights;
use packages::SessionPackages;

/// The values of IN binds, by name.
type InBinds = HashMap<String, Val>;
/// The OUT binds with their types.
type OutBinds = Vec<(String, String)>;

/// A statement that was run, and its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Statement {
    pub(crate) session: u64,
    pub(crate) text: String,
}

#[derive(Debug)]
struct Session {
    serial: u64,
    user: String,
    module: String,
    stream: TcpStream,
    /// Whether all traffic to and from this session is dropped.
    is_muted: bool,
    is_killed: bool,
    commits: u64,
}

#[derive(Debug, Default)]
struct State {
    rights: Rights,
    sessions: HashMap<u64, Session>,
    /// The last number of each sequence, and its increment.
    sequences: HashMap<String, (i64, i64)>,
    /// When the database was last opened, as the time since 1970.
    open_time: Duration,
    log: Vec<Statement>,
    /// The number of requests from each session.
    requests: HashMap<u64, u64>,
    /// A text and an error. The next PL/SQL block that contains the text fails with the error instead of running.
    error_before_block: Option<(&'static str, OraError)>,
    /// A text and an error. The next dynamic statement that ends with the text fails with the error, inside its block.
    error_inside_block: Option<(&'static str, OraError)>,
    /// The error that the next block returns after it has run.
    error_after_block: Option<OraError>,
    /// The next session that runs a block containing this text is muted afterwards.
    mute_trigger: Option<&'static str>,
    /// How many future logins will hang.
    logins_to_hang: usize,
    /// How many logins are hanging now.
    hanging_logins: usize,
}

/// A fake database that listens on loopback. Stopping it ends all sessions.
#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) port: u16,
    pub(crate) locks: Locks,
    state: Mutex<State>,
    thawed: Condvar,
    is_frozen: AtomicBool,
    is_down: AtomicBool,
    next_sid: AtomicU64,
}

/// Stops the database when it is dropped.
#[derive(Debug)]
pub(crate) struct DatabaseGuard(Arc<Database>);

impl std::ops::Deref for DatabaseGuard {
    type Target = Arc<Database>;

    fn deref(&self) -> &Arc<Database> {
        &self.0
    }
}

impl Drop for DatabaseGuard {
    fn drop(&mut self) {
        self.0.is_down.store(true, Ordering::SeqCst);
        self.0.thaw();
        let sessions: Vec<u64> = self.0.state().sessions.keys().copied().collect();
        sessions.into_iter().for_each(|session| self.0.disconnect(session));
        // Wakes the accepting thread. If the connect fails, the thread has ended.
        drop(TcpStream::connect(("127.0.0.1", self.0.port)));
    }
}

impl Database {
    pub(crate) fn start() -> DatabaseGuard {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let database = Arc::new(Self {
            port,
            locks: Locks::default(),
            state: Mutex::default(),
            thawed: Condvar::new(),
            is_frozen: AtomicBool::new(false),
            is_down: AtomicBool::new(false),
            next_sid: AtomicU64::new(10),
        });
        let accepting = database.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if accepting.is_down.load(Ordering::SeqCst) {
                    return;
                }
                let database = accepting.clone();
                std::thread::spawn(move || database.serve(stream));
            }
        });
        DatabaseGuard(database)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn configure(&self, change: impl FnOnce(&mut Rights)) {
        change(&mut self.state().rights);
    }

    /// Makes the next block fail with this error.
    pub(crate) fn fail_next(&self, code: u32, message: &str) {
        self.state().error_before_block = Some(("", OraError(code, message.to_owned())));
    }

    /// Makes the next block that contains `text` fail with this error code.
    pub(crate) fn fail_at(&self, text: &'static str, code: u32) {
        self.fail_at_with_message(text, code, &format!("ORA-{code:05}"));
    }

    /// Makes the next block that contains `text` fail with this error code and message.
    pub(crate) fn fail_at_with_message(&self, text: &'static str, code: u32, message: &str) {
        self.state().error_before_block = Some((text, OraError(code, message.to_owned())));
    }

    /// Makes the next dynamic statement that ends with `text` fail with this error code.
    pub(crate) fn fail_inside_block(&self, text: &'static str, code: u32) {
        self.state().error_inside_block = Some((text, OraError(code, format!("ORA-{code:05}"))));
    }

    /// Makes the next block fail with this error after all its calls have run.
    pub(crate) fn fail_next_after_running(&self, code: u32, message: &str) {
        self.state().error_after_block = Some(OraError(code, message.to_owned()));
    }

    /// Mutes the next session that runs a block containing `text`, so that the block gets no response.
    pub(crate) fn mute_at(&self, text: &'static str) {
        self.state().mute_trigger = Some(text);
    }

    /// Drops all sequences.
    pub(crate) fn drop_sequences(&self) {
        self.state().sequences.clear();
    }

    /// Makes the next `count` logins hang until the database stops.
    pub(crate) fn hang_logins(&self, count: usize) {
        self.state().logins_to_hang = count;
    }

    /// Returns the number of hanging logins.
    pub(crate) fn hanging_logins(&self) -> usize {
        self.state().hanging_logins
    }

    /// If [`Self::hang_logins`] applies to this login, blocks until the database stops. Returns whether it blocked.
    fn hang_if_requested(&self) -> bool {
        {
            let mut state = self.state();
            if state.logins_to_hang == 0 {
                return false;
            }
            state.logins_to_hang -= 1;
            state.hanging_logins += 1;
        }
        while !self.is_down.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(20));
        }
        true
    }

    /// Returns all sessions whose `MODULE` (the application name) is `module`.
    pub(crate) fn sessions_of(&self, module: &str) -> Vec<u64> {
        let state = self.state();
        state.sessions.iter().filter(|(_, session)| session.module == module).map(|(sid, _)| *sid).collect()
    }

    /// Records that the database was opened just now, as after a restore.
    pub(crate) fn reopen(&self) {
        self.state().open_time = UNIX_EPOCH.elapsed().unwrap();
    }

    /// Resets all sequences to this number, like a restore.
    pub(crate) fn rewind_sequences_to(&self, number: i64) {
        self.state().sequences.values_mut().for_each(|(last, _)| *last = number);
    }

    /// Returns the number of open sessions.
    pub(crate) fn sessions(&self) -> usize {
        self.state().sessions.len()
    }

    /// Returns the number of commits of this session.
    pub(crate) fn commits(&self, session: u64) -> u64 {
        self.state().sessions.get(&session).map_or(0, |session| session.commits)
    }

    /// Returns the number of requests that this session has sent.
    pub(crate) fn requests(&self, session: u64) -> u64 {
        self.state().requests.get(&session).copied().unwrap_or(0)
    }

    /// Returns the statements that were run, in order.
    pub(crate) fn log(&self) -> Vec<Statement> {
        self.state().log.clone()
    }

    /// Returns the sessions that hold a lock of this name.
    pub(crate) fn holders(&self, name: &str) -> Vec<u64> {
        let entries = self.locks.entries_of(name).into_iter().filter(|entry| entry.held_mode.is_some());
        entries.map(|entry| entry.session).collect()
    }

    /// Returns an entry for each holder and waiter of the locks whose names start with `prefix`.
    pub(crate) fn lock_entries(&self, prefix: &str) -> Vec<LockEntry> {
        self.locks.entries().into_iter().filter(|entry| entry.name.starts_with(prefix)).collect()
    }

    /// Ends a session, as an administrator would. Its next call fails.
    pub(crate) fn kill(&self, session: u64) {
        if let Some(session) = self.state().sessions.get_mut(&session) {
            session.is_killed = true;
        }
        self.locks.end(session);
        self.thawed.notify_all();
    }

    /// Replaces a session by one without locks, on the same connection, like a transparent failover.
    pub(crate) fn fail_over(&self, session: u64) {
        self.state().sessions.get_mut(&session).expect("a session").serial += 1;
        for entry in self.locks.entries() {
            self.locks.release(session, self.locks.allocate(&entry.name));
        }
    }

    /// Closes the connection of a session, as when the database stops.
    pub(crate) fn disconnect(&self, session: u64) {
        if let Some(session) = self.state().sessions.get(&session) {
            // The connection may be closed already.
            let _ = session.stream.shutdown(Shutdown::Both);
        }
        self.locks.end(session);
    }

    /// Drops all traffic of this session. Neither side notices, and its locks remain.
    pub(crate) fn mute(&self, session: u64) {
        if let Some(session) = self.state().sessions.get_mut(&session) {
            session.is_muted = true;
        }
    }

    /// Stops all responses, but keeps the connections open.
    pub(crate) fn freeze(&self) {
        self.is_frozen.store(true, Ordering::SeqCst);
    }

    pub(crate) fn thaw(&self) {
        self.is_frozen.store(false, Ordering::SeqCst);
        let _state = self.state();
        self.thawed.notify_all();
    }

    /// Waits while traffic is blocked. Returns `false` if the database stops, or the session is killed while muted.
    fn wait_until_unblocked(&self, session: u64) -> bool {
        let mut state = self.state();
        loop {
            let is_muted = state.sessions.get(&session).is_some_and(|session| session.is_muted);
            if self.is_down.load(Ordering::SeqCst) {
                return false;
            }
            if !is_muted && !self.is_frozen.load(Ordering::SeqCst) {
                return true;
            }
            // Poll, because the end of a muted session doesn't signal this condition variable.
            state =
                self.thawed.wait_timeout(state, Duration::from_millis(50)).unwrap_or_else(PoisonError::into_inner).0;
            if is_muted && state.sessions.get(&session).is_some_and(|session| session.is_killed) {
                return false;
            }
        }
    }

    fn serve(self: Arc<Self>, stream: TcpStream) {
        let sid = self.next_sid.fetch_add(1, Ordering::SeqCst);
        let serial = 1000 + sid;
        // The connection may be closed already.
        let Ok(reading) = stream.try_clone() else { return };
        if stream.set_nodelay(true).is_err() {
            return;
        }
        let mut lines = BufReader::new(reading).lines();
        let mut writing = stream;
        while let Some(Ok(line)) = lines.next() {
            if !self.wait_until_unblocked(sid) {
                break;
            }
            let request: Json = serde_json::from_str(&line).expect("the driver speaks JSON");
            if request["do"] == "login" && self.hang_if_requested() {
                break;
            }
            *self.state().requests.entry(sid).or_default() += 1;
            let answer = match request["do"].as_str() {
                Some("login") => self.log_in(sid, serial, &request, &writing),
                _ if self.is_killed(sid) => Err(OraError(28, "ORA-00028: your session has been killed".into())),
                Some("ping") => Ok(json!({})),
                Some("logoff") => {
                    self.end(sid);
                    Ok(json!({}))
                }
                Some("run") => self.run(sid, &request),
                Some("query") => self.query(sid, &request).map(|rows| json!({"rows": rows})),
                _ => panic!("unknown request from the driver: {request}"),
            };
            if !self.wait_until_unblocked(sid) {
                break;
            }
            let answer = answer.unwrap_or_else(|OraError(code, message)| json!({"error": code, "message": message}));
            if writing.write_all(format!("{answer}\n").as_bytes()).is_err() {
                break;
            }
        }
        self.end(sid);
    }

    fn end(&self, sid: u64) {
        self.state().sessions.remove(&sid);
        self.locks.end(sid);
    }

    fn is_killed(&self, sid: u64) -> bool {
        self.state().sessions.get(&sid).is_none_or(|session| session.is_killed)
    }

    fn log_in(&self, sid: u64, serial: u64, request: &Json, stream: &TcpStream) -> Result<Json, OraError> {
        let mut state = self.state();
        if request["password"] != "app" {
            return Err(OraError(1017, "ORA-01017: invalid username/password; logon denied".into()));
        }
        if !state.rights.create_session {
            return Err(OraError(1045, "ORA-01045: user APP lacks CREATE SESSION privilege; logon denied".into()));
        }
        let stream = stream.try_clone().map_err(|error| OraError(3113, error.to_string()))?;
        let user = request["user"].as_str().unwrap_or_default().to_owned();
        let session =
            Session { serial, user, module: String::new(), stream, is_muted: false, is_killed: false, commits: 0 };
        state.sessions.insert(sid, session);
        Ok(json!({"serial": serial}))
    }

    /// Returns the bind variables of a statement. Fails unless the request gives all of them, in the order in which
    /// they first occur in the statement.
    fn parse_binds(request: &Json) -> Result<(InBinds, OutBinds), OraError> {
        let text = request["text"].as_str().unwrap_or_default();
        let given = request["binds"].as_array().cloned().unwrap_or_default();
        let name = |bind: &Json| bind["name"].as_str().unwrap_or_default().to_uppercase();
        let (wanted, names) = (plsql::binds(text)?, given.iter().map(name).collect::<Vec<_>>());
        if wanted != names {
            return Err(OraError(1008, format!("ORA-01008: the text has the binds {wanted:?}, {names:?} were given")));
        }
        let (mut inputs, mut outs) = (HashMap::new(), Vec::new());
        for bind in &given {
            match bind["out"].as_str() {
                Some(sql_type) => outs.push((name(bind), sql_type.to_owned())),
                None => {
                    let value = match &bind["in"] {
                        Json::Number(number) => Val::Number(number.as_i64().unwrap_or_default()),
                        // Oracle treats an empty string as NULL.
                        Json::String(text) if !text.is_empty() => Val::Text(text.clone()),
                        _ => Val::Null,
                    };
                    inputs.insert(name(bind), value);
                }
            }
        }
        Ok((inputs, outs))
    }

    fn run(&self, sid: u64, request: &Json) -> Result<Json, OraError> {
        let text = request["text"].as_str().unwrap_or_default();
        let error_before_block = {
            let mut state = self.state();
            state.log.push(Statement { session: sid, text: text.to_owned() });
            state.error_before_block.take_if(|(trigger, _)| text.contains(*trigger))
        };
        if let Some((_, error)) = error_before_block {
            return Err(error);
        }
        // If the user lacks permission for a package, the block fails before any of it runs.
        if text.contains("DBMS_LOCK") && !self.state().rights.dbms_lock {
            let message = "ORA-06550: line 1, column 18:\nPLS-00201: identifier 'SYS.DBMS_LOCK' must be declared\n\
                           ORA-06550: line 1, column 7:\nPL/SQL: Statement ignored";
            return Err(OraError(6550, message.into()));
        }
        let (inputs, outs) = Self::parse_binds(request)?;
        let mut values = plsql::run(text, &inputs, &mut SessionPackages { database: self, sid })?;
        if let Some(error) = self.state().error_after_block.take() {
            return Err(error);
        }
        let out = |(name, sql_type): &(String, String)| {
            Ok(match (values.remove(name), sql_type.as_str()) {
                (None | Some(Val::Null), _) => Json::Null,
                (Some(value), "NUMBER") => json!(value.number()?),
                (Some(value), _) => json!(value.text()?),
            })
        };
        let outs: Vec<Json> = outs.iter().map(out).collect::<Result<_, OraError>>()?;
        let should_mute = self.state().mute_trigger.take_if(|mute_trigger| text.contains(*mute_trigger)).is_some();
        if should_mute {
            self.mute(sid);
        }
        Ok(json!({"outs": outs}))
    }

    fn query(&self, sid: u64, request: &Json) -> Result<Vec<Json>, OraError> {
        let (inputs, _) = Self::parse_binds(request)?;
        let text = request["text"].as_str().unwrap_or_default();
        let state = self.state();
        let missing = || OraError(942, "ORA-00942: table or view does not exist".into());
        let name = inputs.get("NAME").and_then(|name| name.text().ok());
        if text.contains("FROM sys.dbms_lock_allocated a JOIN gv$lock l") {
            if !state.rights.views {
                return Err(missing());
            }
            let entries =
                name.as_ref().map_or_else(|| self.locks.entries(), |name| self.locks.entries_of(name)).into_iter();
            let row = |entry: LockEntry| {
                let session = state.sessions.get(&entry.session)?;
                Some(json!([
                    entry.name,
                    entry.held_mode.unwrap_or(0),
                    entry.requested_mode.unwrap_or(0),
                    entry.held_for.as_secs(),
                    entry.session,
                    session.serial,
                    1,
                    session.user,
                    "localhost",
                    "tests",
                    session.module,
                ]))
            };
            return Ok(entries.filter_map(row).collect());
        }
        if text.contains("FROM user_resource_limits") {
            let names = [
                "CONNECT_TIME",
                "IDLE_TIME",
                "SESSIONS_PER_USER",
                "CPU_PER_SESSION",
                "LOGICAL_READS_PER_SESSION",
                "COMPOSITE_LIMIT",
            ];
            return Ok(names.iter().zip(state.rights.limits).map(|(name, limit)| json!([name, limit])).collect());
        }
        if text.contains("FROM v$session WHERE sid = SYS_CONTEXT") {
            return match state.rights.views && state.sessions.contains_key(&sid) {
                true => Ok(vec![json!([state.rights.failover, "NO", state.rights.server])]),
                false => Err(missing()),
            };
        }
        if text.contains("FROM nls_database_parameters") {
            return Ok(vec![json!([state.rights.character_set])]);
        }
        if text.contains("FROM product_component_version") {
            return Ok(vec![json!(["19.0.0.0.0"])]);
        }
        if text.contains("FROM session_privs") {
            let rights =
                [("CREATE SEQUENCE", state.rights.create_sequence), ("ALTER SYSTEM", state.rights.alter_system)];
            return Ok(rights.iter().filter(|(_, is_granted)| *is_granted).map(|(name, _)| json!([name])).collect());
        }
        Err(OraError(900, format!("ORA-00900: the fake database doesn't support the query {text}")))
    }

    /// Waits until a condition holds.
    pub(crate) fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while !condition(self) {
            assert!(start.elapsed() < Duration::from_secs(30), "timed out: {what}: {:?}", self.locks.entries());
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}
