//! The state of one MySQL session, and its calls to the server.

use std::sync::Arc;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Statement};
use pilotman_core::backend::BackendError;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::unstable::SuccessorWatch;
use pilotman_session::{CachedStatement, ConnectionLimit, Stop};

use crate::connect::failover::MySqlLogin;
use crate::connect::{Connector, Identity, Server, TokenHistory};
use crate::control;
use crate::control::cancel::{self, Ended};
use crate::failure::{self, catch_panic};
use crate::options::MySql;
use crate::request::MySqlRequest;
use crate::statements::{self, READ_ONLY, text};
use crate::stranded::HoldCount;

/// A session that acquires and releases locks.
pub(crate) struct MySqlSession {
    pub(crate) connector: Arc<Connector>,
    pub(crate) server: Server,
    pub(crate) conn: Conn,
    pub(crate) identity: Identity,
    pub(crate) holds: Arc<HoldCount>,
    /// Why the session must grant no lock, according to its login.
    pub(crate) refusal: Option<Error>,
    /// When the session last asked whether its server is read-only.
    pub(crate) checked_at: Time,
    pub(crate) successor: SuccessorWatch,
    /// Whether the session is unusable, for example because it is unknown which locks it holds.
    pub(crate) is_lost: bool,
    /// Whether a wait had to end with its session, because the server had no connection left to cancel it.
    pub(crate) has_left_full_server: bool,
    /// Whether this session has created a fencing token.
    has_issued_token: bool,
    /// One statement for each [`LockStatement`].
    statements: [CachedStatement<Statement>; 2],
}

/// The statements that a session prepares.
#[derive(Clone, Copy)]
pub(crate) enum LockStatement {
    Attempt,
    Release,
}

/// Runs statements in one round trip, and returns the rows of each. The server stops at the first error, which is then
/// the last result.
pub(crate) async fn rows_of_each(conn: &mut Conn, statements: &[String]) -> Vec<mysql_async::Result<Vec<Row>>> {
    watch_rows_of_each(conn, statements, |_| ()).await
}

/// Like [`rows_of_each`], but also shows the rows of each statement to `watch` as soon as they have arrived.
async fn watch_rows_of_each(
    conn: &mut Conn,
    statements: &[String],
    mut watch: impl FnMut(&[Row]) + Send,
) -> Vec<mysql_async::Result<Vec<Row>>> {
    let mut results = Vec::with_capacity(statements.len());
    let work = async {
        let mut answer = conn.query_iter(statements.join(";")).await?;
        for _ in statements {
            let rows = answer.collect::<Row>().await?;
            watch(&rows);
            results.push(Ok(rows));
        }
        Ok(())
    };
    let error = catch_panic(work).await.err();
    results.extend(error.map(Err));
    results
}

impl MySqlSession {
    pub(crate) async fn open(connector: &Arc<Connector>) -> Result<Self> {
        let (MySqlLogin(server, conn, identity), refusal) = connector.connect_to_any_host().await?;
        // Over a Unix socket, the server can't miss the end of a connection.
        let holds = if server.address.is_some() { connector.hold_counts.register(identity.id) } else { Arc::default() };
        Ok(Self {
            connector: connector.clone(),
            server,
            conn,
            identity,
            holds,
            refusal,
            checked_at: connector.environment.now(),
            successor: SuccessorWatch::default(),
            is_lost: false,
            has_left_full_server: false,
            has_issued_token: false,
            statements: Default::default(),
        })
    }

    pub(crate) fn mysql(&self) -> &MySql {
        &self.connector.mysql
    }

    pub(crate) fn tokens(&self) -> &TokenHistory {
        &self.connector.tokens
    }

    /// Returns `true` the first time it is called on this session.
    pub(crate) fn is_first_token(&mut self) -> bool {
        !std::mem::replace(&mut self.has_issued_token, true)
    }

    pub(crate) fn id(&self) -> u64 {
        self.identity.id
    }

    pub(crate) fn is_mariadb(&self) -> bool {
        self.identity.is_mariadb
    }

