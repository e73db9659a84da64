//! Encodes a reply as TDS *tokens*: the protocol's records for rows, errors, statuses and the end of a statement.

use super::bytes::to_utf16;
use super::types::{COLLATION, Type, Value, put_type, put_value};

// The status bits of a DONE token.

/// More tokens of this reply follow.
const MORE: u16 = 0x01;
const ERROR: u16 = 0x02;
const COUNT: u16 = 0x10;
const ATTENTION: u16 = 0x20;
const SERVER_ERROR: u16 = 0x100;

/// The command code in a DONE token that has a row count.
const SELECT: u16 = 0xc1;

/// An error or informational message from the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SqlError {
    /// The error number.
    pub number: i32,
    /// Distinguishes the places that raise the same error.
    pub state: u8,
    /// Severity: 0 to 10 are informational, 11 to 16 are user errors, and 20 and above end the connection.
    pub class: u8,
    /// The message text.
    pub message: String,
    /// The procedure that raised the error; empty if there is none.
    pub procedure: String,
}

impl SqlError {
    /// An error of severity 16 outside a procedure.
    pub fn new(number: i32, message: impl Into<String>) -> Self {
        Self { number, state: 1, class: 16, message: message.into(), procedure: String::new() }
    }

    /// Sets the severity.
    #[must_use]
    pub fn class(mut self, class: u8) -> Self {
        self.class = class;
        self
    }

    /// Sets the state.
    #[must_use]
    pub fn state(mut self, state: u8) -> Self {
        self.state = state;
        self
    }

    pub(crate) fn raised_in(mut self, procedure: &str) -> Self {
        procedure.clone_into(&mut self.procedure);
        self
    }
}

/// The kind of DONE token: it ends a statement, a procedure, or a statement inside a procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Done {
    Statement,
    Procedure,
    InProcedure,
}

/// A reply, stored as separate tokens so that it can be cut off at a token boundary.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    tokens: Vec<Vec<u8>>,
    /// Whether the next DONE token gets the error bit.
    failed: bool,
    /// Whether the reply is to a procedure call rather than a batch.
    pub(crate) is_rpc_reply: bool,
}

impl Reply {
    pub(crate) fn new(is_rpc_reply: bool) -> Self {
        Self { is_rpc_reply, ..Self::default() }
    }

    /// Returns the encoded reply and the length of each token.
    pub(crate) fn finish(mut self) -> (Vec<u8>, Vec<usize>) {
        // Only the last DONE token has the MORE flag cleared.
        if self.last_done().is_none() {
            self.done(None);
        }
        if let Some(done) = self.last_done() {
            done[1] &= !(MORE.to_le_bytes()[0]);
        }
        let lengths = self.tokens.iter().map(Vec::len).collect();
        (self.tokens.concat(), lengths)
    }

