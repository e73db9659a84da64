//! Leases in a table: the store that PostgreSQL, MySQL and sqlx pools share. Not a stable interface.
//!
//! Each operation is one request of plain SQL text, which commits by itself. It needs no prepared statement and leaves
//! no state in the session, so it works behind a pooler in transaction mode.
//!
//! A program's pool can return a connection inside a transaction, as sqlx does after a cancelled `begin`. There, a read
//! may be outdated, a write doesn't commit, and MySQL's `CREATE TABLE` commits the program's work. So each request on
//! such a pool starts with a check. If that fails, the store closes the connection and takes another.

mod dialect;
mod key;
mod pool;
mod store;

use std::fmt;

use pilotman_core::backend::Environment;
use pilotman_core::{Error, Result};

pub use dialect::{Dialect, MYSQL, POSTGRES};
pub use pool::{Connect, ConnectionPool};
pub use store::table_backend;

/// The rows of a reply, as text. `NULL` is the empty text.
pub type Rows = Vec<Vec<String>>;

/// Why a request failed.
#[derive(Debug)]
pub enum Failure {
    /// The server sent an error.
    Refused {
        /// PostgreSQL's SQLSTATE, or MySQL's error number.
        code: String,
        /// The server's message.
        message: String,
    },
    /// There is no answer, so the request may have taken effect.
    Broken(Error),
}

/// A connection of one driver.
pub trait Connection: Send + Sized + 'static {
    /// The SQL that the server speaks.
    const DIALECT: &'static Dialect;

    /// Sends statements in one request, and returns the rows of all of them.
    fn run(&mut self, sql: &str) -> impl Future<Output = Result<Rows, Failure>> + Send;

    /// Logs out.
    fn close(self) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// A source of connections.
pub trait Connections: fmt::Debug + Send + Sync + 'static {
    /// The driver's connection.
    type Connection: Connection;

    /// Whether the connections belong to the program, and so to its runtime.
    const NEEDS_RUNTIME: bool;

    /// Returns how many connections may be in use at once.
    fn limit(&self) -> usize;

    /// Returns how many connections the program can have left inside a transaction. Zero turns the check off.
    fn max_shared(&self) -> usize {
        self.limit()
    }

    /// Names the database without a secret, if that is possible.
    fn identity(&self) -> Option<String> {
        None
    }

    /// Receives the environment, before any connection is taken.
    fn start(&self, environment: &Environment) {
        let _ = environment;
    }

    /// Returns a connection, or fails within a time limit of its own.
    fn take(&self, environment: &Environment) -> impl Future<Output = Result<Self::Connection>> + Send;

    /// Takes a connection back. An unusable one must be closed: it may lead to a replica, or be in a transaction.
    fn put_back(&self, environment: &Environment, connection: Self::Connection, is_usable: bool);

    /// Closes the connections, unless they belong to the program.
    fn close(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}
