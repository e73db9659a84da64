//! Checks whether a server is configured safely for locks. It changes nothing.

use mysql_async::Row;
use pilotman_core::Result;
use pilotman_core::backend::Finding;

use crate::session::MySqlSession;
use crate::statements::{is_on, number, text};
use crate::{failure, tokens};

const SETTINGS: &str = "SELECT @@global.max_connections, @@global.wait_timeout, @@session.wait_timeout, VERSION(), \
                        @@global.read_only, @@global.innodb_flush_log_at_trx_commit, @@session.max_user_connections, \
                        CURRENT_USER(), @@global.log_bin, @@global.sync_binlog";

/// Returns the findings about a server.
pub(crate) async fn diagnose(session: &mut MySqlSession, wanted: usize) -> Result<Vec<Finding>> {
    let rows = session.rows(SETTINGS).await.map_err(failure::statement_error)?;
    let mut findings = Vec::new();
    let Some(row) = rows.first() else { return Ok(findings) };
    let number = |at: usize| number(row, at).unwrap_or(0);
    findings.push(Finding::fine(
        "version",
        format!("{}: a session can hold several locks", text(row, 3).unwrap_or_default()),
    ));
    findings.push(match session.mysql().trusts_proxy {
        true => Finding::note(
            "proxy",
            "the option proxy=session relies on the proxy to keep each session on its connection",
        ),
        false => Finding::fine("proxy", "no proxy was found between this client and the server"),
    });
    findings.push(match is_on(row, 4) {
        true => Finding::problem("primary", "the server has become read-only: its locks may exclude nobody")
            .advice("connect to the primary"),
        false => Finding::fine("primary", "the server accepts writes"),
    });
    findings.push(connections(session, number(0), number(6), wanted as u64).await);
    findings.push(idle(number(1), number(2)));
    findings.push(rights(session, &text(row, 7).unwrap_or_default()).await);
    // MariaDB also flushes on commit with `innodb_flush_log_at_trx_commit=3`.
    findings.push(tokens(session, matches!(number(5), 1 | 3) && (!is_on(row, 8) || number(9) == 1)).await);
    let galera = status(session, "SHOW GLOBAL STATUS LIKE 'wsrep_cluster_size'").await;
    let group = session.rows("SHOW GLOBAL VARIABLES LIKE 'group_replication_single_primary_mode'").await;
    let has_primary = group.ok().and_then(|rows| text(rows.first()?, 1)).is_none_or(|value| value != "OFF");
    findings.push(failover(galera.unwrap_or(0), has_primary));
    Ok(findings)
}

async fn connections(session: &mut MySqlSession, max_connections: u64, user_limit: u64, wanted: u64) -> Finding {
    let used = status(session, "SHOW GLOBAL STATUS LIKE 'Threads_connected'").await;
    let Some(used) = used else { return Finding::note("connections", "this user may not see how many are open") };
    let left = max_connections.saturating_sub(used);
    let short = left < wanted || (user_limit > 0 && user_limit < wanted);
    match short {
        true => Finding::warning(
            "connections",
            format!("the server has {left} of {max_connections} connections left, and this client may open {wanted}"),
        )
        .advice("raise max_connections (and max_user_connections), or lower max-sessions"),
        false => Finding::fine("connections", format!("the server has {left} of {max_connections} connections left")),
    }
}

fn idle(server_timeout: u64, session_timeout: u64) -> Finding {
    match session_timeout >= 86_400 {
        true => Finding::fine(
            "idle sessions",
            format!("these sessions are kept, while the server ends others after {server_timeout} s"),
        ),
        false => Finding::warning(
            "idle sessions",
            format!("the server ends these sessions after {session_timeout} s, despite their settings"),
        )
        .advice("check for a proxy that doesn't forward settings to the server"),
    }
}

/// Reports whether this user can end sessions of other users.
async fn rights(session: &mut MySqlSession, user: &str) -> Finding {
    let rows = session.rows("SHOW GRANTS").await.unwrap_or_default();
    let allows_kill = |row: &Row| {
        let grant = text(row, 0).unwrap_or_default().to_ascii_uppercase();
        let (what, on) = grant.split_once(" ON ").unwrap_or_default();
        on.starts_with("*.*")
            && ["ALL PRIVILEGES", "CONNECTION_ADMIN", "CONNECTION ADMIN", "SUPER"]
                .iter()
                .any(|right| what.contains(right))
    };
    match rows.iter().any(allows_kill) {
        true => Finding::fine("rights", format!("{user} may end the sessions of all users")),
        false => Finding::note(
            "rights",
            format!("{user} may only end sessions of the same user, so it can't break locks of others"),
        ),
    }
}

async fn tokens(session: &mut MySqlSession, is_durable: bool) -> Finding {
    const CLOCK: &str = "tokens continue from the server's clock, which must not be set back";
    let table = session.mysql().quoted_table();
    let finding = match tokens::check(session).await {
        Ok(()) if !is_durable => {
            Finding::note("tokens", format!("the server may lose the last fencing tokens in a crash; then {CLOCK}"))
                .advice("set innodb_flush_log_at_trx_commit=1 and, with a binary log, sync_binlog=1")
        }
        Ok(()) => {
            Finding::fine("tokens", format!("fencing tokens come from the table {table}, and writes are durable"))
        }
        Err(_) => Finding::note(
            "tokens",
            format!("this user may neither write nor create the table {table}, so there are no fencing tokens"),
        )
        .advice(format!("set the database of the table; {}", tokens::advice(&table))),
    };
    session.tokens().gaps.finding(finding)
}

/// Reports other servers with the same data but separate locks.
fn failover(galera_size: u64, has_primary: bool) -> Finding {
    let cluster = match (galera_size, has_primary) {
        (0 | 1, true) => {
            return Finding::note("failover", "locks end with this server; a replacement doesn't know them");
        }
        (0 | 1, false) => "a replication group with several primaries".to_owned(),
        (members, _) => format!("a Galera cluster of {members}"),
    };
    Finding::warning("failover", format!("this is one server of {cluster}, and each server has its own locks"))
        .advice("use the same server everywhere")
}

async fn status(session: &mut MySqlSession, sql: &str) -> Option<u64> {
    number(session.rows(sql).await.ok()?.first()?, 1)
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity;

    use super::*;

    #[test]
    fn clusters_with_separate_locks_are_reported() {
        for (galera_size, has_primary, severity) in
            [(0, true, Severity::Note), (3, true, Severity::Warning), (0, false, Severity::Warning)]
        {
            assert_eq!(failover(galera_size, has_primary).severity, severity);
        }
    }

    #[test]
    fn lost_session_settings_are_reported() {
        assert_eq!((idle(28_800, 28_800).severity, idle(60, 2_147_483).severity), (Severity::Warning, Severity::Fine));
    }
}
