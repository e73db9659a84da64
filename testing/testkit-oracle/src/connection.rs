//! Serves one connection with two threads: one reads packets, the other executes calls.

use std::collections::HashMap;
use std::io::Write as _;
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::builtin::Builtin;
use crate::database::{OraError, Outcome};
use crate::dbms_lock::Sid;
use crate::faults::{Fault, Reply};
use crate::message::{self, Call, Cursor, Cursors, Execute};
use crate::packet::{self, Length, Packet};
use crate::password::{self, Challenge};
use crate::server::{Session, Shared};
use crate::ttc::{ReadError, Reader, Writer};

/// The error code for a call that the client has interrupted.
const INTERRUPTED: u32 = 1013;

/// A flag in the accept packet: the server requires native encryption.
const ENCRYPTION_REQUIRED: u8 = 0x10;

// The kinds of marker: a control packet that interrupts a call, or resynchronizes the connection afterwards.
const MARKER_BREAK: u8 = 1;
const MARKER_RESET: u8 = 2;
const MARKER_INTERRUPT: u8 = 3;

/// Signals that a connection has ended. If a protocol error ended it, that error is already recorded in [`Shared`].
struct Disconnected;

type Step<T = ()> = Result<T, Disconnected>;

struct Connection {
    shared: Arc<Shared>,
    connection_id: u64,
    stream: TcpStream,
    packets: Receiver<Packet>,
    /// The bytes of an incomplete message.
    received: Vec<u8>,
    max_packet_size: usize,
    /// The key-value pairs of the first login message, plus the user name.
    login_pairs: HashMap<String, String>,
    challenge: Option<Challenge>,
    sid: Arc<OnceLock<Sid>>,
    cursors: Cursors,
    last_cursor: u16,
    /// The rows of the most recently opened `REF CURSOR`, encoded as the reply to a fetch.
    unfetched_rows: Option<Writer>,
}

/// Serves a connection until it closes.
pub(crate) fn serve(shared: &Arc<Shared>, connection_id: u64, stream: TcpStream) {
    let sid = Arc::new(OnceLock::new());
    let Ok((mut connection, reader)) = Connection::accept(shared, connection_id, stream, &sid) else { return };
    while connection.serve_call().is_ok() {}
    if let Some(sid) = sid.get() {
        shared.end_session(*sid);
    }
    let _ = connection.stream.shutdown(Shutdown::Both);
    drop(connection);
    let _ = reader.join();
}

/// Forwards the client's packets to the thread that executes calls. Passes an interrupt directly to the lock table,
/// because the executing thread may be waiting for a lock.
fn read_packets(
    shared: &Shared,
    connection_id: u64,
    mut stream: TcpStream,
    sid: &OnceLock<Sid>,
    sender: &mpsc::Sender<Packet>,
) {
    loop {
        let packet = packet::read(&mut stream, Length::Long);
        shared.injector.wait_while_blocked(connection_id);
        let Ok(Some(packet)) = packet else { break };
        if let (Some(sid), packet::MARKER, [_, _, MARKER_INTERRUPT | MARKER_BREAK]) =
            (sid.get(), packet.kind, packet.body.as_slice())
        {
            shared.database.locks.interrupt(*sid);
        }
        if sender.send(packet).is_err() {
            break;
        }
    }
    if let Some(sid) = sid.get() {
        shared.end_session(*sid);
    }
}

