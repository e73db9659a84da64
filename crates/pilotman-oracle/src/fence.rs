//! Fenced writes: Oracle Database rejects a write if a newer holder of the lock has written.
//!
//! Call [`admit`] first in the transaction that writes. It compares the lock's [`Fence`] with the newest fence recorded
//! in this schema's `pilotman_fence` table.
//!
//! ```no_run
//! # #[cfg(feature = "thin")]
//! # mod example {
//! use pilotman_core::Fence;
//! use pilotman_oracle::{fence, oracledb::Connection};
//!
//! fn pay(connection: &Connection, fence: &Fence) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
//!     fence::admit(connection, fence)?; // if it fails, roll back
//!     let paid = connection.execute("UPDATE invoices SET paid = 1 WHERE id = 42", &[]);
//!     paid.and_then(|_| connection.commit()).map_err(|error| error.to_string().into())
//! }
//! # }
//! ```
//!
//! **Call `admit` before reading any data that the write depends on.** It waits for open transactions of earlier
//! holders, so anything read before the call may be stale.
//!
//! **Unverified against a real database**: no test runs these statements.
//!
//! These functions block, as both drivers do. They expose driver types, so a driver upgrade may change their API.
//!
//! # Rows that hold the token themselves
//!
//! A row that is only written under one lock doesn't need the table. Give it two columns:
//!
//! ```sql
//! ALTER TABLE invoices ADD (
//!     fence_epoch NUMBER(10) DEFAULT 0 NOT NULL,
//!     fence_token NUMBER(20) DEFAULT 0 NOT NULL
//! );
//! ```
//!
//! Add [`SET_ROW`] and [`ROW_IS_NOT_NEWER`] to the `UPDATE`. If it changes no row, a newer holder has written, or the
//! row is missing:
//!
//! ```
//! use pilotman_oracle::fence::{ROW_IS_NOT_NEWER, SET_ROW};
//!
//! let sql = format!("UPDATE invoices SET paid = 1, {SET_ROW} WHERE id = :id AND {ROW_IS_NOT_NEWER}");
//! # drop(sql);
//! ```

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Fence, Result};
use pilotman_session::fence::{check_length, missing_table, signed_token};

use crate::driver::{Call, Failure, Value};
use crate::failure;

/// The maximum length of a lock name in the table, in bytes.
const MAX_LOCK_NAME: usize = 512;

/// Creates the table `pilotman_fence`. It has a row for each pair of lock name and [`Fence::source`] that has been used
/// for a write.
pub const CREATE_TABLE: &str = "\
CREATE TABLE pilotman_fence (
    lock_name VARCHAR2(512 BYTE) NOT NULL,
    source VARCHAR2(64 BYTE) NOT NULL,
    epoch NUMBER(10) NOT NULL,
    token NUMBER(20) NOT NULL,
    PRIMARY KEY (lock_name, source)
)";

/// Records a fence unless a newer one has been recorded, and blocks other writers until the transaction ends. Run it
/// first in the transaction.
///
/// Input binds: `epoch` and `token` are numbers, `lock_name` and `source` are strings. Output binds: the numbers
/// `newest_epoch` and `newest_token`. Pass these two to [`Fence::ensure_current`]. If they differ from the
/// transaction's own fence, a newer holder has written, and the transaction must be rolled back.
// The loop handles two concurrent inserts: the second waits for the first, fails with a duplicate key, and then retries
// the `UPDATE`.
pub const ADMIT: &str = "\
BEGIN
  FOR attempt IN 1 .. 2 LOOP
    UPDATE pilotman_fence SET epoch = :epoch, token = :token
     WHERE lock_name = :lock_name AND source = :source
       AND (epoch < :epoch OR epoch = :epoch AND token <= :token);
    EXIT WHEN SQL%ROWCOUNT = 1;
    BEGIN
      INSERT INTO pilotman_fence (lock_name, source, epoch, token) VALUES (:lock_name, :source, :epoch, :token);
      EXIT;
    EXCEPTION
      WHEN DUP_VAL_ON_INDEX THEN NULL;
    END;
  END LOOP;
  SELECT epoch, token INTO :newest_epoch, :newest_token FROM pilotman_fence
   WHERE lock_name = :lock_name AND source = :source;
END;";

/// The part of an `UPDATE` that stores the fence in the row. Binds: the numbers `epoch` and `token`.
pub const SET_ROW: &str = "fence_epoch = :epoch, fence_token = :token";

/// The condition that goes with [`SET_ROW`]: no newer holder has written the row. It repeats the same binds, so bind
/// them by name.
pub const ROW_IS_NOT_NEWER: &str = "(fence_epoch < :epoch OR fence_epoch = :epoch AND fence_token <= :token)";

/// A connection of the thin driver (`oracledb`) or of Oracle's client library (`oracle`).
pub trait Connection: sealed::Connection {}

mod sealed {
    use super::{Call, Failure, Value};

    pub trait Connection {
        fn run(&self, call: &Call) -> Result<Vec<Value>, Failure>;
    }
}

#[cfg(feature = "thin")]
impl Connection for oracledb::Connection {}

#[cfg(feature = "thin")]
impl sealed::Connection for oracledb::Connection {
    fn run(&self, call: &Call) -> Result<Vec<Value>, Failure> {
        crate::driver::thin::run(self, call)
    }
}

#[cfg(feature = "odpi")]
impl Connection for oracle::Connection {}

#[cfg(feature = "odpi")]
impl sealed::Connection for oracle::Connection {
    fn run(&self, call: &Call) -> Result<Vec<Value>, Failure> {
        crate::driver::odpi::run(self, call)
    }
}

