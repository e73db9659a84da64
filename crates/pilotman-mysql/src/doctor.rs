//! Checks whether a server is configured safely for locks. It changes nothing.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::Row;
use mysql_async::prelude::Queryable;
use pilotman_connect::{STANDBY_ADVICE, connect_any};
use pilotman_core::backend::{BackendError, Finding, printable};
use pilotman_core::{Error, ErrorKind, Result};
use pilotman_session::unstable::SessionOptionsExt;
use tokio::sync::mpsc;

use crate::connect::{Connector, Server, version_numbers};
use crate::login::log_out;
use crate::options::TlsMode;
use crate::session::MySqlSession;
use crate::statements::{is_on, number, text};
use crate::{failure, tokens};

const SETTINGS_QUERY: &str = "SELECT @@global.max_connections, @@global.wait_timeout, @@session.wait_timeout, \
                              VERSION(), @@global.read_only, @@global.innodb_flush_log_at_trx_commit, \
                              @@session.max_user_connections, CURRENT_USER(), @@global.log_bin, @@global.sync_binlog";

/// Acquires and releases a lock that no other session uses.
const TEST_LOCK: &str = "SELECT GET_LOCK(CONCAT('pilotman doctor ',CONNECTION_ID()),0), \
                         RELEASE_LOCK(CONCAT('pilotman doctor ',CONNECTION_ID()))";

/// Returns the findings about a server.
pub(crate) async fn diagnose(session: &mut MySqlSession, max_sessions: usize) -> Result<Vec<Finding>> {
    let rows = session.rows(SETTINGS_QUERY).await.map_err(failure::statement_error)?;
    let mut findings = Vec::new();
    let row = rows.first().ok_or_else(|| Error::rejected("the server returned no settings"))?;
    let number = |index: usize| number(row, index).unwrap_or(0);
    let version = text(row, 3).unwrap_or_default();
    findings.push(match session.rows(TEST_LOCK).await.map_err(failure::statement_error) {
        Ok(_) => session
            .connector
            .tidb
            .finding(&version)
            .unwrap_or_else(|| Finding::fine("version", format!("{version}: a session can hold several locks"))),
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            Finding::problem("version", format!("{version}: {error}"))
        }
        Err(error) => return Err(error),
    });
    findings.push(if session.mysql().trusts_proxy {
        Finding::note(
            "proxy",
            "proxy=session claims that the proxy keeps each connection on its own session; the client can check \
             that only in part",
        )
    } else {
        Finding::fine("proxy", "no proxy was found between this client and the server")
    });
    findings.push(if is_on(row, 4) {
        Finding::problem("primary", "the server has become read-only: its locks may exclude nobody")
            .advice("connect to the primary")
    } else if is_replicating(session).await {
        Finding::warning("primary", "the server accepts writes, but replicates another server, which has its own locks")
            .advice("use the same server everywhere, and set read_only on replicas")
    } else {
        Finding::fine("primary", "the server accepts writes")
    });
    findings.push(connections_finding(session, number(0), number(6), max_sessions as u64).await);
    findings.push(idle_timeout_finding(number(1), number(2)));
    findings.push(vanished_clients_finding(session).await);
    findings.push(kill_rights_finding(session, &text(row, 7).unwrap_or_default(), &version).await);
    // MariaDB also flushes on commit with `innodb_flush_log_at_trx_commit=3`.
    findings.push(tokens_finding(session, matches!(number(5), 1 | 3) && (!is_on(row, 8) || number(9) == 1)).await);
    let single_server = Finding::note("failover", "locks end with this server; a replacement doesn't know them");
    findings.push(session.cluster_finding().await?.unwrap_or(single_server));
    if session.mysql().tls == TlsMode::Prefer && session.mysql().certificates.authorities.is_some() {
        findings.push(
            Finding::warning("tls", "ca-file has no effect, because ssl-mode=preferred checks no certificate")
                .advice("set ssl-mode=verify-identity or verify-ca"),
        );
    }
    Ok(findings)
}

