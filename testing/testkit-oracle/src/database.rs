//! The interface between the protocol and the sessions that execute statements.

use std::fmt;

use crate::dbms_lock::Sid;

/// A value of a bind or a column. TRUE and FALSE are the numbers 1 and 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// NULL, which includes the empty string.
    Null,
    /// A NUMBER without a fraction.
    Number(i64),
    /// A VARCHAR2.
    Text(String),
}

/// The value of a bind after a block, or `None` if the block didn't assign it.
pub type Cell = Option<Value>;

/// A column of a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The column name.
    pub name: String,
    /// Whether the column is a NUMBER rather than a VARCHAR2.
    pub is_number: bool,
}

/// The result of a statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// An anonymous block ended.
    Block {
        /// The bind values after the block ran.
        outs: Vec<Cell>,
        /// Which binds it read.
        inputs: Vec<bool>,
    },
    /// All rows of a query.
    Rows {
        /// The result columns.
        columns: Vec<Column>,
        /// The rows.
        rows: Vec<Vec<Value>>,
    },
    /// Any other statement completed.
    Done,
}

/// An `ORA-` error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OraError {
    /// The number after "ORA-".
    pub code: u32,
    /// The text after the number.
    pub text: String,
}

impl OraError {
    /// Creates an error with this code and text.
    pub fn new(code: u32, text: impl Into<String>) -> Self {
        Self { code, text: text.into() }
    }

    /// Creates the error for a block that doesn't compile.
    pub fn not_compiled(reason: impl fmt::Display) -> Self {
        Self::new(6550, format!("line 1, column 7:\n{reason}"))
    }
}

impl fmt::Display for OraError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ORA-{:05}: {}", self.code, self.text)
    }
}

/// Sessions that execute statements, each on one thread.
pub trait Database: Send + Sync + 'static {
    /// Opens a session.
    fn open(&self) -> Sid;

    /// Returns the serial number, which distinguishes sessions with the same `sid`.
    fn serial(&self, sid: Sid) -> u32;

    /// Executes a statement with its binds, in the order in which they first appear in it.
    ///
    /// # Errors
    /// Returns the database error. After ORA-00028 (killed) the connection ends.
    fn execute(&self, sid: Sid, sql: &str, binds: &[Value]) -> Result<Outcome, OraError>;

    /// Checks that the session is alive. Used by calls that execute no statement.
    ///
    /// # Errors
    /// Fails if the session was interrupted, killed or closed.
    fn check(&self, sid: Sid) -> Result<(), OraError>;

    /// Ends the session's transaction, for COMMIT or ROLLBACK.
    fn end_transaction(&self, sid: Sid);

    /// Ends the running call, and any that begins before [`Database::resume`], with ORA-01013.
    fn interrupt(&self, sid: Sid);

    /// Clears an interrupt once the client has seen it.
    fn resume(&self, sid: Sid);

    /// Kills the session. Its calls then fail with ORA-00028.
    fn kill(&self, sid: Sid) -> bool;

    /// Ends the session.
    fn close(&self, sid: Sid);
}