impl Connection {
    /// Reads the connect packet, and accepts it if it names the right service.
    fn accept(
        shared: &Arc<Shared>,
        connection_id: u64,
        mut stream: TcpStream,
        sid: &Arc<OnceLock<Sid>>,
    ) -> Step<(Self, JoinHandle<()>)> {
        let first = packet::read(&mut stream, Length::Short).ok().flatten().ok_or(Disconnected)?;
        shared.injector.wait_while_blocked(connection_id);
        let body = first.body;
        let number_at = |at: usize| body.get(at..at + 2).map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]).into());
        let (packet::CONNECT, Some(size_bytes), Some(length), Some(offset)) =
            (first.kind, body.get(50..54), number_at(16), number_at(18))
        else {
            shared.record_protocol_error("the first packet is not a valid connect packet".into());
            return Err(Disconnected);
        };
        let requested_packet_size = size_bytes.iter().fold(0, |value, byte| value << 8 | usize::from(*byte));
        // If the connect data is long, it arrives in later packets. The offset includes the 8-byte header.
        let mut data = body.get(usize::max(offset, 8) - 8..).unwrap_or_default().to_vec();
        while data.len() < length {
            let next = packet::read(&mut stream, Length::Short).ok().flatten().ok_or(Disconnected)?;
            data.extend_from_slice(&next.body);
        }
        let (sender, packets) = mpsc::channel();
        let mut connection = Self {
            shared: Arc::clone(shared),
            connection_id,
            stream,
            packets,
            received: Vec::new(),
            max_packet_size: requested_packet_size.clamp(512, shared.settings.largest_packet.max(512)),
            login_pairs: HashMap::new(),
            challenge: None,
            sid: Arc::clone(sid),
            cursors: Cursors::new(),
            last_cursor: 0,
            unfetched_rows: None,
        };
        let data = String::from_utf8_lossy(&data).to_uppercase();
        if !data.contains(&format!("(SERVICE_NAME={})", shared.settings.service.to_uppercase())) {
            let text = b"(DESCRIPTION=(TMP=)(VSNNUM=0)(ERR=12514)(ERROR_STACK=(ERROR=(CODE=12514)(EMFI=4))))";
            let refusal = [&[0, 0], &(text.len() as u16).to_be_bytes()[..], text].concat();
            connection.send(Reply::Accept, &packet::write(packet::REFUSE, Length::Short, &refusal, usize::MAX))?;
            return Err(Disconnected);
        }
        // Announce protocol version 318, which has neither end-of-response markers nor single-message login.
        let mut accept = vec![0; 37];
        accept[..2].copy_from_slice(&318_u16.to_be_bytes());
        if shared.settings.demands_encryption {
            accept[14] = ENCRYPTION_REQUIRED;
        }
        accept[24..28].copy_from_slice(&(connection.max_packet_size as u32).to_be_bytes());
        connection.send(Reply::Accept, &packet::write(packet::ACCEPT, Length::Short, &accept, usize::MAX))?;
        let (shared, sid) = (Arc::clone(shared), Arc::clone(sid));
        let stream = connection.stream.try_clone().map_err(|_| Disconnected)?;
        let reader = thread::spawn(move || read_packets(&shared, connection_id, stream, &sid, &sender));
        Ok((connection, reader))
    }

    /// Receives and answers one call.
    fn serve_call(&mut self) -> Step {
        let (piggybacks, call) = self.receive()?;
        for cursor in piggybacks.closed_cursors {
            self.cursors.remove(&cursor);
        }
        if let Some(sid) = self.sid.get() {
            self.shared.set_labels(*sid, piggybacks.labels);
        }
        let (reply_kind, answer) = match call {
            Call::Protocol => (Reply::Protocol, message::protocol()),
            Call::DataTypes => (Reply::DataTypes, message::data_types()),
            Call::Login { is_second: false, user, pairs } => (Reply::Challenge, self.challenge(&user, pairs)),
            Call::Login { is_second: true, pairs, .. } => match self.login(&pairs) {
                Ok(answer) => (Reply::Login, answer),
                Err(error) => {
                    self.reply(Reply::Login, message::failed(&error, 0))?;
                    return Err(Disconnected);
                }
            },
            call => return self.session_call(call),
        };
        self.reply(reply_kind, answer)
    }

    /// Answers a call that requires a logged-in session.
    fn session_call(&mut self, call: Call) -> Step {
        let Some(&sid) = self.sid.get() else {
            self.shared.record_protocol_error("a call before the login".into());
            return Err(Disconnected);
        };
        let shared = Arc::clone(&self.shared);
        let cursor = match &call {
            Call::Execute(Execute { sql: None, cursor, .. }) => *cursor,
            _ => 0,
        };
        let (reply_kind, result) = match call {
            Call::Execute(execute) => (Reply::Execute, self.execute(sid, execute)),
            Call::Fetch => {
                (Reply::Execute, self.unfetched_rows.take().ok_or_else(|| OraError::new(1002, "fetch out of sequence")))
            }
            Call::Commit | Call::Rollback => {
                let result = shared.database.locks.check(sid).map_err(OraError::from);
                match (&call, &result) {
                    (Call::Commit, Ok(())) => shared.database.commit(sid),
                    _ => shared.database.roll_back(sid),
                }
                (Reply::Transaction, result.map(|()| message::status()))
            }
            Call::Logoff => {
                shared.end_session(sid);
                (Reply::Logoff, Ok(message::status()))
            }
            Call::Ping => {
                (Reply::Ping, shared.database.locks.check(sid).map_err(OraError::from).map(|()| message::status()))
            }
            Call::Protocol | Call::DataTypes | Call::Login { .. } => return Err(Disconnected),
        };
        match result {
            Ok(answer) => self.reply(reply_kind, answer),
            Err(error) => {
                // An interrupt is always answered with a marker.
                if shared.settings.marks_errors || error.code == INTERRUPTED {
                    self.send(reply_kind, &marker(MARKER_BREAK))?;
                    self.await_reset()?;
                }
                self.reply(reply_kind, message::failed(&error, cursor))?;
                // ORA-00028 means that the session was killed, so close its connection.
                if error.code == 28 { Err(Disconnected) } else { Ok(()) }
            }
        }
    }

    fn challenge(&mut self, user: &str, pairs: HashMap<String, String>) -> Writer {
        self.login_pairs = pairs;
        // An unknown user gets the same kind of challenge as a known one.
        let verifier = self.shared.verifier(user);
        let challenge = verifier.challenge();
        if self.shared.settings.has_old_password {
            // Current clients don't support this verifier, so the rest of the login isn't implemented.
            return message::login(&[
                ("AUTH_SESSKEY", password::hex(&[0; 48]), 0),
                ("AUTH_VFR_DATA", password::hex(&[0; 10]), password::VERIFIER_11G),
            ]);
        }
        let answer = message::login(&[
            ("AUTH_SESSKEY", password::hex(&challenge.encrypted_half), 0),
            ("AUTH_VFR_DATA", password::hex(&verifier.salt), password::VERIFIER_12C),
            ("AUTH_PBKDF2_CSK_SALT", password::hex(&challenge.salt), 0),
            ("AUTH_PBKDF2_VGEN_COUNT", password::ITERATIONS.to_string(), 0),
            ("AUTH_PBKDF2_SDER_COUNT", password::SESSION_ITERATIONS.to_string(), 0),
        ]);
        self.login_pairs.insert("user".into(), user.to_uppercase());
        self.challenge = Some(challenge);
        answer
    }

    /// Returns the key that client and server now share, or `None` if the password is wrong.
    fn check_password(&mut self, pairs: &HashMap<String, String>) -> Option<[u8; 32]> {
        let challenge = self.challenge.take()?;
        let binary = |key: &str| pairs.get(key).and_then(|value| password::unhex(value));
        let verifier = self.shared.verifier(self.login_pairs.get("user")?);
        let key = verifier.shared_key(&challenge, &binary("AUTH_SESSKEY")?)?;
        let password = password::decrypt_password(&key, &binary("AUTH_PASSWORD")?)?;
        (password == self.shared.settings.password.as_bytes()).then_some(key)
    }

    /// Checks the password, opens the session and returns the reply.
    fn login(&mut self, pairs: &HashMap<String, String>) -> Result<Writer, OraError> {
        let denied = || OraError::new(1017, "invalid username/password; logon denied");
        let key = self.check_password(pairs).ok_or_else(denied)?;
        let label = |key: &str| self.login_pairs.get(key).cloned().unwrap_or_default();
        let (user, program) = (label("user"), label("AUTH_PROGRAM_NM"));
        let sid = self.shared.database.open(user.clone(), program.clone())?;
        let serial = Builtin::serial(sid);
        let session = Session { sid, serial, user, program, labels: HashMap::new() };
        self.shared.begin_session(self.connection_id, session);
        self.sid.set(sid).map_err(|_| denied())?;
        Ok(message::login(&[
            ("AUTH_SVR_RESPONSE", password::hex(&password::proof(&key)), 0),
            // Oracle Database 19.3
            ("AUTH_VERSION_NO", (19 << 24 | 3 << 16).to_string(), 0),
            ("AUTH_SESSION_ID", sid.to_string(), 0),
            ("AUTH_SERIAL_NUM", serial.to_string(), 0),
            ("AUTH_MAX_OPEN_CURSORS", "300".into(), 0),
            ("AUTH_MAX_IDEN_LENGTH", "128".into(), 0),
            ("AUTH_SC_SERVICE_NAME", self.shared.settings.service.clone(), 0),
            ("AUTH_SC_DBUNIQUE_NAME", "STANDIN".into(), 0),
            ("AUTH_INSTANCENAME", "standin".into(), 0),
        ]))
    }

    fn execute(&mut self, sid: Sid, execute: Execute) -> Result<Writer, OraError> {
        let Execute { sql, mut cursor, executions, types, values } = execute;
        if executions > 1 {
            return Err(OraError::new(3001, "unimplemented feature"));
        }
        let is_new = sql.is_some();
        if let Some(sql) = sql {
            self.last_cursor = self.last_cursor.checked_add(1).unwrap_or(1);
            cursor = self.last_cursor;
            self.cursors.insert(cursor, Cursor { sql, types: Vec::new(), inputs: Vec::new() });
        }
        // The message parser has checked that the cursor exists.
        let statement = self.cursors.get_mut(&cursor).ok_or_else(|| OraError::new(1001, "invalid cursor"))?;
        if !types.is_empty() {
            statement.types = types;
        }
        let outcome = self.shared.database.execute(sid, &statement.sql, &values).inspect_err(|_| {
            if is_new {
                self.cursors.remove(&cursor);
            }
        })?;
        let statement = self.cursors.get_mut(&cursor).ok_or_else(|| OraError::new(1001, "invalid cursor"))?;
        self.shared.injector.stall_if_triggered(self.connection_id, &statement.sql);
        Ok(match outcome {
            Outcome::Block { outs, inputs } => {
                statement.inputs = inputs;
                message::block(cursor, &statement.types, &outs, &statement.inputs)
            }
            Outcome::Rows { columns, rows } if statement.types.first() == Some(&message::TYPE_CURSOR) => {
                statement.inputs = (0..statement.types.len()).map(|bind| bind > 0).collect();
                self.last_cursor = self.last_cursor.checked_add(1).unwrap_or(1);
                self.unfetched_rows = Some(message::fetched_rows(self.last_cursor, &columns, &rows));
                message::ref_cursor(cursor, statement.types.len(), self.last_cursor, &columns)
            }
            Outcome::Rows { columns, rows } => message::rows(cursor, &columns, &rows),
            Outcome::Done => message::block(cursor, &[], &[], &[]),
        })
    }

    /// Receives the next message. There is no terminator, so a message is complete once it parses.
    fn receive(&mut self) -> Step<(message::Piggybacks, Call)> {
        loop {
            if !self.received.is_empty() {
                let mut reader = Reader::new(&self.received);
                match message::read(&mut reader, &self.cursors) {
                    Ok(_) if reader.remaining() > 0 => {
                        self.shared.record_protocol_error(format!("{} bytes after a message", reader.remaining()));
                        return Err(Disconnected);
                    }
                    Ok(message) => {
                        self.received.clear();
                        return Ok(message);
                    }
                    Err(ReadError::Malformed(description)) => {
                        self.shared.record_protocol_error(description);
                        return Err(Disconnected);
                    }
                    Err(ReadError::Incomplete) => {}
                }
            }
            let idle_limit = self.shared.database.state().catalog.idle_limit.unwrap_or(Duration::MAX);
            let packet = self.packets.recv_timeout(idle_limit).map_err(|_| Disconnected)?;
            match packet.kind {
                packet::DATA if packet.flags & packet::END_OF_STREAM != 0 => return Err(Disconnected),
                packet::DATA => self.received.extend_from_slice(&packet.body),
                packet::MARKER => {
                    self.received.clear();
                    if packet.body.get(2) == Some(&MARKER_RESET) {
                        let error = OraError::new(1013, "user requested cancel of current operation");
                        let answer = message::failed(&error, 0).into_bytes();
                        let mut bytes = self.reset();
                        bytes.extend(packet::write(packet::DATA, Length::Long, &answer, self.max_packet_size));
                        self.send(Reply::Reset, &bytes)?;
                    }
                }
                other => {
                    self.shared.record_protocol_error(format!("unsupported packet type {other}"));
                    return Err(Disconnected);
                }
            }
        }
    }

    /// Lets an interrupted session make calls again, and returns the reply to its reset marker.
    fn reset(&self) -> Vec<u8> {
        if let Some(sid) = self.sid.get() {
            self.shared.database.locks.resume(*sid);
        }
        marker(MARKER_RESET)
    }

    /// Waits for the client to reset the connection after the server's marker.
    fn await_reset(&mut self) -> Step {
        loop {
            let packet = self.packets.recv().map_err(|_| Disconnected)?;
            if packet.kind == packet::MARKER && packet.body.get(2) == Some(&MARKER_RESET) {
                let bytes = self.reset();
                return self.send(Reply::Reset, &bytes);
            }
        }
    }

    fn reply(&mut self, reply_kind: Reply, answer: Writer) -> Step {
        let bytes = packet::write(packet::DATA, Length::Long, &answer.into_bytes(), self.max_packet_size);
        self.send(reply_kind, &bytes)
    }

    fn send(&mut self, reply_kind: Reply, bytes: &[u8]) -> Step {
        let injector = &self.shared.injector;
        injector.wait_while_blocked(self.connection_id);
        if injector.is_stopped() {
            // Shutting down frees locks, which could grant them to waiters. Don't send those grants.
            return Err(Disconnected);
        }
        let mut write = |bytes: &[u8]| self.stream.write_all(bytes).map_err(|_| Disconnected);
        match injector.take(reply_kind) {
            None => write(bytes),
            Some(Fault::Cut(count)) => {
                write(&bytes[..count.min(bytes.len())])?;
                Err(Disconnected)
            }
            Some(Fault::Stall(count)) => {
                let (now, later) = bytes.split_at(count.min(bytes.len()));
                injector.stall(self.connection_id);
                write(now)?;
                injector.wait_while_blocked(self.connection_id);
                write(later)
            }
        }
    }
}

fn marker(kind: u8) -> Vec<u8> {
    packet::write(packet::MARKER, Length::Long, &[1, 0, kind], usize::MAX)
}