/// Warns if the hosts, or the addresses of a host, lead to several servers that accept sessions. Each session tries to
/// acquire the same lock, so two addresses of one server count once. Otherwise reports a host that refuses sessions for
/// a reason that a failover wouldn't remove.
pub(crate) async fn hosts_finding(connector: &Arc<Connector>) -> Result<Option<Finding>> {
    let environment = connector.environment.get()?;
    let mysql = &connector.mysql;
    let sql = format!("SELECT GET_LOCK('pilotman doctor {:x}',0)", environment.random.next());
    let is_refused = connector.rivals.refusal().is_some();
    let connector = connector.clone();
    let (sender, mut sessions) = mpsc::unbounded_channel();
    let try_lock = move |host, address| {
        let connector = connector.clone();
        let sql = sql.clone();
        let sender = sender.clone();
        async move {
            let attempt = async {
                let (server, mut conn, _) = connector.open_session(Server { host, address }).await?;
                let row = failure::catch_panic(conn.query_first::<Row, _>(sql)).await.ok().flatten();
                Ok::<_, Error>((server, conn, row.is_some_and(|row| is_on(&row, 0))))
            };
            drop(sender.send(attempt.await));
            // Only an error makes `connect_any` go on to the next address.
            Err::<(), _>(Error::unavailable("this address has been checked"))
        }
    };
    drop(connect_any(&environment.clock, &mysql.hosts, mysql.connect_timeout, try_lock).await);
    let mut granting = Vec::new();
    let mut refusal = None;
    while let Ok(attempt) = sessions.try_recv() {
        match attempt {
            Ok((server, conn, has_lock)) => {
                if has_lock {
                    granting
                        .push(server.address.map_or_else(|| server.host.to_string(), |address| address.to_string()));
                }
                log_out(conn).await;
            }
            Err(error) if error.kind() == ErrorKind::Misconfigured && error.advice() != Some(STANDBY_ADVICE) => {
                refusal = Some(Finding::note("hosts", format!("not every address can be used: {error}")));
            }
            Err(_) => {}
        }
    }
    let text = pilotman_connect::unstable::describe_rivals(&granting);
    let finding = if is_refused { Finding::problem("hosts", text) } else { Finding::warning("hosts", text) };
    Ok((granting.len() > 1).then(|| finding.advice(pilotman_connect::unstable::RIVALS_ADVICE)).or(refusal))
}

/// Returns whether the server applies another server's changes. MySQL shows that only to users with the
/// `REPLICATION CLIENT` privilege.
async fn is_replicating(session: &mut MySqlSession) -> bool {
    /// The column `Replica_SQL_Running`.
    const SQL_RUNNING_COLUMN: usize = 11;
    if session.is_mariadb() {
        return show_number(session, "SHOW GLOBAL STATUS LIKE 'Slaves_running'").await > Some(0);
    }
    // MySQL 8.0.22 renamed the statement.
    for sql in ["SHOW REPLICA STATUS", "SHOW SLAVE STATUS"] {
        if let Ok(channels) = session.rows(sql).await {
            return channels.iter().any(|row| text(row, SQL_RUNNING_COLUMN).as_deref() == Some("Yes"));
        }
    }
    false
}

