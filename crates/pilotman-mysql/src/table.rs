//! Connects the lock table of [`Scope::Lease`] to the driver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use pilotman_connect::{ConnectTimeout, Host};
use pilotman_core::backend::{Backend, Environment};
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::sql::{Client, Database, Failure, Rows};
use pilotman_session::unstable::table::{Connect, MYSQL, driver_backend};

use crate::connect::{Connector, Server};
use crate::failure::{self, catch_panic};
use crate::login::log_out;
use crate::statements::text;
use crate::{MySql, MySqlBackend, Scope};

/// The statement that creates the table of [`Scope::Lease`] under its default name, for your migrations.
pub const CREATE_LOCK_TABLE: &str = MYSQL.create_table;

impl MySql {
    /// Returns the backend for these options, whatever their [`Scope`]. Pass it to
    /// [`Locks::builder_shared`](pilotman_core::Locks::builder_shared). It doesn't connect yet.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a limit is zero, an option doesn't apply to the scope, or the lock table has no database.
    pub fn into_backend(self) -> Result<Arc<dyn Backend>> {
        if self.scope != Scope::Lease {
            return Ok(Arc::new(MySqlBackend::new(self)?));
        }
        if !self.prefix.is_empty() || self.names == NameRule::Exact {
            return Err(Error::misconfigured("prefix and names=exact don't apply to scope=lease")
                .with_advice("remove them; to separate applications, give each its own database or lock-table"));
        }
        if self.database.is_none() && !self.lock_table.as_ref().is_some_and(|name| name.contains('.')) {
            return Err(Error::misconfigured("scope=lease needs a database for its table")
                .with_advice("set one, as in mysql://app@db.example/shop?scope=lease"));
        }
        let name = self.lock_table.clone();
        let sessions = self.sessions.clone();
        driver_backend(TableConnector(Connector::new(self)), &sessions, name.as_deref())
    }

    /// Fails if the options are meant for the table. Session locks wouldn't exclude its other users.
    pub(crate) fn refuse_table(&self) -> Result<()> {
        if self.scope == Scope::Lease {
            return Err(Error::misconfigured("MySqlBackend has no locks in a table")
                .with_advice("call MySql::into_backend, or pass the options to the builder's use_mysql"));
        }
        match self.lock_table {
            Some(_) => Err(Error::misconfigured("lock-table applies only to leases").with_advice("set scope=lease")),
            None => Ok(()),
        }
    }
}

struct TableConnector(Connector);

struct TableConnection(Conn);

impl Connect for TableConnector {
    type Connection = TableConnection;

    fn start(&self, environment: &Environment) {
        self.0.environment.set(environment.clone());
    }

    fn hosts(&self) -> (&[Host], Duration) {
        (&self.0.mysql.hosts, self.0.mysql.connect_timeout.limit())
    }

    fn connect_timeout(&self) -> ConnectTimeout {
        self.0.mysql.connect_timeout
    }

    fn database(&self) -> String {
        self.0.mysql.database.clone().unwrap_or_default()
    }

    async fn open(&self, host: &Host, address: Option<SocketAddr>) -> Result<TableConnection> {
        self.0.log_in(&Server { host: host.clone(), address }).await.map(TableConnection)
    }

    async fn close(connection: TableConnection) {
        log_out(connection.0).await;
    }
}

impl Client for TableConnection {
    const DATABASE: Database = Database::MySql;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let work = async {
            let mut result = self.0.query_iter(sql).await?;
            let mut rows = Vec::new();
            while !result.is_empty() {
                rows.extend(result.collect::<Row>().await?);
            }
            // This reports the error of a later statement.
            result.drop_result().await?;
            Ok(rows)
        };
        let rows = catch_panic(work).await.map_err(|error| match error {
            mysql_async::Error::Server(error) => {
                Failure::Refused { sqlstate: error.state, number: Some(error.code), message: error.message }
            }
            error => Failure::Broken(failure::connection_error(error)),
        })?;
        Ok(rows.iter().map(|row| (0..row.len()).map(|at| text(row, at).unwrap_or_default()).collect()).collect())
    }
}
