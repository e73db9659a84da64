//! Checks that a database is configured safely for locks. It changes nothing.

use std::time::Duration;

use pilotman_connect::Host;
use pilotman_core::backend::Finding;
use pilotman_core::{ErrorKind, Result};
use pilotman_session::unstable::SessionOptionsExt;
use pilotman_session::unstable::server_state::STUCK_COMMIT;
use pilotman_session::unstable::table::{LACKS_STANDBY_QUERY, MISSING_STANDBY_ADVICE};
use pilotman_session::{Attempted, Session};
use tokio_postgres::error::SqlState;

use crate::failure;
use crate::key::PostgresKey;
use crate::options::{DEFAULT_PORT, Postgres, Scope, TlsMode};
use crate::request::{Mode, PostgresRequest};
use crate::session::PostgresSession;
use crate::tls::TlsOrigin;
use crate::tokens::{self, FITS_CLOCK, IS_INCREASING};

/// Queries the numbers of free and total connections, the size of the lock table, and
/// `client_connection_check_interval`. The last two columns say whether the role may use PL/pgSQL and `pg_sleep`, and
/// whether it may read `pg_locks`. A wait needs all three to renew its snapshot (see `waiting.rs`).
const SETTINGS_QUERY: &str = "select least(\
                          pg_catalog.current_setting('max_connections')::int8\
                          -pg_catalog.current_setting('superuser_reserved_connections')::int8\
                          -coalesce(pg_catalog.current_setting('reserved_connections',true)::int8,0)\
                          -(select sum(numbackends) from pg_catalog.pg_stat_database),\
                          (select rolconnlimit-(select count(*) from pg_catalog.pg_stat_activity where usename=session_user) \
                          from pg_catalog.pg_roles where rolname=session_user and rolconnlimit>=0 and not rolsuper),\
                          (select datconnlimit-numbackends from pg_catalog.pg_database d \
                          join pg_catalog.pg_stat_database s on s.datid=d.oid \
                          where d.datname=pg_catalog.current_database() and datconnlimit>=0 \
                          and not (select rolsuper from pg_catalog.pg_roles where rolname=session_user)))::int8,\
                        pg_catalog.current_setting('max_connections')::int8,\
                        pg_catalog.current_setting('max_locks_per_transaction')::int8*\
                          (pg_catalog.current_setting('max_connections')::int8\
                          +pg_catalog.current_setting('max_prepared_transactions')::int8),\
                        coalesce(pg_catalog.current_setting('client_connection_check_interval',true),''),\
                        (select pg_catalog.has_language_privilege(oid,'USAGE') from pg_catalog.pg_language \
                        where lanname='plpgsql') \
                        and pg_catalog.has_function_privilege('pg_catalog.pg_sleep(float8)','EXECUTE'),\
                        pg_catalog.has_table_privilege('pg_catalog.pg_locks','SELECT')";

/// Queries whether the role may end its own sessions. `pg_terminate_backend` has a second parameter from version 14 on.
/// A session that has switched roles needs further privileges to find and end the sessions of its login role.
const MAY_TERMINATE_QUERY: &str = "select pg_catalog.has_function_privilege(coalesce(\
                                     pg_catalog.to_regprocedure('pg_catalog.pg_terminate_backend(int4,int8)'),\
                                     pg_catalog.to_regprocedure('pg_catalog.pg_terminate_backend(int4)'))::oid,\
                                     'EXECUTE') \
                                   and (pg_catalog.pg_has_role(session_user,'USAGE') \
                                     or pg_catalog.pg_has_role('pg_read_all_stats','USAGE') \
                                     and pg_catalog.pg_has_role('pg_signal_backend','USAGE') \
                                     and not (select rolsuper from pg_catalog.pg_roles where rolname=session_user))";

const STANDBYS_QUERY: &str = "select count(*) from pg_catalog.pg_stat_replication";

