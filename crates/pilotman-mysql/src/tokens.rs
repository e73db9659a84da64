//! Fencing tokens from a table with a row for each name.
//!
//! The table can lose tokens in a crash, a failover or a restore, or if somebody drops it. So each token is
//! at least the server's time in microseconds since 1970. Tokens therefore keep increasing unless that clock goes back.

use std::collections::HashMap;

use mysql_async::Row;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};

use crate::failure;
use crate::request::MySqlRequest;
use crate::session::MySqlSession;
use crate::statements::{literal, number, text};

/// The server's time in microseconds since 1970. It uses UTC, because local time goes back once a year.
pub(crate) const NOW_MICROS: &str = "CAST(TIMESTAMPDIFF(MICROSECOND,'1970-01-01',UTC_TIMESTAMP(6)) AS UNSIGNED)";

/// A missing row counts as pruned if its token is an hour old. Crashes and failovers lose younger ones.
const PRUNED_AFTER_MICROS: u64 = 3_600_000_000;

/// Returns a new token for a lock that this session holds. This is a durable write.
pub(crate) async fn next(session: &mut MySqlSession, name: &str) -> Result<u64> {
    let table = session.mysql().quoted_token_table();
    // Tokens can only be lost before a session begins, or when the table is dropped. So check for lost tokens on a
    // session's first token, and when the table is missing.
    let is_first = session.is_first_token();
    if is_first {
        check_for_lost_tokens(session).await?;
    }
    let sql = next_token_sql(&table, name, session.tokens().last());
    let token = match write(session, &sql).await {
        Err(error) if failure::is_missing_table(&error) => {
            if !is_first {
                check_for_lost_tokens(session).await?;
            }
            create_table(session).await?;
            write(session, &sql).await
        }
        // If the table has an `AUTO_INCREMENT` column, the server returns that column instead of the token of a new
        // row. A number that is earlier than the session's start can't be a token, so run the statement again. The
        // second run updates the row, and then the server returns the token.
        Ok(Some(number)) if number / 1_000_000 < session.identity.began_seconds => match write(session, &sql).await {
            // The statement has inserted another row. The wide margin tells a row id from a token of a clock that was
            // set back during the session.
            Ok(Some(number)) if number / 1_000_000 < session.identity.began_seconds / 2 => {
                return Err(Error::misconfigured("the token table needs a unique key on name")
                    .with_advice("compare the table's definition with the backend's documentation")
                    .with_effect(Effect::Unknown));
            }
            token => token,
        },
        token => token,
    };
    match token.map_err(failure::statement_error)? {
        Some(token) if token > 0 => {
            session.tokens().record_token(name, token);
            Ok(token)
        }
        _ => Err(Error::new(ErrorKind::Internal, "the server returned no number for a fencing token")
            .with_effect(Effect::Unknown)),
    }
}

/// Returns the statements that create a token for each of these locks that the session then holds. They make one
/// durable write. [`finish_batch`] takes their results.
pub(crate) async fn batch_statements(session: &mut MySqlSession, requests: &[&MySqlRequest]) -> Result<Vec<String>> {
    if requests.is_empty() {
        return Ok(Vec::new());
    }
    if session.is_first_token() {
        check_for_lost_tokens(session).await?;
    }
    let table = session.mysql().quoted_token_table();
    let floor = floor_sql(session.tokens().last());
    let row_name = |request: &&MySqlRequest| format!("X'{}'", hex::encode(request.name.as_str().as_bytes()));
    // The write reads the grants from variables. A replica that replays it gets their values, but has no locks.
    let mut variables = Vec::new();
    let mut held = Vec::new();
    for (index, request) in requests.iter().enumerate() {
        let lock = literal(session.physical_name(request));
        variables.push(format!("@pilotman_held_{index}=IF(IS_USED_LOCK({lock})=CONNECTION_ID(),1,0)"));
        held.push(format!("SELECT {} AS held FROM DUAL WHERE @pilotman_held_{index}=1", row_name(request)));
    }
    let variables = variables.join(",");
    let held = held.join(" UNION ALL ");
    let names = requests.iter().map(row_name).collect::<Vec<_>>().join(",");
    Ok(vec![
        format!("SELECT {floor}"),
        format!("SET {variables}"),
        format!(
            "INSERT INTO {table} (name, token) SELECT held,{floor} FROM ({held}) AS locks \
             ON DUPLICATE KEY UPDATE token=IF(token<{floor},{floor},token+1)"
        ),
        // Only a holder writes a lock's row, so the rows still have the new tokens.
        format!("SELECT HEX(name),token FROM {table} WHERE name IN ({names})"),
    ])
}

