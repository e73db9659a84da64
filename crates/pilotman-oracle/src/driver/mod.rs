//! The driver interface. Each connection is blocking, and runs its calls one at a time on a dedicated thread.
//!
//! This module is public so that tests can supply their own database. It is not part of the stable API.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

#[cfg(feature = "thin")]
mod connect_string;
#[cfg(feature = "odpi")]
pub(crate) mod odpi;
#[cfg(feature = "thin")]
pub(crate) mod thin;

/// A bind or column value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// An integer `NUMBER`.
    Number(i64),
    /// A `VARCHAR2`.
    Text(String),
    /// `NULL`.
    Null,
}

/// A statement's bind parameter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Bind {
    /// An input value.
    In(Value),
    /// An output value of the type `NUMBER`.
    OutNumber,
    /// An output value of the type `VARCHAR2`, of at most 4000 bytes.
    OutText,
}

/// A PL/SQL block or a query. The binds are in the order of their first occurrence in the text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The statement text.
    pub(crate) text: Cow<'static, str>,
    /// The binds and their names. A name doesn't include the leading colon.
    pub(crate) binds: Vec<(Cow<'static, str>, Bind)>,
}

impl Call {
    /// Creates a call without binds.
    pub(crate) fn new(text: impl Into<Cow<'static, str>>) -> Self {
        Self { text: text.into(), binds: Vec::new() }
    }

    fn with(mut self, name: impl Into<Cow<'static, str>>, bind: Bind) -> Self {
        self.binds.push((name.into(), bind));
        self
    }

    /// Adds a text input parameter.
    #[must_use]
    pub(crate) fn text(self, name: impl Into<Cow<'static, str>>, value: impl Into<String>) -> Self {
        self.with(name, Bind::In(Value::Text(value.into())))
    }

    /// Adds a numeric input parameter.
    #[must_use]
    pub(crate) fn number(self, name: impl Into<Cow<'static, str>>, value: i64) -> Self {
        self.with(name, Bind::In(Value::Number(value)))
    }

    /// Adds a numeric output parameter.
    #[must_use]
    pub(crate) fn out_number(self, name: impl Into<Cow<'static, str>>) -> Self {
        self.with(name, Bind::OutNumber)
    }

    /// Adds a text output parameter.
    #[must_use]
    pub(crate) fn out_text(self, name: impl Into<Cow<'static, str>>) -> Self {
        self.with(name, Bind::OutText)
    }
}

/// The state of the connection after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionState {
    /// The server rejected the call, but the session is still usable.
    Usable,
    /// The session has ended, or its state is unknown.
    Lost,
    /// The state of the session is unknown, because a call timed out.
    TimedOut,
}

/// Why a call failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// The error code of the server: 6550 for `ORA-06550`.
    pub(crate) code: Option<u32>,
    /// The message, which contains no secret.
    pub(crate) message: String,
    /// The state of the connection after this failure.
    pub(crate) after: SessionState,
    /// Whether a retry can't help, because the address, the certificate or another option is wrong.
    pub(crate) is_permanent: bool,
    /// The advice for the caller.
    pub(crate) advice: Option<&'static str>,
}

impl Failure {
    /// Creates a failure that makes the connection unusable.
    pub(crate) fn session_lost(message: impl Into<String>) -> Self {
        Self { code: None, message: message.into(), after: SessionState::Lost, is_permanent: false, advice: None }
    }

    /// Creates a failure for a call that timed out.
    pub(crate) fn timed_out() -> Self {
        Self { after: SessionState::TimedOut, ..Self::session_lost("the database did not respond in time") }
    }

    pub(crate) fn is_session_usable(&self) -> bool {
        self.after == SessionState::Usable
    }

    /// Creates a failure from an error that the server returned.
    pub(crate) fn server(code: u32, message: impl Into<String>) -> Self {
        let after = if ends_session(code) { SessionState::Lost } else { SessionState::Usable };
        Self { code: Some(code), message: message.into(), after, is_permanent: false, advice: None }
    }

    /// Marks the failure as one that a retry can't fix.
    #[must_use]
    pub(crate) fn permanent(mut self) -> Self {
        self.is_permanent = true;
        self
    }
}

impl From<pilotman_core::Error> for Failure {
    fn from(error: pilotman_core::Error) -> Self {
        let is_permanent = error.kind() != pilotman_core::ErrorKind::Unavailable;
        Self { is_permanent, ..Self::session_lost(error.to_string()) }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Truncate and escape the message, because it may quote whole statements with line breaks.
        f.write_str(&pilotman_core::backend::printable(&self.message, 300))
    }
}

impl std::error::Error for Failure {}

/// Returns whether this error means that the session has ended, or that its state is unknown.
fn ends_session(code: u32) -> bool {
    // The codes mean: a killed session; internal errors, including fatal ones; a cancelled call; not logged
    // on; the instance is stopping, starting or missing; a profile limit on idle time, connect time or work; a
    // lost connection; a call timeout.
    const FATAL_CODES: [u32; 25] = [
        22, 28, 600, 603, 1012, 1013, 1033, 1034, 1041, 1089, 1090, 1092, 2390, 2392, 2394, 2396, 2397, 2399, 3113,
        3114, 3135, 3136, 3156, 7445, 28547,
    ];
    // Network errors, and failovers that could not continue a call or a transaction.
    FATAL_CODES.contains(&code) || (12_150..12_700).contains(&code) || (25_401..=25_409).contains(&code)
}

/// Opens connections.
pub(crate) trait Driver: fmt::Debug + Send + Sync + 'static {
    /// Returns the name of the driver, as shown to users.
    fn name(&self) -> &'static str;

    /// Opens a connection and logs in. The call runs on its own thread, so it is allowed to block beyond `limit`.
    ///
    /// # Errors
    ///
    /// Returns the failure of the connection or login.
    fn connect(&self, limit: Duration) -> Result<Box<dyn Connection>, Failure>;
}

/// A session with blocking calls. A call need not enforce its `limit` argument, because the caller abandons the session
/// when that time is up.
pub(crate) trait Connection: Send {
    /// Runs a PL/SQL block, and returns its output values in the order of the binds.
    ///
    /// # Errors
    ///
    /// Returns any server or network error.
    fn run(&mut self, call: &Call, limit: Duration) -> Result<Vec<Value>, Failure>;

    /// Runs a query, and returns its rows.
    ///
    /// # Errors
    ///
    /// Returns any server or network error.
    fn query(&mut self, call: &Call, limit: Duration) -> Result<Vec<Vec<Value>>, Failure>;

    /// Checks that the server responds.
    ///
    /// # Errors
    ///
    /// Returns an error if the server doesn't respond.
    fn ping(&mut self, limit: Duration) -> Result<(), Failure>;

    /// Returns the `SERIAL#` of the session, if the driver knows it.
    fn serial(&self) -> Option<u64>;

    /// Logs out and closes the connection.
    fn close(self: Box<Self>);

    /// Closes the connection of a session whose state is unknown.
    fn abort(self: Box<Self>);
}