/// Builds a query for the role's privileges on the token sequence. The query returns one of:
///
/// - `raise`: the role can use and update the sequence.
/// - `use`: the role can use the sequence, but not update it.
/// - `nothing`: the role has no access.
/// - `make`: the sequence doesn't exist, and the role can create it.
/// - `missing`: the sequence doesn't exist, and the role can't create it.
/// - `other`: a table or another kind of relation has the sequence's name.
/// - `invalid`: the sequence's values don't always increase.
/// - `small`: the sequence's maximum is too low for clock-based tokens.
fn privileges_query(postgres: &Postgres) -> String {
    let (schema, name) = schema_and_name(&postgres.token_sequence);
    format!(
        "select coalesce((select case \
           when not pg_catalog.has_schema_privilege(n.oid,'USAGE') then 'nothing' \
           when c.oid is null then case when pg_catalog.has_schema_privilege(n.oid,'CREATE') then 'make' end \
           when c.relkind<>'S' then 'other' \
           when not pg_catalog.has_sequence_privilege(c.oid,'USAGE,UPDATE') then 'nothing' \
           when not ({IS_INCREASING}) then 'invalid' when not ({FITS_CLOCK}) then 'small' \
           when pg_catalog.has_sequence_privilege(c.oid,'UPDATE') then 'raise' else 'use' end \
         from pg_catalog.pg_namespace n left join pg_catalog.pg_class c \
           on c.relnamespace=n.oid and c.relname={name} \
         left join pg_catalog.pg_sequence on seqrelid=c.oid where n.nspname={schema}),'missing')"
    )
}

/// Builds a query for the role's privileges on the record table. The query returns `use`, `nothing`, `make`,
/// `missing` or `other`, with the same meanings as for the sequence. It returns `hidden` if row-level security applies
/// to the role, and no policy admits the role.
fn record_privileges_query(postgres: &Postgres) -> String {
    let (schema, name) = schema_and_name(&postgres.record_table);
    // Check each privilege separately: given a list, `has_table_privilege` is true if the role has any one of them.
    format!(
        "select coalesce((select case \
           when not pg_catalog.has_schema_privilege(n.oid,'USAGE') then 'nothing' \
           when c.oid is null then case when pg_catalog.has_schema_privilege(n.oid,'CREATE') then 'make' end \
           when (select count(*) from pg_catalog.pg_attribute where attrelid=c.oid \
             and attname in('id','name','token','revision','since','value'))<6 then 'other' \
           when pg_catalog.row_security_active(c.oid) and not exists(\
             select from pg_catalog.pg_policy,pg_catalog.unnest(polroles) r where polrelid=c.oid and polpermissive \
             and case when r=0 then true else pg_catalog.pg_has_role(r,'USAGE') end) then 'hidden' \
           when pg_catalog.has_table_privilege(c.oid,'SELECT') and pg_catalog.has_table_privilege(c.oid,'INSERT') \
             and pg_catalog.has_table_privilege(c.oid,'UPDATE') then 'use' else 'nothing' end \
         from pg_catalog.pg_namespace n left join pg_catalog.pg_class c \
           on c.relnamespace=n.oid and c.relname={name} where n.nspname={schema}),'missing')"
    )
}

/// Returns SQL expressions for the two parts of `name` or `schema.name`.
fn schema_and_name(object: &str) -> (String, String) {
    let quoted = |part: &str| format!("'{}'", part.replace('\'', "''"));
    match object.split_once('.') {
        Some((schema, name)) => (quoted(schema), quoted(name)),
        None => {
            // An existing object may be in any schema of the search path. A new one goes into the first.
            let name = quoted(object);
            let schema = format!(
                "coalesce((select nspname from pg_catalog.pg_namespace where oid=(select relnamespace from \
                 pg_catalog.pg_class where oid=pg_catalog.to_regclass(pg_catalog.quote_ident({name})))),\
                 pg_catalog.current_schema())"
            );
            (schema, name)
        }
    }
}