/// Returns the new tokens by name, from the results of [`batch_statements`]. The entry of a lock that the session
/// doesn't hold means nothing.
///
/// If the table is missing, creates it and repeats the write. A commit for each token could outlast the heartbeat.
pub(crate) async fn finish_batch(
    session: &mut MySqlSession,
    requests: &[&MySqlRequest],
    results: Vec<mysql_async::Result<Vec<Row>>>,
) -> Result<HashMap<String, u64>> {
    if !matches!(results.last(), Some(Err(error)) if failure::is_missing_table(error)) {
        return read_batch(results);
    }
    check_for_lost_tokens(session).await?;
    create_table(session).await?;
    let statements = batch_statements(session, requests).await?;
    read_batch(session.rows_of_each(&statements).await)
}

/// Fails only if the table is locked: after other errors, [`next`] may still succeed.
fn read_batch(mut results: Vec<mysql_async::Result<Vec<Row>>>) -> Result<HashMap<String, u64>> {
    let rows = match results.pop() {
        Some(Ok(rows)) => rows,
        Some(Err(error)) if failure::is_lock_timeout(&error) => return Err(failure::statement_error(error)),
        _ => Vec::new(),
    };
    let floor = results.first().and_then(|rows| number(rows.as_ref().ok()?.first()?, 0)).unwrap_or(u64::MAX);
    // A smaller number is not the new token, for example because the column is too small for it.
    let read = |row: &Row| {
        Some((
            String::from_utf8(hex::decode(text(row, 0)?).ok()?).ok()?,
            number(row, 1).filter(|token| *token >= floor)?,
        ))
    };
    Ok(rows.iter().filter_map(read).collect())
}

/// Runs the statement that creates a token, and returns its `LAST_INSERT_ID`.
async fn write(session: &mut MySqlSession, sql: &str) -> mysql_async::Result<Option<u64>> {
    match session.insert(sql).await? {
        Some(token) if token / 1_000_000 >= session.identity.began_seconds => Ok(Some(token)),
        // After a trigger has run, the reply lacks the number, but the session still has it. The cast keeps a proxy
        // from answering with the number of an earlier reply.
        _ => {
            Ok(session.rows("SELECT CAST(LAST_INSERT_ID() AS UNSIGNED)").await?.first().and_then(|row| number(row, 0)))
        }
    }
}

/// Returns an expression for the least new token: the server's time, or one more than the greatest known token if that
/// is larger.
fn floor_sql(last: Option<(String, u64)>) -> String {
    format!("GREATEST({NOW_MICROS},{})", last.map_or(1, |(_, last)| last.saturating_add(1)))
}

/// Returns the statement that creates a token.
fn next_token_sql(table: &str, name: &str, last: Option<(String, u64)>) -> String {
    let floor = floor_sql(last);
    // Use `IF`, because MariaDB compares signed numbers in a three-argument `GREATEST`.
    format!(
        "INSERT INTO {table} (name, token) VALUES ({},LAST_INSERT_ID({floor})) \
         ON DUPLICATE KEY UPDATE token=LAST_INSERT_ID(IF(token<{floor},{floor},token+1))",
        binary_literal(name)
    )
}

/// Checks that a token could be created, without changing anything: the table exists, or this user can create it.
/// Returns whether the table's engine has transactions, and thus keeps its rows in a crash.
pub(crate) async fn check_table(session: &mut MySqlSession) -> mysql_async::Result<bool> {
    let table = session.mysql().quoted_token_table();
    let mut exists = true;
    // The `EXPLAIN` alone would check neither the table's data file nor, for a missing table, the `SELECT` privilege.
    let insert = next_token_sql(&table, "check", None);
    for sql in [format!("EXPLAIN {insert}"), format!("SELECT token FROM {table} LIMIT 1")] {
        match session.rows(&sql).await {
            Err(error) if failure::is_missing_table(&error) => exists = false,
            answer => drop(answer?),
        }
    }
    if !exists {
        // MariaDB reports a missing database as a missing table, and prepares `CREATE TABLE` without checking that the
        // database exists.
        if let Some((database, _)) = table.split_once('.') {
            session.rows(&format!("SHOW TABLES FROM {database} LIKE 'pilotman'")).await?;
        }
        // The server checks permissions when it prepares a statement, so there is no need to run it.
        session.rows(&format!("PREPARE pilotman FROM '{}'", create_table_sql(&table))).await?;
        return session.rows("DEALLOCATE PREPARE pilotman").await.map(|_| true);
    }
    Ok(has_transactions(session).await? != Some(false))
}

