//! Sends a list of statements in as few round trips as the client allows.

use std::hash::{BuildHasher, RandomState};

use pilotman_core::Error;

use super::failure::Failure;
use super::traits::{Client, Database, Rows};

/// Fails outside a transaction. Some clients have no type for one, so only the server can tell.
pub(crate) const REQUIRE_TRANSACTION: &str = "SAVEPOINT pilotman_check;RELEASE SAVEPOINT pilotman_check";

/// Without the timeout, a client that stalls before its commit would keep the row locked, however old its lease is.
const BEGIN: &str = "BEGIN;SET LOCAL idle_in_transaction_session_timeout=5000";

/// Statements, and then at most one query. A failure skips the rest.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    statements: Vec<String>,
    query: Option<String>,
}

impl Request {
    /// Returns the request for a single statement with rows. Each column must have a text type, because some clients
    /// receive values in binary form.
    pub(crate) fn query(sql: impl Into<String>) -> Self {
        Self { statements: Vec::new(), query: Some(sql.into()) }
    }

    /// Returns the request for statements without rows.
    pub(crate) fn execute(sql: impl Into<String>) -> Self {
        Self { statements: vec![sql.into()], query: None }
    }

    /// Puts statements at the start. Only some clients return their rows.
    pub(crate) fn after(mut self, sql: &str) -> Self {
        if !sql.is_empty() {
            self.statements.insert(0, sql.to_owned());
        }
        self
    }

    /// Runs the request. Outside a transaction, the query may not see the `SET LOCAL`s of the statements.
    pub(crate) async fn send<C: Client>(mut self, client: &mut C) -> Result<Rows, Failure> {
        match self.query {
            None => client.execute(&self.statements.join(";")).await.map(|()| Rows::new()),
            Some(query) if C::MULTI_STATEMENT || self.statements.is_empty() => {
                self.statements.push(query);
                client.query(&self.statements.join(";")).await
            }
            Some(query) => {
                client.execute(&self.statements.join(";")).await?;
                client.query(&query).await
            }
        }
    }

    /// Runs the request outside a transaction, with the effect that it has as one text.
    pub(crate) async fn commit<C: Client>(mut self, client: &mut C) -> Result<Rows, Failure> {
        match (self.query.as_ref().filter(|_| !C::MULTI_STATEMENT), C::DATABASE) {
            (Some(_), Database::Postgres) => {
                let rows = self.after(BEGIN).send(client).await;
                match &rows {
                    Ok(_) => client.execute("COMMIT").await?,
                    // If the server has ended the session, this fails too, and the first error says why.
                    Err(Failure::Refused { .. }) if client.execute("ROLLBACK").await.is_ok() => {}
                    Err(_) => return rows.map_err(unknown_outcome),
                }
                rows
            }
            // The client's own commands reset the count before the query runs.
            (Some(query), Database::MySql) if query.contains("ROW_COUNT()") => {
                let id = RandomState::new().hash_one(()) >> 1;
                let max = u64::MAX;
                self.statements.push(format!("SET @pilotman_rows=ROW_COUNT(),@pilotman_request={id}"));
                // If a proxy moves the query to another session, an overflow keeps it from reading another's count.
                let count = format!("({max}+IF(@pilotman_request={id},0,1)-{max}+@pilotman_rows)");
                client.execute(&self.statements.join(";")).await?;
                client.query(&query.replace("ROW_COUNT()", &count)).await.map_err(unknown_outcome)
            }
            _ => self.send(client).await,
        }
    }
}

/// Keeps a refusal from meaning that nothing has happened, or that the connection is clean.
fn unknown_outcome(failure: Failure) -> Failure {
    match failure {
        Failure::Broken(_) => failure,
        _ => Failure::Broken(Error::unavailable("the request ended halfway").with_source(failure.into_error())),
    }
}