/// Returns the value of a query, or `None` if the role lacks permission to run it.
async fn query_if_permitted(session: &PostgresSession, sql: &str) -> Result<Option<String>> {
    match session.query_value(sql).await {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => Ok(None),
        value => value.map_err(failure::statement_error),
    }
}

/// Returns the findings for the database of this session.
pub(crate) async fn diagnose(session: &mut PostgresSession) -> Result<Vec<Finding>> {
    let messages = session.query(SETTINGS_QUERY).await.map_err(failure::statement_error)?;
    let rights =
        session.query_value(&privileges_query(&session.connector.postgres)).await.map_err(failure::statement_error)?;
    let record_rights = query_if_permitted(session, &record_privileges_query(&session.connector.postgres)).await?;
    let schema_problems = session.schema_problems().await?;
    let standbys = query_if_permitted(session, STANDBYS_QUERY).await?;
    let lacks_standby = query_if_permitted(session, LACKS_STANDBY_QUERY).await?;
    let may_terminate = query_if_permitted(session, MAY_TERMINATE_QUERY).await?;
    session.check_server(Duration::ZERO, "").await;
    // This test comes last, because it makes a pooler in statement mode close the connection.
    let lock_test = test_lock(session).await;
    let row = crate::statements::first_row(&messages);
    let text = |index: usize| row.and_then(|row| row.get(index)).unwrap_or_default().to_owned();
    let number = |index: usize| text(index).parse::<i64>().unwrap_or(0);
    let postgres = &session.connector.postgres;
    let mut findings = vec![pooler_finding(postgres.scope, session.identity.is_pooled())];
    // This session is one of the client's own, so its connection counts as available.
    let available = (number(0) + 1).max(0);
    let max_connections = number(1);
    let max_sessions = i64::try_from(postgres.sessions.max_sessions).unwrap_or(i64::MAX);
    findings.push(if available < max_sessions {
        Finding::warning(
            "connections",
            format!(
                "{available} of the server's {max_connections} connections are left for this role, but this client \
                 may open {max_sessions} sessions"
            ),
        )
        .advice("allow fewer sessions with max-sessions, or more connections at the server")
    } else {
        Finding::fine("connections", format!("{available} of the server's {max_connections} connections are left"))
    });
    findings.push(match lock_test {
        Ok(()) if text(5) != "t" => {
            Finding::warning("locks", "the role lacks permission to read pg_locks, so semaphores, status and list fail")
                .advice("grant select on pg_locks to this role")
        }
        Ok(()) => Finding::note("locks", format!("the server has room for about {} locks of all kinds", number(2))),
        Err(error) if error.kind() == ErrorKind::Misconfigured => Finding::problem("locks", error.to_string()),
        Err(error) => return Err(error),
    });
    let has_plain_waits = postgres.scope == Scope::Session && (text(4) != "t" || text(5) != "t");
    if has_plain_waits {
        findings.push(
            Finding::warning(
                "waits",
                "the role lacks permission to use PL/pgSQL, pg_locks or pg_sleep, so a waiter blocks VACUUM and \
                 CREATE INDEX CONCURRENTLY",
            )
            .advice("grant usage on language plpgsql, select on pg_locks and execute on pg_sleep to this role"),
        );
    }
    // Behind a pooler, the client never ends a session.
    if !session.identity.is_pooled() && may_terminate.as_deref() == Some("f") {
        findings.push(
            Finding::warning(
                "silent sessions",
                "the role lacks permission to end its own sessions, so a session that stops answering keeps its locks \
                 until the server notices that the connection is gone",
            )
            .advice(
                "grant execute on function pg_terminate_backend to this role; if its sessions switch roles, also \
                 grant pg_read_all_stats and pg_signal_backend, and don't log in as a superuser",
            ),
        );
    }
    if postgres.tls == TlsMode::Prefer && postgres.certificates.authorities.is_some() {
        findings.push(
            Finding::warning("tls", "ca-file has no effect, because sslmode=prefer checks no certificate")
                .advice("set sslmode=verify-full or verify-ca"),
        );
    }
    findings.extend(environment_finding(postgres));
    findings.push(match text(3).as_str() {
        _ if session.identity.is_pooled() => Finding::note(
            "vanished clients",
            "the locks of a client whose machine vanishes stay until the pooler notices, by default after over 2 hours",
        )
        .advice(format!(
            "set tcp_keepidle, tcp_keepintvl and tcp_keepcnt at the pooler, so that it gives up after {:?} or more",
            postgres.sessions.silence_times().server_timeout()
        )),
        // Other waits send notices, and the server notices when it can't deliver them.
        "" | "0" if has_plain_waits => Finding::warning(
            "vanished clients",
            "the server doesn't notice that the client of a waiting session has vanished, until the wait ends",
        )
        .advice("grant the permissions for waits, or use PostgreSQL 14 or newer with client_connection_check_interval"),
        _ => Finding::fine("vanished clients", "the server notices clients that vanish"),
    });
    let sequence = match lacks_standby.as_deref() {
        Some("t") => Finding::warning("tokens", "a synchronous standby is missing: fencing tokens will hang or fail")
            .advice(MISSING_STANDBY_ADVICE),
        _ => sequence_finding(&postgres.quoted_sequence(), rights.as_deref().unwrap_or_default()),
    };
    findings.push(session.connector.sequence.tokens.finding(sequence));
    findings.push(record_finding(&postgres.quoted_record_table(), record_rights.as_deref().unwrap_or_default()));
    findings.push(match standbys.as_deref() {
        None => Finding::note("failover", "the role can't see the standbys; after a failover all locks are free")
            .advice("grant select on pg_stat_replication to this role"),
        Some("0") => Finding::note("failover", "no standby is connected: the locks end with this server"),
        _ => Finding::note(
            "failover",
            "locks are not replicated: after a failover all are free, while holders on the old primary continue until \
             it stops",
        )
        .advice("stop the old primary before the new one is promoted"),
    });
    findings.extend(server_findings(session));
    findings.extend(postgres.database_problem());
    findings.extend(schema_problems);
    Ok(findings)
}