/// Checks the server's TCP keepalive, which frees the locks of a holder that is cut off.
async fn vanished_clients_finding(session: &mut MySqlSession) -> Finding {
    let rows = session.rows("SHOW GLOBAL VARIABLES LIKE 'tcp_keepalive%'").await.unwrap_or_default();
    // Zero stands for the operating system's value, which is unknown here.
    let [time, interval, probes] =
        ["tcp_keepalive_time", "tcp_keepalive_interval", "tcp_keepalive_probes"].map(|name| {
            let row = rows.iter().find(|row| text(row, 0).as_deref() == Some(name));
            row.and_then(|row| number(row, 1)).unwrap_or(0)
        });
    let total = time.saturating_add(interval.saturating_mul(probes));
    let needed = session.mysql().sessions.silence_times().work_stopped();
    let rule = format!("at least two heartbeats plus 10 s, which is {} s", needed.as_secs_f64().ceil());

    if ![time, interval, probes].contains(&0) && Duration::from_secs(total) < needed {
        let text = format!("the server frees the locks of a silent client after {total} s, when it may still work");
        return Finding::warning("vanished clients", text)
            .advice(format!("raise tcp_keepalive_time until the keepalive lasts {rule}"));
    }
    if (1..=needed.as_secs().max(600)).contains(&time) {
        return Finding::fine("vanished clients", format!("the server probes a silent client after {time} s"));
    }
    Finding::note(
        "vanished clients",
        "if a holder's machine vanishes, its locks stay until the server's TCP keepalive fails: two hours by default",
    )
    .advice(format!(
        "lower tcp_keepalive_time in MariaDB or the server's operating system, or use release --force; \
         the keepalive must last {rule}"
    ))
}

async fn connections_finding(
    session: &mut MySqlSession,
    max_connections: u64,
    user_limit: u64,
    max_sessions: u64,
) -> Finding {
    if (1..max_sessions).contains(&user_limit) {
        let text = format!("this user is limited to {user_limit} connections, but this client may open {max_sessions}");
        return Finding::warning("connections", text).advice("raise max_user_connections, or lower max-sessions");
    }
    let used = show_number(session, "SHOW GLOBAL STATUS LIKE 'Threads_connected'").await;
    let Some(used) = used else {
        return Finding::note("connections", "this user lacks permission to count the open connections");
    };
    let available = max_connections.saturating_sub(used);
    if available < max_sessions {
        Finding::warning(
            "connections",
            format!(
                "the server has {available} of {max_connections} connections left, and this client may open \
                 {max_sessions}"
            ),
        )
        .advice("raise max_connections, or lower max-sessions")
    } else {
        Finding::fine("connections", format!("the server has {available} of {max_connections} connections left"))
    }
}

fn idle_timeout_finding(server_timeout: u64, session_timeout: u64) -> Finding {
    // A timeout of a day or more counts as keeping the session open.
    if session_timeout >= 86_400 {
        Finding::fine(
            "idle sessions",
            format!("these sessions are kept open; the server ends other idle ones after {server_timeout} s"),
        )
    } else {
        Finding::warning(
            "idle sessions",
            format!("the server ends these sessions after {session_timeout} s, despite their settings"),
        )
        .advice("check for the server option maximum-wait-timeout, or a proxy that doesn't forward settings")
    }
}

/// Reports whether this user can end sessions of other users.
async fn kill_rights_finding(session: &mut MySqlSession, user: &str, version: &str) -> Finding {
    let rows = session.rows("SHOW GRANTS").await.unwrap_or_default();
    if rows.iter().filter_map(|row| text(row, 0)).any(|grant| allows_kill(&grant, version)) {
        Finding::fine("rights", format!("{user} may end the sessions of other users"))
    } else {
        Finding::note(
            "rights",
            format!("{user} may only end sessions of the same user, so it can't break locks of others"),
        )
    }
}

fn allows_kill(grant: &str, version: &str) -> bool {
    let Some((privileges, _)) = grant.split_once(" ON *.* ") else { return false };
    // Since MariaDB 11, `SUPER` no longer includes the right to kill other users' sessions.
    let is_super_enough = !version.contains("MariaDB") || version_numbers(version) < [11, 0, 1];
    ["ALL PRIVILEGES", "CONNECTION_ADMIN", "CONNECTION ADMIN"].iter().any(|privilege| privileges.contains(privilege))
        || (is_super_enough && privileges.contains("SUPER"))
}