    /// Marks the session as unusable.
    pub(crate) fn mark_lost(&mut self) {
        self.is_lost = true;
    }

    pub(crate) fn mark_lost_if_fatal<T>(&mut self, answer: mysql_async::Result<T>) -> mysql_async::Result<T> {
        if answer.as_ref().is_err_and(failure::is_closed_by_server) {
            self.holds.note_end();
        }
        answer
            .inspect(|_| self.connector.environment.note_answer())
            .inspect_err(|error| self.is_lost |= failure::ends_session(error))
    }

    /// Runs a statement, and returns its rows.
    pub(crate) async fn rows(&mut self, sql: &str) -> mysql_async::Result<Vec<Row>> {
        let answer = catch_panic(self.conn.query(sql)).await;
        self.mark_lost_if_fatal(answer)
    }

    /// Calls [`rows_of_each`] on this session.
    pub(crate) async fn rows_of_each(&mut self, statements: &[String]) -> Vec<mysql_async::Result<Vec<Row>>> {
        self.watch_rows_of_each(statements, |_| ()).await
    }

    /// Calls [`watch_rows_of_each`] on this session.
    pub(crate) async fn watch_rows_of_each(
        &mut self,
        statements: &[String],
        watch: impl FnMut(&[Row]) + Send,
    ) -> Vec<mysql_async::Result<Vec<Row>>> {
        let mut results = watch_rows_of_each(&mut self.conn, statements, watch).await;
        let last = results.pop().map(|last| self.mark_lost_if_fatal(last));
        results.extend(last);
        results
    }

    /// Runs a statement, and returns the first column of its first row as text.
    pub(crate) async fn query_value(&mut self, sql: &str) -> mysql_async::Result<Option<String>> {
        Ok(self.rows(sql).await?.first().and_then(|row| text(row, 0)))
    }

    /// Runs a statement for one lock, and returns its result as text.
    pub(crate) async fn run_lock_statement(
        &mut self,
        kind: LockStatement,
        name: &str,
    ) -> mysql_async::Result<Option<String>> {
        let sql = match kind {
            LockStatement::Attempt => statements::attempt,
            LockStatement::Release => statements::release_one,
        };
        // Don't prepare statements behind a proxy, which might recognize `GET_LOCK` only in unprepared ones.
        if !self.mysql().trusts_proxy && self.statements[kind as usize].is_due() {
            let prepared = catch_panic(self.conn.prep(sql(statements::NAME_PARAMETER))).await;
            match self.mark_lost_if_fatal(prepared) {
                Err(error) if self.is_lost => return Err(error),
                prepared => self.statements[kind as usize].set(prepared),
            }
        }
        let Some(statement) = self.statements[kind as usize].get() else {
            return self.query_value(&sql(&statements::literal(name))).await;
        };
        let names = vec![hex::encode(name.as_bytes()); statement.num_params().into()];
        let row = catch_panic(self.conn.exec_first::<Row, _, _>(statement, names)).await;
        Ok(self.mark_lost_if_fatal(row)?.and_then(|row| text(&row, 0)))
    }

    /// Runs a statement, and returns its `LAST_INSERT_ID`.
    pub(crate) async fn insert(&mut self, sql: &str) -> mysql_async::Result<Option<u64>> {
        let answer = catch_panic(self.conn.query_drop(sql)).await;
        self.mark_lost_if_fatal(answer)?;
        Ok(self.conn.last_insert_id())
    }