/// Returns the refusals for the server's state.
fn server_findings(session: &PostgresSession) -> Vec<Finding> {
    let mut findings = Vec::new();
    if session.server.is_read_only() {
        let what = failure::describe_read_only(&session.host);
        findings.push(Finding::problem("read-only", what).advice(failure::READ_ONLY_ADVICE));
    }
    if session.server.has_stuck_commit() {
        findings.push(Finding::problem("commits", STUCK_COMMIT).advice(MISSING_STANDBY_ADVICE));
    }
    findings
}

/// Acquires and releases a lock with a random key.
async fn test_lock(session: &mut PostgresSession) -> Result<()> {
    let key = PostgresKey::Big(session.connector.environment.random().cast_signed());
    let request = PostgresRequest { key, mode: Mode::Exclusive, wants_token: false, scope: session.scope() };
    if let Attempted::Granted(granted) = session.try_lock(&request, &[]).await? {
        session.unlock(&[(request, granted.cookie)]).await.inspect_err(|_| session.mark_lost())?;
    }
    Ok(())
}

/// Warns of libpq environment variables that this client ignores, but that `psql` would apply to the same URL.
fn environment_finding(postgres: &Postgres) -> Option<Finding> {
    let has_default_port = |host: &Host| match host {
        Host::Tcp(_, port) => *port == DEFAULT_PORT,
        Host::Unix(path) => path.ends_with(&format!(".{DEFAULT_PORT}")),
    };
    let names_other_port = std::env::var("PGPORT").is_ok_and(|port| port.parse() != Ok(DEFAULT_PORT));
    let variables = [
        ("PGPORT", names_other_port && postgres.hosts.iter().any(has_default_port)),
        ("PGSSLROOTCERT", postgres.tls_origin != TlsOrigin::Variable && postgres.certificates.authorities.is_none()),
        ("PGUSER", postgres.user.is_none()),
        ("PGTARGETSESSIONATTRS", !postgres.skips_read_only),
    ];
    let ignored: Vec<_> = variables
        .into_iter()
        .filter(|(name, is_at_default)| *is_at_default && std::env::var_os(name).is_some_and(|value| !value.is_empty()))
        .map(|(name, _)| name)
        .collect();
    (!ignored.is_empty()).then(|| {
        Finding::warning("environment", format!("unlike psql, this client ignores {}", ignored.join(", ")))
            .advice("put these settings in the URL")
    })
}

