//! Checks whether a server is configured safely for locks. The checks change nothing on the server.

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use crate::connect::AZURE_EDITIONS;
use crate::driver::{Row, Value};
use crate::session::MsSqlSession;
use crate::statements::{SEQUENCE_RIGHTS, SETTINGS};
use crate::{failure, inspect, records, tokens};

/// The editions in which `KILL DATABASE CONNECTION` allows `KILL`. The others need `ALTER ANY CONNECTION`.
const DATABASE_EDITIONS: [i64; 2] = [5, 12];

/// Returns the findings about a server. `max_sessions` and `max_waiting` are this client's limits on open sessions and
/// on simultaneous waits.
pub(crate) async fn diagnose(
    session: &mut MsSqlSession,
    (max_sessions, max_waiting): (usize, usize),
) -> Result<Vec<Finding>> {
    let rows = session.rows(SETTINGS, &[]).await.map_err(failure::statement_error)?;
    let row: &[Value] = rows.first().map_or(&[], Row::as_slice);
    // The columns of `SETTINGS`: 0 and 1 are the permissions to acquire and release locks, 2 and 3 the permissions to
    // end sessions. 4 is `Updateability`, 5 the connection limit, and 6 the login.
    let number = |column: usize| row.get(column).and_then(Value::number);
    let is_allowed = |column: usize| number(column) == Some(1);
    let text = |column: usize| row.get(column).and_then(Value::text).unwrap_or_default();
    let identity = session.identity().clone();
    let login = failure::printable(text(6));
    let mut findings = vec![
        Finding::fine("version", format!("SQL Server {}", failure::printable(&identity.version))),
        Finding::note(
            "database",
            format!(
                "locks belong to the database {}; other databases have their own",
                failure::printable(&identity.database)
            ),
        ),
        if is_allowed(0) && is_allowed(1) {
            Finding::fine("locks", format!("{login} may acquire and release application locks"))
        } else {
            Finding::problem("locks", format!("{login} lacks permission to execute sp_getapplock or sp_releaseapplock"))
                .advice("grant EXECUTE on both; the role public has it unless it was revoked")
        },
        match text(4) {
            "READ_WRITE" => Finding::fine("primary", "the database accepts writes"),
            _ => {
                Finding::problem("primary", "the database is read-only: its locks don't exclude the primary's clients")
                    .advice("connect to the primary")
            }
        },
        failover_finding(session),
        Finding::fine("reconnecting", "if a session ends, its locks are reported as lost"),
        Finding::note(
            "waiting",
            format!(
                "each wait occupies a worker thread of the server, up to {max_waiting} for this client (max-waiting)"
            ),
        ),
    ];
    findings.push(if AZURE_EDITIONS.contains(&identity.edition) {
        Finding::note(
            "idle sessions",
            "Azure ends sessions that are idle for half an hour; sessions with locks are checked every half heartbeat",
        )
    } else {
        Finding::fine("idle sessions", "sessions with locks are checked every half heartbeat")
    });
    findings.push(match number(5) {
        Some(max_connections) if max_connections < i64::try_from(max_sessions).unwrap_or(i64::MAX) => Finding::warning(
            "connections",
            format!("the server supports {max_connections} connections, but this client may open {max_sessions}"),
        )
        .advice("lower max-sessions"),
        Some(max_connections) => Finding::fine(
            "connections",
            format!("the server supports {max_connections} connections, unless configured lower"),
        ),
        None => Finding::note("connections", "the server doesn't report its limit"),
    });
    let may_end_sessions = is_allowed(2) || (is_allowed(3) && DATABASE_EDITIONS.contains(&identity.edition));
    findings.push(match (inspect::can_view_locks(session).await?, may_end_sessions) {
        (true, true) => {
            Finding::fine("rights", format!("{login} may see who holds a lock, and end the holder's session"))
        }
        (true, false) => {
            Finding::note("rights", format!("{login} may see who holds a lock, but not end the holder's session"))
                .advice(inspect::KILL_ADVICE)
        }
        _ => Finding::note("rights", format!("{login} lacks permission to see who holds a lock"))
            .advice(format!("to see holders, grant {}", inspect::VIEW_PERMISSIONS)),
    });
    let sequence = sequence_finding(session).await?;
    findings.push(session.tokens().finding(sequence));
    findings.push(records::finding(session).await?);
    Ok(findings)
}

