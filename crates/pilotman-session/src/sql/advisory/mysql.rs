//! `GET_LOCK` on MySQL and MariaDB. The server ends the wait of a client that has gone, so a wait needs no slices.

use std::time::{Duration, Instant};

use pilotman_core::Result;

use super::membership::{UNLESS_MEMBER, attempt_unless_member};
use super::{last_row, read_attempt};
use crate::client::{Client, Failure, Request};
use crate::names::mysql::LockName;
use crate::table::MYSQL;

const IS_MARIADB: &str = "LOWER(VERSION()) LIKE '%mariadb%'";
/// Starts a query that outlasts the session's statement timeout. Each server skips the other's comment.
const UNLIMITED_SELECT: &str =
    "/*M! SET STATEMENT max_statement_time=0 FOR */ SELECT /*+ MAX_EXECUTION_TIME(2147483647) */";
/// The longest wait of one statement.
const MAX_WAIT: Duration = Duration::from_secs(24 * 3600);
/// MySQL waits only for whole seconds, so the rest of a wait polls.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct Lock {
    /// An expression for the name.
    name: String,
    allows_cluster: bool,
}

impl Lock {
    pub(super) fn new(name: &LockName, allows_cluster: bool) -> Self {
        let [mariadb, mysql] = [true, false].map(|is_mariadb| hex::encode(name.on_server(is_mariadb).as_bytes()));
        Self { name: format!("IF({IS_MARIADB},_utf8mb4 0x{mariadb},_utf8mb4 0x{mysql})"), allows_cluster }
    }

    /// After an error, the session may have the lock.
    pub(super) async fn acquire_on(&self, client: &mut impl Client, limit: Duration) -> Result<bool> {
        let start = Instant::now();
        let mut outcome = self.first_attempt(client, limit).await?;
        loop {
            if let Some(locked) = read_attempt(&outcome) {
                return locked;
            }
            let remaining = limit.saturating_sub(start.elapsed());
            if remaining.as_millis() == 0 {
                return Ok(false);
            }
            let pause = remaining.min(POLL_INTERVAL);
            let request = self.attempt("", remaining - pause).after(&format!("DO SLEEP({:.3})", pause.as_secs_f64()));
            [outcome] = last_row(client, request).await.map_err(Failure::into_error)?;
        }
    }

    /// Fails inside a transaction, whose snapshot would miss the previous holder's writes.
    async fn first_attempt(&self, client: &mut impl Client, wait: Duration) -> Result<String> {
        if !self.allows_cluster
            && let Some(outcome) = attempt_unless_member(client, self.attempt(UNLESS_MEMBER, wait)).await?
        {
            return Ok(outcome);
        }
        let request = MYSQL.request(self.attempt("", wait), true);
        let [outcome] = last_row(client, request).await.map_err(Failure::into_error)?;
        Ok(outcome)
    }

    /// `first_case` is empty, or a `WHEN` that prevents the attempt.
    fn attempt(&self, first_case: &str, wait: Duration) -> Request {
        let name = &self.name;
        let wait = wait.min(MAX_WAIT);
        let seconds = wait.as_secs();
        let millis = wait.subsec_millis();
        Request::query(format!(
            "{UNLIMITED_SELECT} CASE {first_case} WHEN ({})='on' THEN 'standby' \
             WHEN IS_USED_LOCK({name})=CONNECTION_ID() THEN 'own' \
             ELSE IFNULL(CAST(GET_LOCK({name},IF({IS_MARIADB},{seconds}.{millis:03},{seconds})) AS CHAR),\
             'interrupted') END",
            MYSQL.state
        ))
    }

    pub(super) fn unlock(&self) -> Request {
        Request::query(format!("SELECT CAST(RELEASE_LOCK({}) AS CHAR)", self.name))
    }
}