/// Returns the finding about the record table. A missing privilege is only a note, because locks need no records.
fn record_finding(table: &str, rights: &str) -> Finding {
    let grant = format!("grant select, insert, update on table {table} to this role");
    match rights {
        "use" => Finding::fine("records", "the role may use the table of elections and jobs"),
        "make" => Finding::fine("records", "the role may create the table of elections and jobs"),
        "other" => {
            Finding::warning("records", format!("{table} is not a record table, so elections and jobs will fail"))
                .advice("set record-table to another name")
        }
        "hidden" => {
            Finding::note("records", "elections and jobs will fail: row-level security hides their table's rows")
                .advice(failure::ROW_SECURITY_ADVICE)
        }
        "nothing" => {
            Finding::note("records", "elections and jobs will fail: the role lacks permission to use their table")
                .advice(format!("{grant}, and usage on its schema"))
        }
        _ => Finding::note(
            "records",
            "elections and jobs will fail: the role lacks permission to create their table, or its schema is missing",
        )
        .advice(format!("run one job as a role that may create it, and {grant}")),
    }
}

fn pooler_finding(scope: Scope, is_pooled: bool) -> Finding {
    match (scope, is_pooled) {
        (Scope::Session, false) => {
            Finding::fine("pooler", "the server itself serves each session; no pooler gives it to others")
        }
        (Scope::Session, true) => Finding::note(
            "pooler",
            "the server is behind a pooler, and the options claim that it gives each connection a session of its own \
             (pooler=session); the client can check that only in part",
        )
        .advice("check that it has pool_mode=session for this database and user"),
        (_, true) => Finding::warning("pooler", "each hold occupies one of the pooler's sessions until its release")
            .advice("give these locks their own user or database, and so their own pool; or set scope=lease"),
        (_, false) => {
            Finding::note("pooler", "each hold has its own transaction and session, which is safe behind a pooler")
        }
    }
}

fn sequence_finding(sequence: &str, rights: &str) -> Finding {
    let grant = format!("grant usage, update on sequence {sequence} to this role");
    match rights {
        "raise" => Finding::fine("tokens", "the role may use and raise the sequence of the fencing tokens"),
        "make" => Finding::fine("tokens", "the role may create the sequence of the fencing tokens"),
        "use" => tokens::no_update_right(sequence),
        "other" => Finding::warning("tokens", format!("{sequence} is not a sequence, so token requests will fail"))
            .advice("set token-sequence to another name"),
        "invalid" => {
            Finding::warning("tokens", "the sequence doesn't keep fencing tokens in order, so token requests will fail")
                .advice(format!("run: alter sequence {sequence} increment 1 minvalue 0 cache 1 no cycle"))
        }
        "small" => tokens::too_small(sequence),
        "nothing" => Finding::warning(
            "tokens",
            "the role lacks permission to use the token sequence, so token requests will fail",
        )
        .advice(format!("{grant}, and usage on its schema")),
        _ => {
            Finding::note("tokens", "the role lacks permission to create the token sequence, or its schema is missing")
                .advice(format!("let an administrator create it (create sequence {sequence}), and {grant}"))
        }
    }
}
