//! Checks that a database is configured safely for locks. Changes nothing.

use pilotman_core::Result;
use pilotman_core::backend::Finding;

use crate::session::OracleSession;
use crate::statements::{self, number, text};
use crate::{failure, inspect};

/// Checks the database's configuration and returns the findings.
pub(crate) async fn diagnose(session: &mut OracleSession, max_sessions: usize) -> Result<Vec<Finding>> {
    let mut findings = vec![driver(session), version(session).await];
    findings.push(check_grant(session).await?);
    findings.push(Finding::fine("primary", "the database is a primary"));
    findings.extend(check_server(session).await);
    findings.extend(limits(session, max_sessions).await);
    findings.push(character_set(session).await);
    let sequence = tokens(session).await;
    findings.push(session.tokens().finding(sequence));
    findings.push(check_views(session).await);
    findings.push(Finding::note(
        "verified",
        "this backend was never run on a real Oracle Database, only on stand-ins that behave as documented",
    ));
    Ok(findings)
}

fn driver(session: &OracleSession) -> Finding {
    match session.driver() {
        "thin" => Finding::note("driver", "the thin driver has only beta versions"),
        other => Finding::fine("driver", format!("{other}: Oracle's client library")),
    }
}

async fn version(session: &mut OracleSession) -> Finding {
    let rows = session.query(statements::version()).await.unwrap_or_default();
    match rows.first().and_then(|row| text(row, 0)) {
        Some(version) => Finding::fine("version", format!("Oracle Database {version}")),
        None => Finding::note("version", "this user can't read the version"),
    }
}

async fn check_grant(session: &mut OracleSession) -> Result<Finding> {
    match inspect::check(session).await {
        Ok(()) => Ok(Finding::fine("grant", "the user can use SYS.DBMS_LOCK")),
        Err(error) if is_session_usable(session) => {
            let advice = error.advice().unwrap_or_default().to_owned();
            Ok(Finding::problem("grant", "the user can't use SYS.DBMS_LOCK").advice(advice))
        }
        Err(error) => Err(error),
    }
}

fn is_session_usable(session: &OracleSession) -> bool {
    pilotman_session::Session::is_usable(session)
}

/// Checks for transparent failover, which silently replaces the session, and for shared or pooled servers.
async fn check_server(session: &mut OracleSession) -> Vec<Finding> {
    let row = match session.query(statements::failover()).await {
        Ok(rows) => rows.into_iter().next().unwrap_or_default(),
        Err(_) if session.driver() == "thin" => {
            return vec![Finding::fine("failover", "the thin driver has no transparent failover")];
        }
        Err(_) => {
            return vec![
                Finding::note("failover", "can't check for transparent failover (TAF): this user can't read V$SESSION")
                    .advice(
                        "check that the service has none: a session that fails over loses its locks without an error",
                    ),
            ];
        }
    };
    let failover = match text(&row, 0).as_deref().unwrap_or("NONE") {
        "NONE" => Finding::fine("failover", "no transparent failover, so the end of a session is reported as a loss"),
        kind => Finding::problem(
            "failover",
            format!("transparent failover is on ({kind}): it continues with another session, which has no locks"),
        )
        .advice("use a service without it (srvctl modify service … -failovertype NONE)"),
    };
    let server = match text(&row, 2).as_deref().unwrap_or("DEDICATED") {
        "POOLED" => {
            Finding::problem("server", "the server is pooled: its sessions pass to other clients with their locks")
                .advice("use a dedicated server (SERVER=DEDICATED)")
        }
        "SHARED" => Finding::warning(
            "server",
            "the servers are shared: each wait for a lock occupies one, so other queries may find none free",
        )
        .advice("use a dedicated server for locks (SERVER=DEDICATED)"),
        _ => Finding::fine("server", "each session has its own server"),
    };
    vec![failover, server]
}

