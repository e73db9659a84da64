//! Snapshots of the server's state for tests.

use std::net::SocketAddr;

use crate::Mode;

/// The kind of owner that a lock has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockOwner {
    /// `@LockOwner = 'Session'`.
    Session,
    /// `@LockOwner = 'Transaction'`.
    Transaction,
}

/// An application lock that one owner holds or waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockRow {
    /// `@Resource`, at most 255 characters.
    pub resource: String,
    /// `@DbPrincipal`.
    pub principal: String,
    /// The database that the lock belongs to.
    pub database: String,
    /// The mode that is held, or that a waiter would hold.
    pub mode: Mode,
    /// `@LockOwner`.
    pub owner: LockOwner,
    /// `@@SPID`.
    pub session: i32,
    /// `true` for a hold, `false` for a waiting request.
    pub granted: bool,
    /// The reference count, or 0 for a waiter.
    pub references: u32,
}

/// One session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionRow {
    /// `@@SPID`.
    pub id: i32,
    /// The login's name.
    pub login: String,
    /// The host name that the client reports.
    pub host: String,
    /// The application name that the client reports.
    pub program: String,
    /// The database.
    pub database: String,
    /// The client's address.
    pub client: SocketAddr,
    /// Whether the whole connection is encrypted, not just the login.
    pub encrypted: bool,
    /// Whether a statement is running.
    pub running: bool,
    /// `@@TRANCOUNT`.
    pub transactions: u32,
}
