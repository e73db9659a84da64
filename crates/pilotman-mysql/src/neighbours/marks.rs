//! Shows which database a session works for. All databases of a server share its lock names.
//!
//! The process list hides the sessions of other users, but everybody may ask who holds a lock. So each session holds
//! two more locks, its *marks*, whose names end with its connection id. One stands for its prefix, the other for its
//! prefix and its database. A session with the first but without the second works for another database. One with
//! neither is no evidence: it may belong to an earlier release, or to another program.

use pilotman_core::Result;

use crate::failure;
use crate::names::{self, LockName};
use crate::options::MySql;
use crate::session::MySqlSession;
use crate::statements::{literal, number};

/// The starts of a client's marks.
#[derive(Clone)]
pub(crate) struct Marks {
    of_prefix: String,
    of_database: String,
}

impl Marks {
    /// Returns `None` for a client without a database.
    pub(crate) fn of(mysql: &MySql) -> Option<Self> {
        // Clients that keep their records in one table share their jobs on purpose, wherever they log in.
        let of_records = mysql.record_table.split_once('.').map(|(database, _)| database);
        // Some servers ignore the case of a database's name.
        let database = of_records.or(mysql.database.as_deref())?.to_lowercase();
        Some(Self { of_prefix: names::mark(&[&mysql.prefix]), of_database: names::mark(&[&mysql.prefix, &database]) })
    }

    /// Returns the statement that marks a session. The database comes first, so a failure leaves no false evidence.
    pub(crate) fn take(&self) -> String {
        let take = |start: &str| format!("GET_LOCK(CONCAT('{start}',CONNECTION_ID()),0)");
        format!("DO CASE WHEN {} THEN {} END", take(&self.of_database), take(&self.of_prefix))
    }

    /// Returns an SQL condition: the session with this `id` works for another database.
    fn is_foreign(&self, id: &str) -> String {
        let holder = |start: &str| format!("IS_USED_LOCK(CONCAT('{start}',{id}))");
        format!("{} IS NULL AND {}={id}", holder(&self.of_database), holder(&self.of_prefix))
    }

    /// Returns the connection id of a lock's holder, if that works for another database.
    pub(crate) async fn foreign_holder(&self, session: &mut MySqlSession, name: &LockName) -> Result<Option<u64>> {
        // The inner limit makes the server ask for the holder only once.
        let holder = format!("COALESCE(IS_USED_LOCK({}),0)", literal(name.on_server(session.is_mariadb())));
        let sql = format!("SELECT h.id FROM (SELECT {holder} AS id LIMIT 1) h WHERE {}", self.is_foreign("h.id"));
        confirmed_id(session, &sql).await
    }

    /// Returns the connection id of any session of another database that this user can see.
    pub(crate) async fn foreign_session(&self, session: &mut MySqlSession) -> Result<Option<u64>> {
        let sql = format!("SELECT MIN(p.ID) FROM information_schema.PROCESSLIST p WHERE {}", self.is_foreign("p.ID"));
        confirmed_id(session, &sql).await
    }
}

/// An ending session gives up its marks one by one, and looks foreign in between. So an id must come twice.
async fn confirmed_id(session: &mut MySqlSession, sql: &str) -> Result<Option<u64>> {
    let Some(id) = query_id(session, sql).await? else { return Ok(None) };
    Ok(query_id(session, sql).await?.filter(|again| *again == id))
}

async fn query_id(session: &mut MySqlSession, sql: &str) -> Result<Option<u64>> {
    Ok(session.rows(sql).await.map_err(failure::statement_error)?.first().and_then(|row| number(row, 0)))
}

/// Returns an SQL condition: the row `l` of `metadata_locks` is not a mark.
pub(crate) fn is_no_mark() -> String {
    format!("l.OBJECT_NAME NOT LIKE '{}%'", names::MARK_START)
}
