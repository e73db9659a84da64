//! The values, results and errors of statements.

use std::fmt;

/// A value of a bind or a column. TRUE and FALSE are the numbers 1 and 0.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    /// NULL, which includes the empty string.
    Null,
    /// A NUMBER without a fraction.
    Number(i64),
    /// A VARCHAR2.
    Text(String),
}

/// The value of a bind after a PL/SQL block has run, or `None` if the block didn't assign it.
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
        /// For each bind, whether the block read the value that the client sent.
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