fn failover_finding(session: &MsSqlSession) -> Finding {
    let database = &session.identity().database;
    if let Some(refusal) = session.database_refusal() {
        refusal.into_problem("failover")
    } else if !session.identity().has_replicas {
        Finding::note("failover", "locks exist only in this server's memory, and end when it stops")
    } else if session.is_database_unreplicated() {
        Finding::warning(
            "failover",
            format!(
                "each replica has its own {database}, except in a contained availability group: after a failover, \
                 the old and the new primary can both grant a lock"
            ),
        )
        .advice("name a database that belongs to the availability group or failover group")
    } else {
        Finding::note("failover", "locks are not replicated: a failover ends all of them, and each is reported as lost")
    }
}

async fn sequence_finding(session: &mut MsSqlSession) -> Result<Finding> {
    if let Some(refusal) = session.sequence_refusal().await? {
        return Ok(refusal.into_problem("tokens"));
    }
    let sequence = session.mssql().quoted_sequence();
    let schema = session.mssql().sequence_schema().map_or(Value::Null, Value::from);
    let rights =
        session.rows(SEQUENCE_RIGHTS, &[schema, sequence.as_str().into()]).await.map_err(failure::statement_error)?;
    let is_allowed = |column: usize| rights.first().and_then(|row| row.get(column)).and_then(Value::number) == Some(1);
    let may_create = is_allowed(0);
    let may_use = is_allowed(1);
    let may_use_new = is_allowed(2);
    // One more than the last token that this client issued. Passing 0 makes `floor` ignore the session's start time.
    let min_next_token = session.tokens().floor(0).least();
    Ok(match tokens::settings(session, &sequence).await {
        Ok(Some(settings)) if !settings.is_increasing() => tokens::unusable(&sequence).into_problem("tokens"),
        Ok(Some(settings)) if !settings.fits_clock => tokens::too_small(&sequence).into_problem("tokens"),
        Ok(Some(settings)) if settings.last.is_some_and(|last| last + 1 < min_next_token) => Finding::warning(
            "tokens",
            format!("the sequence {sequence} is behind the last token issued; the next token request will advance it"),
        ),
        Ok(Some(_)) if may_use => {
            Finding::fine("tokens", format!("the login can use the fencing token sequence {sequence}"))
        }
        Ok(Some(_)) => Finding::warning(
            "tokens",
            format!("the login lacks permission to use the sequence {sequence}, so there are no fencing tokens"),
        )
        .advice(format!("GRANT UPDATE ON {sequence} TO the login's user")),
        // A new sequence belongs to the owner of its schema, so creating it gives the login no permission on it.
        Ok(None) if may_create && !may_use_new => Finding::note(
            "tokens",
            format!("the login may create the sequence {sequence} but not use it, so there are no fencing tokens"),
        )
        .advice("ask an administrator to create it, and grant UPDATE on it"),
        Ok(None) if may_create => {
            Finding::note("tokens", format!("the first fencing token creates the sequence {sequence}"))
        }
        Err(error) if session.is_lost => return Err(error),
        Err(error) => Finding::note("tokens", format!("can't check the sequence {sequence}: {error}")),
        Ok(None) => {
            Finding::note("tokens", format!("no sequence {sequence} is visible, so there are no fencing tokens"))
                .advice("ask an administrator to create it, and grant UPDATE on it")
        }
    })
}

#[cfg(test)]
mod tests {
    use pilotman_testkit_mssql::StandIn;

    use crate::testing::{connection, locks};

    #[tokio::test]
    async fn cycling_sequence_is_reported() {
        let server = StandIn::start().unwrap();
        let sequence = crate::MsSql::host("127.0.0.1").unwrap().quoted_sequence();
        let sql = crate::statements::create_sequence(&sequence, 1).replace("NO CYCLE", "CYCLE");
        let mut client = connection(&server).await;
        client.execute(sql, &[]).await.unwrap();
        let findings = locks(&server).diagnose().await.unwrap();
        assert!(findings.iter().any(|finding| finding.what.contains("can't be used")), "{findings:?}");
    }
}