async fn limits(session: &mut OracleSession, max_sessions: usize) -> Vec<Finding> {
    let Ok(rows) = session.query(statements::limits()).await else {
        return vec![Finding::note("profile", "can't read the limits of the user's profile")];
    };
    let limit = |name: &str| {
        let row = rows.iter().find(|row| text(row, 0).as_deref() == Some(name))?;
        // A value that is not a number is UNLIMITED.
        number(row, 1)
    };
    let connected = match limit("CONNECT_TIME") {
        Some(minutes) => Finding::warning(
            "connect time",
            format!("the profile ends each session, and so its holds, {minutes} minutes after its start"),
        )
        .advice("give the user a profile with CONNECT_TIME UNLIMITED"),
        None => Finding::fine("connect time", "the profile doesn't limit the duration of sessions"),
    };
    let idle = match limit("IDLE_TIME") {
        Some(minutes) if minutes < 2 => Finding::warning(
            "idle time",
            format!("the profile ends idle sessions after {minutes} minutes; only those with holds are never idle"),
        )
        .advice("give the user a profile with a longer IDLE_TIME"),
        Some(minutes) => Finding::fine(
            "idle time",
            format!("the profile ends sessions that are idle for {minutes} minutes; those with holds never are"),
        ),
        None => Finding::fine("idle time", "the profile doesn't end idle sessions"),
    };
    let sessions = match limit("SESSIONS_PER_USER") {
        Some(limit) if usize::try_from(limit).is_ok_and(|limit| limit < max_sessions) => Finding::warning(
            "sessions",
            format!("the profile allows this user {limit} sessions, but this process alone may open {max_sessions}"),
        )
        .advice("raise SESSIONS_PER_USER, or lower max-sessions"),
        _ => Finding::fine(
            "sessions",
            format!("the profile allows the {max_sessions} sessions that this process may open"),
        ),
    };
    let work = [("CPU_PER_SESSION", "CPU time"), ("LOGICAL_READS_PER_SESSION", "reads"), ("COMPOSITE_LIMIT", "work")];
    let limited = work.iter().filter(|(name, _)| limit(name).is_some()).map(|(name, what)| format!("{what} ({name})"));
    let limited: Vec<_> = limited.collect();
    let work = match limited.is_empty() {
        true => Finding::fine("work", "the profile doesn't limit the work of sessions"),
        false => Finding::warning(
            "work",
            format!("the profile limits the {} of each session, and ends it with its holds", limited.join(" or ")),
        )
        .advice("give the user a profile in which these limits are UNLIMITED"),
    };
    vec![connected, idle, sessions, work]
}

async fn character_set(session: &mut OracleSession) -> Finding {
    let rows = session.query(statements::character_set()).await.unwrap_or_default();
    match rows.first().and_then(|row| text(row, 0)) {
        Some(set) if set.contains("UTF8") => {
            Finding::fine("names", format!("the database supports all characters ({set})"))
        }
        Some(set) => Finding::warning(
            "names",
            format!("the character set of the database ({set}) lacks characters, so different names may become equal"),
        )
        .advice("use names in ASCII, or set names=strict"),
        None => Finding::note("names", "can't read the character set of the database"),
    }
}

async fn tokens(session: &mut OracleSession) -> Finding {
    let sequence = session.oracle().token_sequence.clone();
    let rows = session.query(statements::sequence(&sequence)).await.unwrap_or_default();
    let rights = session.query(statements::sequence_rights()).await.unwrap_or_default();
    // Using another user's sequence requires further permissions.
    let can_create = rights.iter().any(|row| {
        let is_any = text(row, 0).is_some_and(|right| right.contains("ANY"));
        is_any || !sequence.contains('.')
    });
    match rows.first().and_then(|row| text(row, 0)).as_deref() {
        None if can_create => {
            Finding::note("tokens", format!("the sequence {sequence} is created with the first fencing token"))
        }
        None => Finding::note(
            "tokens",
            format!("the sequence {sequence} is missing or not visible, so there are no tokens"),
        )
        .advice("let an administrator create it and grant SELECT on it, or GRANT CREATE SEQUENCE"),
        Some("Y") => Finding::fine("tokens", "the sequence of the fencing tokens exists and has ORDER"),
        Some(_) => Finding::warning(
            "tokens",
            format!("the numbers of the sequence {sequence} are not in order between the instances of a cluster (RAC)"),
        )
        .advice(format!("ALTER SEQUENCE {sequence} ORDER, unless there is only one instance")),
    }
}

async fn check_views(session: &mut OracleSession) -> Finding {
    match session.query(statements::holders(Some("pilotman doctor"))).await {
        Ok(_) => Finding::fine("rights", "the user can list the holders of locks"),
        Err(error) if failure::is_missing(&error) || failure::is_forbidden(&error) => Finding::note(
            "rights",
            "the user can't list the holders of locks, so status, list and release --force fail",
        )
        .advice("to use them, GRANT SELECT ON SYS.DBMS_LOCK_ALLOCATED, SYS.GV_$LOCK and SYS.GV_$SESSION"),
        Err(error) => {
            Finding::note("rights", format!("can't check whether the user can list the holders of locks: {error}"))
        }
    }
}