async fn tokens_finding(session: &mut MySqlSession, is_durable: bool) -> Finding {
    const CLOCK_NOTE: &str = "tokens continue from the server's clock, which must not be set back";
    let table = session.mysql().quoted_token_table();
    if session.mysql().database.is_none() && !table.contains('.') {
        return Finding::note("tokens", "there are no fencing tokens, because no database is set")
            .advice("add a database to the URL if you need tokens, elections or jobs");
    }
    let checked = tokens::check_table(session).await;
    let lacks_permission = checked.as_ref().is_err_and(failure::lacks_permission);
    let flaw = if checked.is_ok() { definition_finding(session, &table).await } else { None };
    let finding = flaw.unwrap_or_else(|| match checked.map_err(failure::statement_error) {
        Ok(has_transactions) if !(has_transactions && is_durable) => Finding::note(
            "tokens",
            format!("the server may lose the last fencing tokens in a crash; then {CLOCK_NOTE}"),
        )
        .advice("use an InnoDB table, and set innodb_flush_log_at_trx_commit=1 and, with a binary log, sync_binlog=1"),
        Ok(_) => Finding::fine("tokens", format!("fencing tokens come from the table {table}, and writes are durable")),
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            let finding = Finding::note("tokens", format!("there are no fencing tokens: {error}"));
            // For other causes, the error's own advice is the right one.
            if lacks_permission { finding.advice(tokens::create_table_advice(&table)) } else { finding }
        }
        Err(error) => Finding::note("tokens", format!("can't check the table {table}: {error}")),
    });
    session.tokens().gaps.finding(finding)
}

/// Reports a flaw in the token table that the server would notice only during a write. A missing table has none.
async fn definition_finding(session: &mut MySqlSession, table: &str) -> Option<Finding> {
    const SMALL_TYPES: &str = "^(tiny|small|medium)?int|^decimal[(]([0-9]|1[0-5]),";
    let note = |text: String, advice: &str| Some(Finding::note("tokens", text).advice(advice));
    let columns = format!("SHOW COLUMNS FROM {table} WHERE");
    if session.query_value(&format!("{columns} Field='token' AND Type REGEXP '{SMALL_TYPES}'")).await.ok()?.is_some() {
        let text = format!("the column token of {table} is too small for fencing tokens");
        return note(text, "change it to BIGINT UNSIGNED");
    }
    // `Extra` marks generated and `AUTO_INCREMENT` columns. An `ENUM` defaults to its first value.
    let required = format!(
        "{columns} Field NOT IN ('name','token') AND `Null`='NO' AND `Default` IS NULL AND LENGTH(Extra)=0 \
         AND Type NOT LIKE 'enum%'"
    );
    if let Some(column) = session.query_value(&required).await.ok()? {
        let text = format!("the column {} of {table} has no default value", printable(&column, 64));
        return note(text, "give it one, because the backend writes only name and token");
    }
    match session.query_value(&format!("SHOW INDEX FROM {table} WHERE Column_name='name' AND Non_unique=0")).await {
        // A view has no engine, and doesn't show the keys of its table.
        Ok(None) if tokens::has_transactions(session).await.ok()?.is_some() => {
            note(format!("{table} needs a unique key on name"), "delete duplicate rows, and add the key")
        }
        _ => None,
    }
}

/// Runs a `SHOW` statement, and returns the value in its first row as a number.
async fn show_number(session: &mut MySqlSession, sql: &str) -> Option<u64> {
    number(session.rows(sql).await.ok()?.first()?, 1)
}

#[cfg(test)]
mod tests {
    use pilotman_core::backend::Severity;

    use super::*;

    #[test]
    fn super_privilege_is_not_enough_on_mariadb_11() {
        let allows = ["9.6.0", "10.11.0-MariaDB", "11.4.2-MariaDB"].map(|v| allows_kill("GRANT SUPER ON *.* TO a", v));
        assert_eq!(allows, [true, true, false]);
    }

    #[test]
    fn session_timeout_that_had_no_effect_is_reported() {
        assert_eq!(
            (idle_timeout_finding(28_800, 28_800).severity, idle_timeout_finding(60, 2_147_483).severity),
            (Severity::Warning, Severity::Fine)
        );
    }
}