    pub(crate) fn physical_name<'a>(&self, request: &'a MySqlRequest) -> &'a str {
        request.name.on_server(self.is_mariadb())
    }

    /// Sets how long the session may be idle before the server ends it.
    pub(crate) async fn set_idle_timeout(&mut self, seconds: u64) -> Result<()> {
        let answer = self.rows(&statements::set_idle_timeout(seconds)).await;
        // A session with an unknown timeout must never hold a lock.
        self.is_lost |= answer.is_err();
        answer.map(drop).map_err(failure::statement_error)
    }

    /// Runs a statement that waits for a lock, and ends the wait when `stop` is requested.
    async fn wait_unless_stopped(&mut self, sql: &str, stop: &mut Stop) -> Ended<mysql_async::Result<Option<String>>> {
        let statement = catch_panic(self.conn.query_first::<Row, _>(sql));
        let broken = control::until_wait_is_broken(&self.connector, &self.server, &self.identity, stop.clone());
        let ended = tokio::select! {
            biased;
            ended = cancel::run_until_stopped(&self.connector, &self.server, &self.identity, statement, stop) => ended,
            () = broken => Err(Error::unavailable("the waiting session doesn't respond")),
        };
        let Ended { answer, was_killed } = ended.unwrap_or_else(|error| {
            self.has_left_full_server = ConnectionLimit::is_cause_of(&error);
            // This isn't a server error, so `mark_lost_if_fatal` below marks the session as lost.
            Ended { answer: Err(mysql_async::Error::Other(error.to_string().into())), was_killed: false }
        });
        let answer = self.mark_lost_if_fatal(answer).map(|row| row.and_then(|row| text(&row, 0)));
        if was_killed && !self.is_lost {
            self.absorb_kill().await;
        }
        Ended { answer, was_killed }
    }

    /// Runs a throwaway statement. A `KILL QUERY` that came just after the end of a wait can still hit the next one.
    async fn absorb_kill(&mut self) {
        let answer = self.rows("DO 0").await;
        self.is_lost |= answer.is_err_and(|error| !failure::is_interrupted(&error));
    }

    /// Releases a lock after an acquire that failed or was stopped, because the server may have granted the lock first.
    pub(crate) async fn release_if_held(&mut self, name: &str) {
        if self.is_lost {
            return;
        }
        match self.rows(&statements::release_if_held(name)).await {
            Err(error) if !failure::is_bad_name(&error) => {
                // The session's holders don't know yet.
                let _held_back = logs::hold_back();
                logs::debug!(%error, "can't read the state of a session; closing it");
                self.is_lost = true;
            }
            // Either the statement succeeded, or the server rejects the name, in which case nobody can hold the lock.
            _ => {}
        }
    }

    /// Waits for a lock. Returns whether it was granted. Unless the result is `Ok(true)`, the caller must call
    /// [`Self::release_if_held`].
    pub(crate) async fn wait(&mut self, name: &str, stop: &mut Stop) -> Result<bool> {
        let sql = statements::wait(name, self.connector.tidb.wait_seconds());
        loop {
            let Ended { answer, was_killed } = self.wait_unless_stopped(&sql, stop).await;
            match answer {
                Ok(Some(answer)) if answer == "1" => return Ok(!self.is_lost),
                Ok(Some(answer)) if answer == statements::ALREADY_HELD => return Err(self.mark_shared()),
                Ok(Some(answer)) if answer == READ_ONLY => return Err(self.leave_old_primary()),
                // The server-side timeout has expired, so wait again.
                Ok(Some(answer)) if answer == "0" && !was_killed => {}
                Err(error) if !failure::is_interrupted(&error) => return Err(failure::statement_error(error)),
                _ if was_killed => return Ok(false),
                _ => return Err(self.give_up_after_kill()),
            }
            if stop.is_requested() {
                return Ok(false);
            }
        }
    }

    /// Gives up this session, which holds no locks, because its server has become read-only. A new session may reach
    /// the new primary.
    pub(crate) fn leave_old_primary(&mut self) -> Error {
        self.mark_lost();
        self.old_primary_error()
    }

    pub(crate) fn old_primary_error(&self) -> Error {
        Error::rejected(format!("{} has become read-only", self.server.host))
    }

    /// Marks the session as lost after somebody else has killed its wait, and returns the error to report. The wait
    /// continues in another session.
    fn give_up_after_kill(&mut self) -> Error {
        self.is_lost = true;
        Error::rejected("the wait for the lock was cancelled on the server")
    }
}