/// Creates the fence table ([`CREATE_TABLE`]) in the connection's schema, unless it exists. Like any DDL statement,
/// this commits the open transaction.
///
/// # Errors
///
/// Returns `Misconfigured` if the user has no permission to create tables, and `Unavailable` if the connection fails.
/// The user also needs a quota in the tablespace; without one, this call or the first [`admit`] is `Misconfigured`.
pub fn create_table(connection: &impl Connection) -> Result<()> {
    const ALREADY_EXISTS: u32 = 955;
    match connection.run(&Call::new(CREATE_TABLE)) {
        Err(failure) if failure.code == Some(ALREADY_EXISTS) => Ok(()),
        result => result.map(drop).map_err(|failure| failure::map_database_error(failure).with_backend("oracle")),
    }
}

/// Allows the transaction of this connection to write, unless a newer holder of the lock has written in this schema.
/// Call it first in the transaction, before the reads that the write depends on. The connection must have autocommit
/// turned off.
///
/// The call waits for other open transactions that checked a fence of the same lock.
///
/// # Errors
///
/// Returns [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written: roll back. Returns `Misconfigured`
/// if the table is missing: see [`create_table`]. Returns `Deadlock` if the database detects a deadlock, `Unavailable`
/// if the connection fails, and `InvalidName` if the name of the lock is longer than 512 bytes.
pub fn admit(connection: &impl Connection, fence: &Fence) -> Result<()> {
    const NO_TABLE: [u32; 2] = [942, 6550];
    let add_lock_name = |error: Error| error.with_lock(fence.lock());
    check_length(fence.lock().len(), MAX_LOCK_NAME, "bytes").map_err(add_lock_name)?;
    let token = signed_token(fence).map_err(add_lock_name)?;
    let call = Call::new(ADMIT).number("epoch", fence.epoch().into()).number("token", token);
    let call = call.text("lock_name", fence.lock()).text("source", fence.source());
    let newest = match connection.run(&call.out_number("newest_epoch").out_number("newest_token")) {
        Ok(newest) => newest,
        Err(failure) if failure.code.is_some_and(|code| NO_TABLE.contains(&code)) => {
            return Err(add_lock_name(missing_table("oracle").with_source(failure)));
        }
        Err(failure) => return Err(add_lock_name(failure::map_database_error(failure))),
    };
    let [Value::Number(epoch), Value::Number(token)] = newest[..] else {
        return Err(add_lock_name(
            Error::unavailable("the database did not return the newest fence").with_effect(Effect::Unknown),
        ));
    };
    fence.ensure_current(u32::try_from(epoch).unwrap_or(u32::MAX), token.cast_unsigned())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use pilotman_core::ErrorKind;

    use super::*;

    /// A connection that returns these results in order.
    struct Scripted(RefCell<Vec<Result<Vec<Value>, Failure>>>);

    impl Connection for Scripted {}

    impl sealed::Connection for Scripted {
        fn run(&self, call: &Call) -> Result<Vec<Value>, Failure> {
            // A driver might bind by position, so the binds must be in the order of their first use in the SQL.
            let positions: Vec<_> =
                call.binds.iter().map(|(name, _)| call.text.find(&format!(":{name}")).unwrap()).collect();
            assert!(positions.is_sorted(), "{positions:?}");
            self.0.borrow_mut().remove(0)
        }
    }

    fn admit_with_reply(fence: &Fence, answer: Result<Vec<Value>, Failure>) -> Result<()> {
        admit(&Scripted(RefCell::new(vec![answer])), fence)
    }

    #[test]
    fn older_fence_is_stale() {
        let fence = Fence::new("invoice:42", "redis/mutex", 7).unwrap().with_epoch(1);
        let newest = |epoch, token| Ok(vec![Value::Number(epoch), Value::Number(token)]);
        admit_with_reply(&fence, newest(1, 7)).unwrap();
        for newer in [newest(1, 8), newest(2, 1)] {
            assert_eq!(admit_with_reply(&fence, newer).unwrap_err().kind(), ErrorKind::Stale);
        }
        assert_eq!(admit_with_reply(&fence, Ok(vec![])).unwrap_err().kind(), ErrorKind::Unavailable);
    }

    #[test]
    fn errors_have_kind_advice_and_lock() {
        let fence = Fence::new("invoice:42", "redis/mutex", 7).unwrap();
        for (code, kind, expected_text) in [
            (6550, ErrorKind::Misconfigured, "create_table"),
            (60, ErrorKind::Deadlock, "in the same order"),
            (3113, ErrorKind::Unavailable, "the connection"),
        ] {
            let error = admit_with_reply(&fence, Err(Failure::server(code, "any message"))).unwrap_err();
            assert!(error.kind() == kind && error.to_string().contains(expected_text), "{error}");
            assert_eq!(error.lock(), Some("invoice:42"));
        }
        let unused_connection = Scripted(RefCell::default());
        let long = Fence::new("x".repeat(513), "redis/mutex", 1).unwrap();
        assert_eq!(admit(&unused_connection, &long).unwrap_err().kind(), ErrorKind::InvalidName);
        let large = Fence::new("invoice:42", "redis/mutex", 1 << 63).unwrap();
        assert_eq!(admit(&unused_connection, &large).unwrap_err().kind(), ErrorKind::Misconfigured);

        create_table(&Scripted(RefCell::new(vec![Err(Failure::server(955, "any message")), Ok(vec![])]))).unwrap();
        let refused = Scripted(RefCell::new(vec![Err(Failure::server(1031, "any message"))]));
        assert_eq!(create_table(&refused).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
}
