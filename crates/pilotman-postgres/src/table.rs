//! Connects the lock table of [`Scope::Lease`] to the driver.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::{ConnectTimeout, Host, catch_panic};
use pilotman_core::backend::{Backend, Environment, Finding};
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::sql::{Client, Database, Failure, Rows};
use pilotman_session::unstable::table::{Connect, POSTGRES, driver_backend};

use crate::connect::{Connection, Connector};
use crate::{Postgres, PostgresBackend, Scope, failure, statements};

/// The statement that creates the table of [`Scope::Lease`] under its default name, for your migrations.
pub const CREATE_LOCK_TABLE: &str = POSTGRES.create_table;

impl Postgres {
    /// Returns the backend for these options, whatever their [`Scope`]. Pass it to
    /// [`Locks::builder_shared`](pilotman_core::Locks::builder_shared). It doesn't connect yet.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a limit is zero, or an option doesn't apply to the scope.
    pub fn into_backend(self) -> Result<Arc<dyn Backend>> {
        if self.scope != Scope::Lease {
            return Ok(Arc::new(PostgresBackend::new(self)?));
        }
        if self.dotnet_rw || self.names == NameRule::Exact {
            return Err(Error::misconfigured("scope=lease can't share the advisory locks of other programs")
                .with_advice("remove rw=dotnet and names=exact, or use another scope"));
        }
        if !self.prefix.is_empty() {
            return Err(Error::misconfigured("prefix doesn't apply to scope=lease")
                .with_advice("remove it; to separate tenants, give each its own lock-table"));
        }
        let name = self.lock_table.clone();
        let sessions = self.sessions.clone();
        driver_backend(TableConnector(Arc::new(Connector::new(self))), &sessions, name.as_deref())
    }

    /// Fails if the options are meant for the table. Session locks wouldn't exclude its other users.
    pub(crate) fn refuse_table(&self) -> Result<()> {
        if self.scope == Scope::Lease {
            return Err(Error::misconfigured("PostgresBackend has no locks in a table")
                .with_advice("call Postgres::into_backend, or pass the options to the builder's use_postgres"));
        }
        match self.lock_table {
            Some(_) => Err(Error::misconfigured("lock-table applies only to leases").with_advice("set scope=lease")),
            None => Ok(()),
        }
    }
}

/// Opens connections without the setup of a session.
pub(crate) struct TableConnector(pub(crate) Arc<Connector>);

impl Connect for TableConnector {
    type Connection = Connection;

    fn start(&self, environment: &Environment) {
        self.0.environment.set(environment.clone());
    }

    fn hosts(&self) -> (&[Host], Duration) {
        (&self.0.postgres.hosts, self.0.postgres.connect_timeout.limit())
    }

    fn connect_timeout(&self) -> ConnectTimeout {
        self.0.postgres.connect_timeout
    }

    fn database(&self) -> String {
        let Postgres { database, user, .. } = &self.0.postgres;
        database.clone().or_else(|| user.clone()).unwrap_or_default()
    }

    fn problem(&self) -> Option<Finding> {
        self.0.postgres.database_problem()
    }

    fn skips_read_only(&self) -> bool {
        self.0.postgres.skips_read_only
    }

    async fn open(&self, host: &Host, address: Option<SocketAddr>) -> Result<Connection> {
        Ok(self.0.dial(host, address).await?.0)
    }

    async fn close(connection: Connection) {
        connection.close().await;
    }
}

impl Client for Connection {
    const DATABASE: Database = Database::Postgres;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let client = &self.client;
        let work = async {
            let messages = client.simple_query(sql).await.map_err(|error| match error.as_db_error() {
                Some(db) => Failure::Refused {
                    sqlstate: db.code().code().to_owned(),
                    number: None,
                    message: db.message().to_owned(),
                },
                None => Failure::Broken(failure::connection_error(error)),
            })?;
            let rows = statements::rows(&messages);
            Ok(rows.map(|row| (0..row.len()).map(|at| row.get(at).unwrap_or_default().to_owned()).collect()).collect())
        };
        catch_panic(work, |cause| Failure::Broken(Error::unavailable(cause))).await
    }
}
