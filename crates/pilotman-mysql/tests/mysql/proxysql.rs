//! Tests the lock table behind an imitation of ProxySQL that splits reads from writes.

use std::time::Duration;

use pilotman_mysql::mysql_async::Row;
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::{Scope, TlsMode};
use pilotman_session::sql::{self, Client, Database, Failure, Rows};

use crate::common::{SqlSession, locks_in_scope, mariadb, options, unique};
use crate::proxy::rewriting_proxy_port;

/// ProxySQL judges a text by its first word. It reports a pinned connection only at the next read.
async fn start_proxy() -> u16 {
    const PINNED: &str = "\x03SIGNAL SQLSTATE 'Y0000' SET MYSQL_ERRNO=9006, MESSAGE_TEXT='locked to hostgroup'";
    rewriting_proxy_port(mariadb(), async |sql: String| match sql[1..].split(' ').next() {
        Some("SET") if sql.contains(';') => PINNED.to_owned(),
        Some("SELECT") => sql.replace("@@global.read_only", "1"),
        _ => sql,
    })
    .await
}

/// A pool that opens a connection to this port for each request.
struct Pool(u16);

impl sql::Pool for Pool {
    type Connection = SqlSession;

    fn max_size(&self) -> usize {
        1
    }

    async fn get(&self, _: Duration) -> pilotman_core::Result<SqlSession> {
        Ok(SqlSession::user(self.0).await)
    }
}

impl sql::Connection for SqlSession {
    fn discard(self) {}
}

impl Client for SqlSession {
    const DATABASE: Database = Database::MySql;
    const MULTI_STATEMENT: bool = true;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let (mut result, mut rows) = (self.0.query_iter(sql).await.map_err(Failure::broken)?, Vec::new());
        while !result.is_empty() {
            rows.extend(result.collect::<Row>().await.map_err(Failure::broken)?);
        }
        let text = |row: &Row, at| row.get::<Option<String>, usize>(at).flatten().unwrap_or_default();
        Ok(rows.iter().map(|row| (0..row.len()).map(|at| text(row, at)).collect()).collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_reach_the_primary_and_pin_no_connection() {
    let (port, name) = (start_proxy().await, unique("split"));
    let own = locks_in_scope(options(port).tls(TlsMode::Disable).scope(Scope::Lease));
    let pooled = pilotman_testkit::locks!(sql::table_backend(Pool(port)));
    for (holder, other) in [(&own, &pooled), (&pooled, &own)] {
        let guard = holder.mutex(&name).acquire().await.unwrap();
        assert!(other.mutex(&name).try_acquire().await.unwrap().is_none());
        guard.finish().await.unwrap();
    }
}
