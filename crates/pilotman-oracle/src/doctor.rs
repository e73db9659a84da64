//! Checks that a database is configured safely for locks. Changes nothing.

use pilotman_core::backend::Finding;
use pilotman_core::{ErrorKind, Result};

use crate::refusals::Refusal;
use crate::session::OracleSession;
use crate::statements::{self, number, text};
use crate::{failure, inspect, tokens};

/// The largest increment that keeps the token sequence behind the clock: tokens start at the time in microseconds, and
/// issuing one takes about 100 µs, so the clock advances by about 100 per token. `statements::raise` sets a larger
/// increment temporarily, and can leave it behind if interrupted.
const MAX_INCREMENT: i128 = 100;

/// Checks the database's configuration and returns the findings.
pub(crate) async fn diagnose(session: &mut OracleSession, max_sessions: usize) -> Result<Vec<Finding>> {
    let mut findings = vec![check_driver(session), check_version(session).await];
    findings.push(check_dbms_lock_access(session).await?);
    findings.push(Finding::fine("primary", "the database is a primary"));
    findings.extend(check_server(session).await);
    findings.extend(check_limits(session, max_sessions).await);
    findings.push(check_character_set(session).await);
    let privileges = session.query(statements::privileges()).await.unwrap_or_default();
    let has_privilege = |privilege: &str| privileges.iter().any(|row| text(row, 0).as_deref() == Some(privilege));
    let can_create =
        has_privilege("CREATE ANY SEQUENCE") || has_privilege("CREATE SEQUENCE") && user_owns_sequence(session);
    let sequence = check_sequence(session, can_create, has_privilege("ALTER ANY SEQUENCE")).await?;
    findings.push(session.tokens().finding(sequence));
    findings.push(check_rights(session, has_privilege("ALTER SYSTEM")).await);
    findings.push(Finding::note(
        "verified",
        "this backend was never run on a real Oracle Database, only on a stand-in that behaves as documented",
    ));
    // The checks above treat a failed query as a missing permission. Make sure that the cause wasn't a broken session.
    session.ensure_usable()?;
    Ok(findings)
}

fn check_driver(session: &OracleSession) -> Finding {
    match session.driver_name() {
        "thin" => Finding::note("driver", "the thin driver is still in beta"),
        other => Finding::fine("driver", format!("{other}: Oracle's client library")),
    }
}

async fn check_version(session: &mut OracleSession) -> Finding {
    let rows = session.query(statements::version()).await.unwrap_or_default();
    match rows.first().and_then(|row| text(row, 0)) {
        Some(version) => Finding::fine("version", format!("Oracle Database {version}")),
        None => Finding::note("version", "this user can't read the version"),
    }
}

async fn check_dbms_lock_access(session: &mut OracleSession) -> Result<Finding> {
    match inspect::check(session).await {
        Ok(()) => Ok(Finding::fine("grant", "the user can use SYS.DBMS_LOCK")),
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            let advice = error.advice().unwrap_or_default().to_owned();
            Ok(Finding::problem("grant", "the user can't use SYS.DBMS_LOCK").advice(advice))
        }
        Err(error) => Err(error),
    }
}

/// Checks for transparent failover, which silently replaces the session, and for shared or pooled servers.
async fn check_server(session: &mut OracleSession) -> Vec<Finding> {
    let Ok(rows) = session.query(statements::failover()).await else {
        let advice = format!("GRANT SELECT ON SYS.V_$SESSION TO {} {}", session.user(), failure::RDS_GRANT);
        let failover = match session.driver_name() {
            "thin" => Finding::fine("failover", "the thin driver has no transparent failover"),
            _ => Finding::note("failover", "can't check for transparent failover (TAF) without access to V$SESSION")
                .advice(advice.clone()),
        };
        let server = Finding::note("server", "can't check for pooled or shared servers without access to V$SESSION");
        return vec![failover, server.advice(advice)];
    };
    let row = rows.into_iter().next().unwrap_or_default();
    let failover = match text(&row, 0).as_deref().unwrap_or("NONE") {
        "NONE" => Finding::fine("failover", "no transparent failover, so the end of a session is reported as a loss"),
        kind => Finding::problem(
            "failover",
            format!("transparent failover is on ({kind}): it continues with another session, which has no locks"),
        )
        .advice("use a service without it (srvctl modify service … -failovertype NONE)"),
    };
    let server = match text(&row, 2).as_deref().unwrap_or("DEDICATED") {
        "POOLED" => Refusal::pooled_server().into_problem("server"),
        "SHARED" => Finding::warning(
            "server",
            "the servers are shared: each wait for a lock occupies one, so other queries may find none free",
        )
        .advice("use a dedicated server for locks (SERVER=DEDICATED)"),
        _ => Finding::fine("server", "each session has its own server"),
    };
    vec![failover, server]
}

