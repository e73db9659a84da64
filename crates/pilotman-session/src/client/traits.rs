//! The traits that a client implements.

use std::time::Duration;

use pilotman_core::Result;

use super::failure::Failure;

/// The rows of a reply. `NULL` is the empty text.
pub type Rows = Vec<Vec<String>>;

/// The SQL that a server speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Database {
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    MySql,
}

impl Database {
    /// Returns the backend that errors name.
    pub(crate) fn backend(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::MySql => "mysql",
        }
    }
}

/// Runs SQL on one session of a server.
///
/// **All calls must use the same connection**, so never implement this for a pool. Send each text once, unchanged,
/// and without a transaction of your own around it. It has no parameters, and is seldom worth caching.
///
/// A blocking client may block in these futures. Run the functions of this module with a `block_on` then, and set
/// [`Pool::BLOCKS`].
pub trait Client: Send {
    /// The SQL that the server speaks.
    const DATABASE: Database;

    /// Whether [`query`](Self::query) accepts several statements in one text, which saves round trips. If not, you
    /// must implement [`execute`](Self::execute) too.
    const MULTI_STATEMENT: bool;

    /// Runs `sql`, and returns all its rows. Every column has a text type.
    ///
    /// # Errors
    ///
    /// The first failure of a statement, or that of the connection.
    fn query(&mut self, sql: &str) -> impl Future<Output = Result<Rows, Failure>> + Send;

    /// Sends one or more statements as one unprepared text, and ignores their rows.
    ///
    /// # Errors
    ///
    /// The first failure of a statement, or that of the connection.
    fn execute(&mut self, sql: &str) -> impl Future<Output = Result<(), Failure>> + Send {
        async move { self.query(sql).await.map(drop) }
    }
}

/// A client that owns its connection. Dropping it returns the connection to its pool.
pub trait Connection: Client + Sized {
    /// Ends the session, because it may have a lock, an open transaction or an unanswered statement.
    ///
    /// Detach the connection from its pool and drop it. Marking it as broken is enough only if the pool then closes
    /// it at once. This also runs while a future is dropped or a thread panics.
    fn discard(self);
}

/// A program's pool of connections to one database.
pub trait Pool: Send + Sync + 'static {
    /// A connection from the pool.
    type Connection: Connection + 'static;

    /// Whether the futures of the pool and its connections block. Each call then gets a thread of its own, which has
    /// no runtime.
    const BLOCKS: bool = false;

    /// Returns how many connections the pool opens at most.
    fn max_size(&self) -> usize;

    /// Returns the database in the pool's options, which its connections must not leave.
    fn configured_database(&self) -> Option<String> {
        None
    }

    /// Takes a connection. The future is dropped soon after `timeout`, so only a blocking pool must observe it.
    ///
    /// # Errors
    ///
    /// `Unavailable`, unless trying again can't help.
    fn get(&self, timeout: Duration) -> impl Future<Output = Result<Self::Connection>> + Send;
}
