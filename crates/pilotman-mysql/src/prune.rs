//! Deletes the old token rows of free locks.
//!
//! A token is at least the server's time when it was issued, so a row's age is how far its token is behind the clock.
//! Without the row, the next token is the server's time, which is greater. The small counters of version 0.1.0 count as
//! times in 1970.

use std::time::Duration;

use mysql_async::Row;
use pilotman_core::backend::Leftover;
use pilotman_core::unstable::logs;
use pilotman_core::{NameRule, Result};
use pilotman_session::Sessions;

use crate::locking::MySqlDriver;
use crate::names::LockName;
use crate::session::MySqlSession;
use crate::statements::{fits_mysql, is_on, literal, number, text};
use crate::tokens::NOW_MICROS;
use crate::{failure, list};

/// The number of rows in one page. An acquire of one of its locks may have to wait for the page's deletion.
const PAGE_ROWS: usize = 200;

/// A row that is old enough to be pruned.
struct OldToken {
    name: String,
    token: u64,
    age: Duration,
}

/// What one visit has pruned.
struct Page {
    leftovers: Vec<Leftover>,
    /// The name of its last row in hexadecimal digits, if more rows may follow.
    next: Option<String>,
}

/// Prunes the token table, or skips it if the user lacks a permission for that. Locks don't need `DELETE`, so such a
/// user is healthy, and a warning would come with every scheduled prune.
pub(crate) async fn prune_tokens(
    sessions: &Sessions<MySqlDriver>,
    older_than: Duration,
    is_dry_run: bool,
) -> Result<Vec<Leftover>> {
    let mut leftovers = Vec::new();
    let mut cursor = Some(String::new());
    while let Some(after) = cursor.clone() {
        let page = sessions.visit(move |session| {
            Box::pin(async move { Ok(prune_page(session, &after, older_than, is_dry_run).await) })
        });
        match page.await? {
            Ok(page) => {
                leftovers.extend(page.leftovers);
                cursor = page.next;
            }
            // A batch of acquires locks its rows in another order. It has gone ahead, so read the page again.
            Err(error) if failure::is_deadlock(&error) => {}
            // No lock has had a token yet.
            Err(error) if failure::is_missing_table(&error) => break,
            Err(error) if failure::lacks_permission(&error) => {
                let error = failure::sanitize(&error.to_string());
                logs::debug!(lock.backend = "mysql", %error, "skipped the fencing tokens");
                break;
            }
            Err(error) => return Err(failure::statement_error(error)),
        }
    }
    Ok(leftovers)
}

async fn prune_page(
    session: &mut MySqlSession,
    after: &str,
    older_than: Duration,
    is_dry_run: bool,
) -> mysql_async::Result<Page> {
    let table = session.mysql().quoted_token_table();
    let sql = format!(
        "SELECT HEX(name),token,{NOW_MICROS} FROM {table} WHERE name>X'{after}' ORDER BY name LIMIT {PAGE_ROWS}"
    );
    let rows = session.rows(&sql).await?;
    let next = rows.get(PAGE_ROWS - 1).and_then(|row| text(row, 0));

    let mut tokens: Vec<_> = rows.iter().filter_map(read_row).collect();
    tokens.retain(|old| old.age >= older_than);
    tokens.retain(|old| is_own_lock(session, &old.name));
    retain_free(session, &mut tokens).await?;
    delete(session, &mut tokens, is_dry_run).await?;
    let leftover = |old: OldToken| Leftover::new(list::logical_name(session.mysql(), &old.name), old.name, old.age);
    Ok(Page { leftovers: tokens.into_iter().map(leftover).collect(), next })
}

/// Returns `None` for an invalid row, and unless the token is behind the clock: the next token would then need the row.
fn read_row(row: &Row) -> Option<OldToken> {
    let name = String::from_utf8(hex::decode(text(row, 0)?).ok()?).ok()?;
    let token = number(row, 1)?;
    let now = number(row, 2)?;
    (token < now).then(|| OldToken { name, token, age: Duration::from_micros(now.abs_diff(token)) })
}

/// Returns whether a row's name shows this client's prefix, and is the lock's name on this server. MySQL knows a name
/// that doesn't fit it by a hash, so the row can't tell whether that lock is free.
fn is_own_lock(session: &MySqlSession, name: &str) -> bool {
    let is_lock_name = LockName::new(name, NameRule::Exact).is_ok() && (session.is_mariadb() || fits_mysql(name));
    is_lock_name && name.starts_with(&session.mysql().prefix)
}

/// Only asks for the holders. Taking the locks would make others' attempts fail.
async fn retain_free(session: &mut MySqlSession, tokens: &mut Vec<OldToken>) -> mysql_async::Result<()> {
    if tokens.is_empty() {
        return Ok(());
    }
    let conditions: Vec<_> = tokens.iter().map(|old| format!("IS_USED_LOCK({}) IS NULL", literal(&old.name))).collect();
    let rows = session.rows(&format!("SELECT {}", conditions.join(","))).await?;
    let mut are_free = (0..).map(|index| rows.first().is_some_and(|row| is_on(row, index)));
    tokens.retain(|_| are_free.next() == Some(true));
    Ok(())
}

/// Deletes the rows that still have these tokens, and retains only those. A holder that has arrived since the check
/// either keeps its row by changing the token, or inserts a new one.
async fn delete(session: &mut MySqlSession, tokens: &mut Vec<OldToken>, is_dry_run: bool) -> mysql_async::Result<()> {
    if tokens.is_empty() {
        return Ok(());
    }
    let table = session.mysql().quoted_token_table();
    let key = |old: &OldToken| format!("X'{}'", hex::encode(old.name.as_bytes()));
    // Replicas know no locks and have their own clocks, so this statement must not ask for either.
    let versions: Vec<_> = tokens.iter().map(|old| format!("(name={} AND token={})", key(old), old.token)).collect();
    let sql = format!("DELETE FROM {table} WHERE {}", versions.join(" OR "));
    if is_dry_run {
        // This checks the permission, so that a dry run lists no rows that a real one would skip.
        return session.rows(&format!("EXPLAIN {sql}")).await.map(drop);
    }
    session.rows(&sql).await?;

    let keys: Vec<_> = tokens.iter().map(key).collect();
    let kept = session.rows(&format!("SELECT HEX(name) FROM {table} WHERE name IN ({})", keys.join(","))).await?;
    let kept: Vec<_> = kept.iter().filter_map(|row| hex::decode(text(row, 0)?).ok()).collect();
    tokens.retain(|old| !kept.iter().any(|name| name == old.name.as_bytes()));
    Ok(())
}
