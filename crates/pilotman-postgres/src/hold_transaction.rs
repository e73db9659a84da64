//! Reads and writes a record inside the transaction of its own hold, with `scope=transaction`.
//!
//! The holds may have taken all connections of a pooler or a role, so a record can't count on another one. An error
//! would abort the transaction and free the lock, so the statements run under a savepoint.

use pilotman_core::unstable::logs;
use tokio_postgres::{Error, SimpleQueryMessage};

use crate::key::PostgresKey;
use crate::request::Mode;
use crate::session::PostgresSession;
use crate::statements;

const SAVEPOINT: &str = "savepoint record";
const UNDO: &str = "rollback to record;release record";

/// The lock that a session's open transaction holds.
#[derive(Clone, Copy)]
pub(crate) struct TransactionHold {
    /// For a semaphore, the key of the permit.
    pub(crate) key: PostgresKey,
    pub(crate) mode: Mode,
}

impl TransactionHold {
    /// Returns the SQL that releases the hold after a failed [`statements::move_to_new_transaction`]. It is one
    /// request, because a pooler could send a second one to another session.
    pub(crate) fn abort_sql(self) -> String {
        format!("rollback;select {}", statements::unlock(self.key, self.mode))
    }
}

impl PostgresSession {
    /// Runs a query. The rollback releases its locks on tables, which would otherwise last as long as the hold.
    pub(crate) async fn read_in_hold(
        &self,
        hold: TransactionHold,
        sql: &str,
    ) -> Result<Vec<SimpleQueryMessage>, Error> {
        self.query_or_undo(hold, &format!("{SAVEPOINT};{sql};{UNDO}")).await
    }

    /// Runs a write and commits it, in one request. The rows of the lock functions follow those of `sql`.
    pub(crate) async fn write_in_hold(
        &self,
        hold: TransactionHold,
        sql: &str,
    ) -> Result<Vec<SimpleQueryMessage>, Error> {
        let commit = statements::move_to_new_transaction(self, hold.key, hold.mode);
        self.query_or_undo(hold, &format!("{SAVEPOINT};{sql};release record;{commit}")).await
    }

    /// After an error, either the request had no effect, or the session is lost.
    async fn query_or_undo(&self, hold: TransactionHold, sql: &str) -> Result<Vec<SimpleQueryMessage>, Error> {
        let answer = self.query(sql).await;
        if answer.is_err()
            && let Err(error) = self.query(UNDO).await
        {
            {
                // The session's holder doesn't know yet.
                let _held_back = logs::hold_back();
                logs::debug!(%error, "a record has failed outside its savepoint; closing the session");
                self.mark_lost();
            }
            if let Err(error) = self.query(&hold.abort_sql()).await {
                let _held_back = logs::hold_back();
                logs::debug!(%error, "can't release the hold of a lost session");
            }
        }
        answer
    }
}