    /// Removes and returns the tokens so far.
    pub(crate) fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.tokens).concat()
    }

    fn last_done(&mut self) -> Option<&mut Vec<u8>> {
        self.tokens.last_mut().filter(|token| matches!(token[0], 0xfd..=0xff))
    }

    fn push_done(&mut self, kind: Done, status: u16, rows: u64) {
        let token_type = match kind {
            Done::Statement => 0xfd,
            Done::Procedure => 0xfe,
            Done::InProcedure => 0xff,
        };
        let command = if status & COUNT == 0 { 0 } else { SELECT };
        let failed = if std::mem::take(&mut self.failed) { ERROR } else { 0 };
        let mut token = vec![token_type];
        token.extend((status | failed | MORE).to_le_bytes());
        token.extend(command.to_le_bytes());
        token.extend(rows.to_le_bytes());
        self.tokens.push(token);
    }

    /// Appends a DONE token, which ends a statement in a batch.
    pub(crate) fn done(&mut self, rows: Option<u64>) {
        self.push_done(Done::Statement, rows.map_or(0, |_| COUNT), rows.unwrap_or(0));
    }

    /// Appends a DONEINPROC token, which ends a statement in a procedure.
    pub(crate) fn done_in_procedure(&mut self, rows: Option<u64>) {
        self.push_done(Done::InProcedure, rows.map_or(0, |_| COUNT), rows.unwrap_or(0));
    }

    /// Appends a DONEPROC token, which ends a procedure.
    pub(crate) fn done_procedure(&mut self) {
        self.push_done(Done::Procedure, 0, 0);
    }

    /// Ends a reply that an attention (a cancel request) has cut short. A separate message acknowledges the attention.
    pub(crate) fn cancelled(&mut self) {
        self.failed = true;
        if self.is_rpc_reply { self.done_procedure() } else { self.done(None) }
    }

    /// Acknowledges an attention.
    pub(crate) fn attention(&mut self) {
        self.push_done(Done::Statement, ATTENTION, 0);
    }

    /// Ends the reply after a fatal error.
    pub(crate) fn fatal(&mut self) {
        self.push_done(Done::Statement, ERROR | SERVER_ERROR, 0);
    }

    pub(crate) fn return_status(&mut self, status: i32) {
        let mut token = vec![0x79];
        token.extend(status.to_le_bytes());
        self.tokens.push(token);
    }

    /// Appends the value of an OUT parameter.
    pub(crate) fn return_value(&mut self, ordinal: u16, name: &str, kind: Type, value: &Value) {
        let mut token = vec![0xac];
        token.extend(ordinal.to_le_bytes());
        put_short_string(&mut token, name);
        token.push(0x01);
        token.extend([0; 4]);
        token.extend(0_u16.to_le_bytes());
        put_type(&mut token, kind);
        put_value(&mut token, kind, value);
        self.tokens.push(token);
    }

    pub(crate) fn columns(&mut self, columns: &[(String, Type)]) {
        let mut token = vec![0x81];
        token.extend(u16::try_from(columns.len()).unwrap_or(u16::MAX).to_le_bytes());
        for (name, kind) in columns {
            token.extend([0; 4]);
            // Flags: nullable (0x01) and computed (0x20).
            token.extend(0x0021_u16.to_le_bytes());
            put_type(&mut token, *kind);
            put_short_string(&mut token, name);
        }
        self.tokens.push(token);
    }

    pub(crate) fn row(&mut self, columns: &[(String, Type)], row: &[Value]) {
        let mut token = vec![0xd1];
        for ((_, kind), value) in columns.iter().zip(row) {
            put_value(&mut token, *kind, value);
        }
        self.tokens.push(token);
    }

    pub(crate) fn error(&mut self, error: &SqlError) {
        self.failed = true;
        self.notice(0xaa, error);
    }

    pub(crate) fn info(&mut self, info: &SqlError) {
        self.notice(0xab, info);
    }

    fn notice(&mut self, token_type: u8, notice: &SqlError) {
        let mut body = notice.number.to_le_bytes().to_vec();
        body.extend([notice.state, notice.class]);
        let message: String = notice.message.chars().take(2000).collect();
        body.extend(u16::try_from(message.encode_utf16().count()).unwrap_or(0).to_le_bytes());
        body.extend(to_utf16(&message));
        put_short_string(&mut body, crate::SERVER_NAME);
        put_short_string(&mut body, &notice.procedure);
        body.extend(1_u32.to_le_bytes());
        self.push_with_length(token_type, &body);
    }

    pub(crate) fn login_ack(&mut self, version: u32) {
        let mut body = vec![1];
        body.extend(version.to_be_bytes());
        put_short_string(&mut body, "Microsoft SQL Server");
        body.extend([15, 0, 0x07, 0xd0]);
        self.push_with_length(0xad, &body);
    }

    /// Acknowledges a federated login.
    pub(crate) fn federated_ack(&mut self) {
        let mut token = vec![0xae, 0x02];
        token.extend(0_u32.to_le_bytes());
        token.push(0xff);
        self.tokens.push(token);
    }

    pub(crate) fn database(&mut self, new: &str, old: &str) {
        self.env_change(1, new, old);
    }

    pub(crate) fn packet_size(&mut self, new: usize, old: usize) {
        self.env_change(4, &new.to_string(), &old.to_string());
    }

    pub(crate) fn language(&mut self) {
        self.env_change(2, "us_english", "");
    }

    pub(crate) fn collation(&mut self) {
        let mut body = vec![7, 5];
        body.extend(COLLATION);
        body.push(0);
        self.push_with_length(0xe3, &body);
    }

    pub(crate) fn transaction_began(&mut self, transaction: u64) {
        let mut body = vec![8, 8];
        body.extend(transaction.to_le_bytes());
        body.push(0);
        self.push_with_length(0xe3, &body);
    }

    pub(crate) fn transaction_ended(&mut self, transaction: u64, committed: bool) {
        let mut body = vec![if committed { 9 } else { 10 }, 0, 8];
        body.extend(transaction.to_le_bytes());
        self.push_with_length(0xe3, &body);
    }

    /// Acknowledges a reset of the session.
    pub(crate) fn reset_ack(&mut self) {
        self.push_with_length(0xe3, &[18, 0, 0]);
    }

    /// Redirects the client to another server.
    pub(crate) fn redirect(&mut self, host: &str, port: u16) {
        let mut route = vec![0];
        route.extend(port.to_le_bytes());
        route.extend(u16::try_from(host.encode_utf16().count()).unwrap_or(0).to_le_bytes());
        route.extend(to_utf16(host));
        let mut body = vec![20];
        body.extend(u16::try_from(route.len()).unwrap_or(0).to_le_bytes());
        body.extend(route);
        body.extend([0, 0]);
        self.push_with_length(0xe3, &body);
    }

    fn env_change(&mut self, change_type: u8, new: &str, old: &str) {
        let mut body = vec![change_type];
        put_short_string(&mut body, new);
        put_short_string(&mut body, old);
        self.push_with_length(0xe3, &body);
    }

    fn push_with_length(&mut self, token_type: u8, body: &[u8]) {
        let mut token = vec![token_type];
        token.extend(u16::try_from(body.len()).unwrap_or(u16::MAX).to_le_bytes());
        token.extend(body);
        self.tokens.push(token);
    }
}

/// Writes a string with a one-byte length, truncating it if needed.
fn put_short_string(out: &mut Vec<u8>, text: &str) {
    let mut bytes = to_utf16(text);
    bytes.truncate(usize::from(u8::MAX) * 2);
    out.push(u8::try_from(bytes.len() / 2).unwrap_or(u8::MAX));
    out.extend(bytes);
}