async fn check_limits(session: &mut OracleSession, max_sessions: usize) -> Vec<Finding> {
    let Ok(rows) = session.query(statements::limits()).await else {
        return vec![Finding::note("profile", "can't read the limits of the user's profile")];
    };
    let limit = |name: &str| {
        let row = rows.iter().find(|row| text(row, 0).as_deref() == Some(name))?;
        // A value that is not a number is UNLIMITED.
        number(row, 1)
    };
    let connect_time = match limit("CONNECT_TIME") {
        Some(minutes) => Finding::warning(
            "connect time",
            format!("the profile ends each session after {minutes} minutes, and its locks are lost"),
        )
        .advice("give the user a profile with CONNECT_TIME UNLIMITED"),
        None => Finding::fine("connect time", "the profile doesn't limit the duration of sessions"),
    };
    let idle_time = match limit("IDLE_TIME") {
        Some(minutes) => Finding::fine(
            "idle time",
            format!("the profile ends sessions after {minutes} idle minutes; sessions with holds are never idle"),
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
    let work_limits =
        [("CPU_PER_SESSION", "CPU time"), ("LOGICAL_READS_PER_SESSION", "reads"), ("COMPOSITE_LIMIT", "work")];
    let limited =
        work_limits.iter().filter(|(name, _)| limit(name).is_some()).map(|(name, what)| format!("{what} ({name})"));
    let limited: Vec<_> = limited.collect();
    let work = if limited.is_empty() {
        Finding::fine("work", "the profile doesn't limit the work of sessions")
    } else {
        Finding::warning(
            "work",
            format!("the profile limits the {} per session; at the limit, its locks are lost", limited.join(" or ")),
        )
        .advice("give the user a profile in which these limits are UNLIMITED")
    };
    vec![connect_time, idle_time, sessions, work]
}

async fn check_character_set(session: &mut OracleSession) -> Finding {
    let rows = session.query(statements::character_set()).await.unwrap_or_default();
    match rows.first().and_then(|row| text(row, 0)) {
        Some(set) if set.contains("UTF8") => {
            Finding::fine("names", format!("the database supports all characters ({set})"))
        }
        Some(set) => Finding::warning(
            "names",
            format!("the database's character set ({set}) lacks some characters, so different names may become equal"),
        )
        .advice("use names in ASCII, or set names=strict"),
        None => Finding::note("names", "can't read the character set of the database"),
    }
}

/// Returns whether the token sequence is in the user's own schema.
fn user_owns_sequence(session: &OracleSession) -> bool {
    let owner = session.oracle().token_sequence.split_once('.').map(|(owner, _)| owner);
    // `owner` is in quotes. Oracle converts a user name to upper case, unless that name is quoted too.
    owner.is_none_or(|owner| owner == session.user() || owner.trim_matches('"') == session.user().to_uppercase())
}

/// Returns whether the sequence belongs to another user, who has granted no `ALTER` on it.
async fn lacks_alter_grant(session: &mut OracleSession) -> bool {
    let sequence = session.oracle().token_sequence.replace('"', "");
    // A login by the operating system has no user name to compare with the owner's.
    let is_foreign = session.oracle().user.is_some() && !user_owns_sequence(session);
    let Some((owner, name)) = sequence.split_once('.').filter(|_| is_foreign) else { return false };
    session.query(statements::alter_grants(owner, name)).await.is_ok_and(|grants| grants.is_empty())
}

async fn check_sequence(session: &mut OracleSession, can_create: bool, can_alter_any: bool) -> Result<Finding> {
    let sequence = session.oracle().token_sequence.clone();
    let note = |what: &str| Finding::note("tokens", format!("the sequence {sequence} {what}"));
    let can_detect_restore = matches!(tokens::open_time(session).await, Ok(Some(_)));
    let settings = match tokens::settings(session).await {
        Ok(Some(settings)) => settings,
        Err(error) => return Ok(note(&format!("can't be checked: {error}"))),
        Ok(None) if can_create => return Ok(note("is created with the first fencing token")),
        Ok(None) => {
            return Ok(note("is missing or not visible, so there are no tokens")
                .advice("ask an administrator to create it and grant SELECT on it, or GRANT CREATE SEQUENCE"));
        }
    };
    Ok(if let Some(refusal) = session.sequence_refusal(&settings).await? {
        refusal.into_problem("tokens")
    } else if can_detect_restore && !can_alter_any && lacks_alter_grant(session).await {
        // The tokens stop when the database is next opened.
        Refusal::unraisable(&sequence, session.user()).into_problem("tokens")
    } else if settings.increment > MAX_INCREMENT {
        let what = format!("the sequence {sequence} has a large increment, so tokens can run ahead of the clock");
        Finding::warning("tokens", what).advice(format!("ALTER SEQUENCE {sequence} INCREMENT BY 1"))
    } else if can_detect_restore {
        Finding::fine("tokens", "the sequence gives the fencing tokens in order")
    } else {
        note("can repeat tokens after a restore, which this user can't detect").advice(format!(
            "GRANT SELECT ON SYS.V_$CONTAINERS TO {} {}",
            session.user(),
            failure::RDS_GRANT
        ))
    })
}

async fn check_rights(session: &mut OracleSession, can_kill: bool) -> Finding {
    match session.query(statements::holders(Some("pilotman doctor"))).await {
        Ok(_) if can_kill => Finding::fine("rights", "the user can list lock holders and end their sessions"),
        Ok(_) => Finding::note("rights", "the user can't end sessions, so release --force fails")
            .advice(inspect::kill_advice(session.user())),
        Err(error) if failure::is_missing(&error) || failure::is_forbidden(&error) => {
            Finding::note("rights", "the user can't list lock holders, so status, list and release --force fail")
                .advice(inspect::view_advice(session.user()))
        }
        Err(error) => Finding::note("rights", format!("can't check whether the user can list lock holders: {error}")),
    }
}