/// Returns whether the token table's engine has transactions, or `None` if the table is a view or is missing.
pub(crate) async fn has_transactions(session: &mut MySqlSession) -> mysql_async::Result<Option<bool>> {
    let name = session.mysql().token_table.as_str();
    let (database, name) = name
        .split_once('.')
        .map_or(("DATABASE()".to_owned(), name), |(database, name)| (format!("'{database}'"), name));
    let sql = format!(
        "SELECT TRANSACTIONS FROM information_schema.TABLES JOIN information_schema.ENGINES USING (ENGINE) \
         WHERE TABLE_SCHEMA={database} AND TABLE_NAME='{name}'"
    );
    Ok(session.query_value(&sql).await?.map(|answer| answer != "NO"))
}

/// Warns if the table lost the last token of this process. Fails if the table is locked: the write would wait for it
/// again, and the two waits could outlast the heartbeat.
async fn check_for_lost_tokens(session: &mut MySqlSession) -> Result<()> {
    let Some((name, last)) = session.tokens().last() else { return Ok(()) };
    let select = format!("SELECT IFNULL(MAX(token),{NOW_MICROS}-{PRUNED_AFTER_MICROS})");
    let is_intact = match read(session, &select, &name).await {
        Ok(token) => token >= Some(last),
        Err(error) if failure::is_lock_timeout(&error) => return Err(failure::statement_error(error)),
        Err(error) => !failure::is_missing_table(&error),
    };
    if !is_intact {
        session.tokens().gaps.record_gap();
        logs::warn!(
            lock.backend = "mysql",
            lock.name = name,
            last,
            "the server lost fencing tokens in a crash, a failover or a restore, or the table was dropped; tokens \
             continue from the server's clock"
        );
    }
    Ok(())
}

/// Creates the table. Succeeds if another session has just created it.
async fn create_table(session: &mut MySqlSession) -> Result<()> {
    let table = session.mysql().quoted_token_table();
    let created = session.rows(&create_table_sql(&table)).await;
    created.map(drop).map_err(|error| failure::create_table_error(error, create_table_advice(&table)))
}

fn create_table_sql(table: &str) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS {table} (name VARBINARY(256) NOT NULL PRIMARY KEY, token BIGINT UNSIGNED NOT NULL) \
         ENGINE=InnoDB"
    )
}

/// Returns the advice to show when the table can't be created.
pub(crate) fn create_table_advice(table: &str) -> String {
    format!(
        "fencing tokens need a table: let an administrator create it ({}), and grant SELECT, INSERT and UPDATE",
        create_table_sql(table)
    )
}

/// Returns the last token of each lock, if there is one and the table isn't locked. `names` isn't empty.
pub(crate) async fn last_of_each(session: &mut MySqlSession, names: &[&str]) -> Vec<Option<u64>> {
    let select = if session.is_mariadb() {
        // Versions before 10.1.2 skip the comment.
        "/*M!100102 SET STATEMENT lock_wait_timeout=0 FOR */ SELECT"
    } else {
        // MySQL's shortest `lock_wait_timeout` is a second.
        "SELECT /*+ MAX_EXECUTION_TIME(250) */"
    };
    let table = session.mysql().quoted_token_table();
    // The server matches the names, because a table of the user's own may compare them in any way.
    let token_of = |name: &&str| format!("(SELECT token FROM {table} WHERE name={} LIMIT 1)", binary_literal(name));
    let sql = format!("{select} {}", names.iter().map(token_of).collect::<Vec<_>>().join(","));
    let rows = session.rows(&sql).await.unwrap_or_default();
    (0..names.len()).map(|index| number(rows.first()?, index)).collect()
}

async fn read(session: &mut MySqlSession, select: &str, name: &str) -> mysql_async::Result<Option<u64>> {
    let table = session.mysql().quoted_token_table();
    let rows = session.rows(&format!("{select} FROM {table} WHERE name={}", binary_literal(name))).await?;
    Ok(rows.first().and_then(|row| number(row, 0)))
}

fn binary_literal(name: &str) -> String {
    literal(name).replace("_utf8mb4 ", "")
}
