//! A stand-in for SQL Server.
//!
//! The tests have no real SQL Server. This crate speaks TDS 7.4 on a loopback socket and implements application locks
//! as Microsoft documents them, so the real driver and backend can run against it.
//!
//! ```
//! let server = pilotman_testkit_mssql::StandIn::start()?;
//! assert!(server.url().starts_with("mssql://"));
//! assert!(server.locks().is_empty());
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! # What is implemented
//!
//! - The wire: PRELOGIN with every encryption setting; TLS 1.2 inside TDS packets, for the login alone or for the whole
//!   connection; TLS from the first byte (TDS 8); LOGIN7 with a password or with an access token; packets of any
//!   negotiated size; a message in many packets; batches; remote procedure calls by name and by number; the transaction
//!   manager's requests; an *attention* (a cancel request) at any time; the flag that resets a session.
//! - Replies: COLMETADATA, ROW, RETURNSTATUS, RETURNVALUE, DONE, DONEPROC, DONEINPROC, ERROR, INFO, ENVCHANGE,
//!   LOGINACK, FEATUREEXTACK.
//! - Locks: modes, owners, reference counts, conversion to a stronger mode, timeouts, the queue, deadlocks, and
//!   everything that frees them.
//! - Sessions: reuse of session ids, `KILL`, transactions, an idle limit.
//! - SQL: a lexer, a parser and an interpreter for a small subset of the language: `SELECT` of expressions and from
//!   some system views with left joins and `WHERE`; `EXEC`; `IF`, `WHILE`, `BEGIN … END`; `DECLARE` and `SET`; `BEGIN`,
//!   `COMMIT` and `ROLLBACK`; `KILL`; `WAITFOR DELAY`; `RAISERROR(…, 0, 1) WITH NOWAIT`; `CREATE SEQUENCE`, `ALTER
//!   SEQUENCE`, `DROP SEQUENCE`, `NEXT VALUE FOR`, `sp_sequence_get_range` (without its output parameters).
//! - Tables: `CREATE TABLE` with a key of one column; `SELECT` with `TOP` and `ORDER BY`; `INSERT … SELECT`; `UPDATE`
//!   and `DELETE` with `WHERE`; `@@ROWCOUNT`. Racing inserts of one key get error 2627, even with `NOT EXISTS`.
//!
//! The interpreter runs the backend's real T-SQL: the loops over permits, batched releases, the repair of sequences
//! and the conditional writes of records. Fixed replies would test none of that logic. The interpreter also runs the
//! statements of tedious and of earlier releases, which differ from the backend's.
//!
//! # Where the rules were taken from
//!
//! A *recorded* rule was observed on SQL Server 2025. A *documented* rule comes from Microsoft's pages on
//! `sp_getapplock`, `sp_releaseapplock`, `APPLOCK_MODE`, `APPLOCK_TEST`, `KILL`, `CREATE SEQUENCE` and
//! `sys.dm_tran_locks`, or from the guide to locking (compatibility, deadlocks), the list of errors, or MS-TDS. The
//! error texts were written from memory, not copied from that list. So were the error numbers, except those for locks
//! and logins.
//!
//! ## Assumed
//!
//! - a surrogate pair that truncation would split is dropped
//! - a reset of the session (the flag in a packet) frees its locks and rolls back its transaction
//! - waiters are served in order (the guide says only that nobody starves)
//! - a conversion waits only for holders, and is queued ahead of new requests
//! - the victim is the session that began to wait last (SQL Server chooses the one that is cheaper to roll back)
//! - `RAISERROR … WITH NOWAIT` sends the reply so far, in a packet that doesn't end the message (the immediate sending
//!   is documented; the form of the packet is assumed)
//! - a lock that is granted just as an attention arrives stays held (follows from the documented rules for the owner
//!   `Session`; the race itself is assumed)
//! - outside Azure SQL Database, `KILL DATABASE CONNECTION` doesn't allow `KILL`, yet `HAS_PERMS_BY_NAME` reports it
//!   for a database's owner (the first is documented, the second assumed)
//! - the description in `sys.dm_tran_locks` is padded with spaces (published queries trim it)
//!
//! ## Recorded
//!
//! - `APPLOCK_MODE` and `APPLOCK_TEST` raise error 3918 for the owner `Transaction` without an open transaction, 1226
//!   for an unknown owner, and 1225 for an unknown mode
//! - a reader doesn't overtake a waiting writer or conversion
//! - a transaction and its own session are two owners, but don't block each other
//! - for the owner `Transaction` without an open transaction, an acquire sends informational message 15626 and returns
//!   -999; a release raises error 3918
//! - an unknown mode or owner causes informational message 15625; a bad timeout, resource or principal causes error
//!   1227, 1224 or 1202 respectively. All of these return -999
//! - `sp_getapplock` reports the completion of 9 inner statements, unless `NOCOUNT` is on
//! - an attention ends the reply early, with the error bit set; a separate message then acknowledges the attention:
//!   DONE with the attention bit
//!
//! ## Documented
//!
//! - statuses: 0 granted, 1 granted after a wait, -1 timeout, -3 deadlock, -999 bad call
//! - the compatibility of the modes
//! - a holder that requests another mode holds the union of both until the last release
//! - each grant needs its own release
//! - names are compared byte for byte and truncated after 255 characters; a lock belongs to a database and a principal
//! - the default owner is the transaction, so a call that names no owner needs an open transaction
//! - the default timeout is `@@LOCK_TIMEOUT`, which is -1 (no limit) unless `SET LOCK_TIMEOUT` changes it
//! - a transaction's locks are released at commit and at rollback, a session's locks when the session ends; `KILL`
//!   frees both kinds
//! - `APPLOCK_MODE` covers only the current session; `APPLOCK_TEST` returns a `smallint` and, for the owner
//!   `Transaction`, needs an open transaction
//! - a deadlock doesn't roll back the victim's transaction; the victim keeps the locks that it holds
//! - deadlock detection runs periodically (every 0.5 s here, every 5 s on SQL Server)
//! - releasing a lock that isn't held raises error 1223 and returns -999
//! - if a reply of several packets is cancelled, it ends after a complete TDS token (MS-TDS)
//! - while a transaction is open, a request that names no transaction gets error 3989; a request that names a
//!   transaction that isn't open gets error 3971
//! - the errors of logins: 18456; 4060 together with 18456; 18452
//! - the errors of `KILL`: 6102, 6104, 6106, 6107, 6115. A statement that the killed session was running gets error 596
//! - the errors of sequences: 208, 2714, 262, 3906, 11728
//! - the errors of tables: 207, 208, 229, 262, 515, 2627, 2714, 3906, 8152
//! - a description in `sys.dm_tran_locks` is `principal:[first 32 characters]:(hash)` (the hash differs)

#![forbid(unsafe_code)]

mod builder;
mod connection;
mod engine;
mod gate;
pub mod locks;
mod report;
mod sql;
mod stand_in;
mod wire;

pub use builder::Builder;
pub use engine::faults::Fault;
pub use engine::server::Statement;
pub use engine::settings::Permissions;
pub use locks::Mode;
pub use report::{LockOwner, LockRow, SessionRow};
pub use stand_in::StandIn;
pub use wire::prelogin::Encryption;
pub use wire::tokens::SqlError;

/// The server's name.
const SERVER_NAME: &str = "STANDIN";
