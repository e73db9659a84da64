//! Refuses new rows in a MySQL table that lacks its primary key. Without it, all racing inserts of an id succeed, and
//! each of them is a grant.
//!
//! Updates compare the row's version, so they are safe without the key, and a force release still works. PostgreSQL
//! needs no check, because it refuses `ON CONFLICT (id)` on such a table.

use std::sync::atomic::Ordering;

use pilotman_core::backend::{BackendError, Effect, Finding};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};

use super::requests::{Connections, RequestError, Table};
use super::statements::Statements;
use crate::client::Request;

impl Statements {
    /// Returns an expression that is 1 if an id can repeat. It is null for a view, which doesn't show its table's keys,
    /// and for a missing table.
    fn lacks_key(&self) -> String {
        let is_this_table = self.in_mysql_catalog();
        let id_has = |key: &str| format!("SUM(column_name='id' AND column_key='{key}')=1");
        let has_key = format!("{} OR {} AND SUM(column_key='PRI')=1", id_has("UNI"), id_has("PRI"));
        // MariaDB hides the indexes from a user who has only grants on columns, but not the columns' `column_key`.
        format!(
            "(SELECT NOT ({has_key}) FROM information_schema.columns WHERE {is_this_table} AND EXISTS \
             (SELECT 1 FROM information_schema.tables WHERE {is_this_table} AND table_type='BASE TABLE'))"
        )
    }

    fn missing_key(&self) -> (String, String) {
        let table = &self.table;
        let harm = format!("id is not the primary key of the table {table}, so a new lock could get several holders");
        let way_out = format!("drop any other primary key, and run: ALTER TABLE {table} ADD PRIMARY KEY (id)");
        (harm, way_out)
    }
}

impl<C: Connections> Table<C> {
    /// Returns whether the catalog shows that an id can repeat.
    async fn lacks_key(&self) -> Result<bool> {
        if C::DIALECT.is_postgres {
            return Ok(false);
        }
        let query = format!("{},{}", C::DIALECT.status(), C::DIALECT.text(&self.statements.lacks_key()));
        match self.read(Request::query(query)).await {
            Ok(reply) => Ok(reply.rows.concat() == ["1"]),
            Err(RequestError::NoConnection(error)) => Err(error.with_effect(Effect::None)),
            Err(RequestError::Refused(_, error)) => {
                logs::debug!(%error, "can't check the key of the lock table");
                Ok(false)
            }
        }
    }

    /// Fails if an insert would be unsafe. Only the inserts before this client's first successful one are checked.
    pub(super) async fn check_key(&self) -> Result<()> {
        if self.has_inserted.load(Ordering::Relaxed) || !Box::pin(self.lacks_key()).await? {
            return Ok(());
        }
        let (harm, way_out) = self.statements.missing_key();
        Err(Error::misconfigured(harm).with_advice(way_out))
    }

    pub(super) async fn find_missing_key(&self) -> Result<Option<Finding>> {
        let (harm, way_out) = self.statements.missing_key();
        Ok(self.lacks_key().await?.then(|| Finding::problem("key", harm).advice(way_out)))
    }
}
