//! Tests that each `doctor` finding appears and disappears with its cause.

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, Primitive};
use pilotman_postgres::{Scope, TlsMode};
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::servers::postgres::{Encryption, Postgres as Cluster};

use crate::common::{
    Server, assert_error, client, eventually, locks, ms, options_for_port, session_options, unique, value,
};

async fn finding(options: pilotman_postgres::Postgres, code: &str) -> Finding {
    let findings = locks(options).diagnose().await.unwrap();
    findings.into_iter().find(|finding| finding.about == code).unwrap_or_else(|| panic!("nothing about {code}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn findings_appear_and_vanish_with_their_causes() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    let unprivileged = || options_for_port(server.port()).user("plain").password("x");
    // The SQL to run, then the code, severity and text of the expected finding.
    for (sql, code, severity, expected_text) in [
        ("select 1", "connections", Severity::Fine, "are left"),
        ("alter role plain connection limit 9", "connections", Severity::Warning, "max-sessions"),
        ("alter role plain connection limit -1", "connections", Severity::Fine, "are left"),
        ("select 1", "locks", Severity::Note, "room"),
        ("select 1", "vanished clients", Severity::Fine, "notices"),
        ("select 1", "failover", Severity::Note, "stop the old primary"),
        ("revoke create on schema public from public", "tokens", Severity::Note, "create sequence"),
        ("select 1", "records", Severity::Note, "lacks permission to create"),
        ("grant create on schema public to plain", "tokens", Severity::Fine, "may create"),
        ("select 1", "records", Severity::Fine, "may create"),
        ("create table pilotman_record(id text, name text)", "records", Severity::Warning, "set record-table"),
        (
            "alter table pilotman_record add token int8, add revision int8, add since timestamptz, add value bytea",
            "records",
            Severity::Note,
            "grant select, insert, update",
        ),
        ("grant select, insert on pilotman_record to plain", "records", Severity::Note, "lacks permission to use"),
        ("grant update on pilotman_record to plain", "records", Severity::Fine, "may use"),
        ("create table pilotman_fencing_token()", "tokens", Severity::Warning, "not a sequence"),
        ("drop table pilotman_fencing_token", "tokens", Severity::Fine, "may create"),
        ("create sequence pilotman_fencing_token", "tokens", Severity::Warning, "will fail"),
        ("grant usage on sequence pilotman_fencing_token to plain", "tokens", Severity::Problem, "not raise"),
        ("grant update on sequence pilotman_fencing_token to plain", "tokens", Severity::Fine, "raise"),
        ("alter sequence pilotman_fencing_token cache 20", "tokens", Severity::Warning, "cache 1"),
        ("alter sequence pilotman_fencing_token as integer cache 1", "tokens", Severity::Problem, "can repeat"),
        ("alter sequence pilotman_fencing_token as bigint no maxvalue", "tokens", Severity::Fine, "raise"),
        ("revoke usage on schema public from public, plain", "tokens", Severity::Warning, "usage on its schema"),
        ("grant usage on schema public to plain", "tokens", Severity::Fine, "raise"),
        ("revoke select on pg_stat_replication from public", "failover", Severity::Note, "pg_stat_replication"),
        ("revoke select on pg_locks from public", "locks", Severity::Warning, "semaphores"),
        ("grant select on pg_locks to plain", "locks", Severity::Note, "room"),
        ("drop schema public cascade", "tokens", Severity::Note, "schema is missing"),
        ("select 1", "records", Severity::Note, "schema is missing"),
    ] {
        admin.batch_execute(sql).await.unwrap();
        let finding = finding(unprivileged(), code).await;
        assert!(finding.severity == severity && finding.to_string().contains(expected_text), "{sql}: {finding}");
    }
    drop(standby);
    let in_transaction = finding(unprivileged().scope(Scope::Transaction), "vanished clients").await;
    assert_eq!(in_transaction.severity, Severity::Fine, "{in_transaction}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_that_equals_max_sessions_is_fine() {
    let (server, role) = (Server::get(), unique("limited"));
    let sql = format!("create role \"{role}\" login password 'x' connection limit 2");
    server.admin().await.batch_execute(&sql).await.unwrap();
    let sessions = session_options(|options| options.max_sessions = 2);
    let found = finding(server.options("limited").user(role).password("x").sessions(sessions), "connections").await;
    assert_eq!(found.severity, Severity::Fine, "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_limit_of_the_database_does_not_apply_to_superusers() {
    let server = Cluster::start(&[]).unwrap();
    server.sql("create role plain login password 'x';alter database postgres connection limit 9").unwrap();
    let options = || options_for_port(server.port());
    assert_eq!(finding(options(), "connections").await.severity, Severity::Fine);
    assert_eq!(finding(options().user("plain").password("x"), "connections").await.severity, Severity::Warning);
}

#[tokio::test(flavor = "multi_thread")]
async fn role_that_cannot_end_its_own_sessions_is_a_warning() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x';create role app;grant app to plain").await.unwrap();
    for (sql, is_reported) in [
        ("select 1", false),
        ("revoke execute on function pg_terminate_backend from public", true),
        ("grant execute on function pg_terminate_backend to app", false),
        ("alter role plain set role app", true),
        ("grant pg_signal_backend to app", true),
        ("grant pg_read_all_stats to app", false),
        ("alter role plain superuser", true),
    ] {
        admin.batch_execute(sql).await.unwrap();
        let findings = locks(options_for_port(server.port()).user("plain").password("x")).diagnose().await.unwrap();
        let found = findings.iter().find(|finding| finding.about == "silent sessions");
        assert_eq!(found.map(|found| found.severity), is_reported.then_some(Severity::Warning), "{sql}");
        assert!(found.is_none_or(|found| found.to_string().contains("pg_terminate_backend")), "{found:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_work_with_the_rights_that_the_doctor_asks_for() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let sql = "create role plain login password 'x';revoke all on schema public from public;create schema app;\
               create sequence app.tokens;grant usage on schema app to plain;\
               grant usage, update on sequence app.tokens to plain";
    admin.batch_execute(sql).await.unwrap();
    let options = || options_for_port(server.port()).user("plain").password("x").token_sequence("app.tokens").unwrap();
    assert_eq!(finding(options(), "tokens").await.severity, Severity::Fine);
    for scope in [Scope::Session, Scope::Transaction] {
        let locks = locks(options().scope(scope));
        locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_signal_backend_allows_breaking_locks_of_other_roles() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let sql = "create role holder login password 'x';create role breaker login password 'x';\
               grant pg_signal_backend to breaker";
    admin.batch_execute(sql).await.unwrap();
    let [holder, breaker] =
        ["holder", "breaker"].map(|role| locks(options_for_port(server.port()).user(role).password("x")));
    let guard = holder.mutex("m").acquire().await.unwrap();
    let inspection = breaker.inspect("m", Primitive::Mutex).await.unwrap();
    let owner = &inspection.holders[0].owner;
    assert!(owner.starts_with("pid ") && !owner.contains("server's host"), "the server hides the address: {owner}");
    assert!(owner.contains(" of the database server"), "{owner}");
    assert_eq!(inspection.holders[0].since, None);
    assert_eq!(
        holder.inspect("m", Primitive::Mutex).await.unwrap().holders[0].since,
        None,
        "the server doesn't record when a lock was acquired"
    );
    assert_eq!(breaker.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    guard.lost().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn vanished_clients_are_a_warning_only_for_waits_without_notices_before_version_14() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let version: u32 = value(&admin, "show server_version_num").await.unwrap().parse().unwrap();
    let severity = async |scope| {
        finding(options_for_port(server.port()).user("plain").password("x").scope(scope), "vanished clients")
            .await
            .severity
    };
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    assert_eq!(severity(Scope::Session).await, Severity::Fine);
    admin.batch_execute("revoke all on language plpgsql from public").await.unwrap();
    assert_eq!(severity(Scope::Session).await, if version < 140_000 { Severity::Warning } else { Severity::Fine });
    assert_eq!(severity(Scope::Transaction).await, Severity::Fine);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_defaults_to_postgres() {
    if std::env::var_os("USER").is_some() {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test.arg("user_defaults_to_postgres").env_remove("USER").env("LOGNAME", "other").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        return;
    }
    let server = Cluster::start(&[]).unwrap();
    server.sql("create role postgres login password 'x'").unwrap();
    let options = pilotman_postgres::Postgres::host(format!("127.0.0.1:{}", server.port())).unwrap().password("x");
    assert_eq!(finding(options.clone(), "user").await.severity, Severity::Problem);
    for options in [options.clone().user("postgres"), options.database("postgres")] {
        assert!(locks(options).diagnose().await.unwrap().iter().all(|finding| finding.about != "user"));
    }
}

/// Each finding, what triggers it, and what clears it. Some are tested in the other modules.
const TESTED_FINDINGS: [(&str, &str, &str); 13] = [
    ("commits", "a commit has waited for a synchronous standby for the operation timeout", "the standby is back"),
    ("connections", "alter role … connection limit 9", "connection limit -1"),
    ("environment", "PGUSER is set, but no user is", "the user is set"),
    ("failover", "always reported, with or without a standby", "never"),
    ("locks", "no permission to run the lock functions or to read pg_locks (otherwise it is a note)", "the grant"),
    ("pooler", "PgBouncer in transaction mode, or pooler=session", "a direct connection"),
    ("read-only", "the server has default_transaction_read_only=on", "only the role or the URL has it"),
    ("records", "no permission to use or create the record table, or wrong columns", "grants as advised"),
    ("silent sessions", "no permission to run pg_terminate_backend, or a switch of roles", "grants as advised"),
    ("tls", "ca-file with sslmode=prefer", "verify-ca with ca-file"),
    ("tokens", "no permission to use, raise or create the sequence", "grants as advised"),
    ("vanished clients", "PostgreSQL 12 without permission to use PL/pgSQL", "the grant, or PostgreSQL 14 or newer"),
    ("waits", "no permission to use PL/pgSQL or pg_locks", "the grant"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor"], &TESTED_FINDINGS);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_synchronous_standby_is_a_warning() {
    let server = Cluster::start(&[]).unwrap();
    let _standby = server.standby(&[]).unwrap();
    let (port, admin) = (server.port(), client(server.port()).await);
    // On PostgreSQL 12, a standby counts as synchronous only after it has flushed something.
    admin.batch_execute("create table written()").await.unwrap();
    for (names, is_missing) in [("absent", true), ("*", false), ("ANY 2 (*)", true), ("", false)] {
        admin.batch_execute(&format!("alter system set synchronous_standby_names='{names}'")).await.unwrap();
        admin.batch_execute("select pg_reload_conf()").await.unwrap();
        let severity = if is_missing { Severity::Warning } else { Severity::Fine };
        eventually(names, || async { finding(options_for_port(port), "tokens").await.severity == severity }).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_transaction_scoped_holds_report_a_start_time() {
    let server = Cluster::start(&[]).unwrap();
    let (locks, user) = (locks(options_for_port(server.port()).scope(Scope::Transaction)), client(server.port()).await);
    user.batch_execute("select pg_advisory_lock(255)").await.unwrap();
    user.batch_execute("begin").await.unwrap();
    assert_eq!(locks.inspect("00000000000000ff", Primitive::Mutex).await.unwrap().holders[0].since, None);
    let guard = locks.mutex("m").acquire().await.unwrap();
    let has_start = || async { locks.inspect("m", Primitive::Mutex).await.unwrap().holders[0].since.is_some() };
    eventually("the start is shown", has_start).await;
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_ends_only_the_holders_that_were_shown() {
    let (server, name) = (Server::get(), unique("shown"));
    let [first, second, breaker] = [(); 3].map(|()| locks(server.options("shown")));
    let first = first.rw_lock(&name).read().await.unwrap();
    let shown = breaker.inspect(&name, Primitive::Read).await.unwrap().holders;
    let second = second.rw_lock(&name).read().await.unwrap();
    assert_eq!(breaker.force_release_of(&name, Primitive::Read, &shown).await.unwrap(), shown);
    first.lost().await;
    second.ensure_held().unwrap();
}

/// The server replaces non-ASCII bytes in `application_name`: with question marks up to version 15, and with escapes in
/// later versions.
#[tokio::test(flavor = "multi_thread")]
async fn holder_with_a_non_ascii_application_name_is_recognized() {
    let server = Server::get();
    let locks = locks(server.options("büro"));
    let guard = locks.mutex(unique("escaped")).acquire().await.unwrap();
    let holders = locks.inspect(guard.name(), Primitive::Mutex).await.unwrap().holders;
    assert!(!holders[0].owner.contains("perhaps"), "{holders:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts its own server"]
async fn revoked_default_grants_and_an_unused_ca_are_reported() {
    let server = Cluster::start_with(Encryption::Optional, &[]).unwrap();
    let (admin, ca) = (client(server.port()).await, std::fs::read(server.certificates().unwrap().ca).unwrap());
    admin.batch_execute("create role plain login password 'x'").await.unwrap();
    let severities = async |tls| {
        let options = options_for_port(server.port()).user("plain").password("x").ca(&ca).tls(tls);
        let findings = locks(options).diagnose().await.unwrap();
        ["locks", "waits", "tls"]
            .map(|code| findings.iter().find(|found| found.about == code).map(|found| found.severity))
    };
    assert_eq!(severities(TlsMode::VerifyCa).await, [Some(Severity::Note), None, None]);
    let sql =
        "revoke all on function pg_try_advisory_lock(int8) from public;revoke all on language plpgsql from public";
    admin.batch_execute(sql).await.unwrap();
    assert_eq!(severities(TlsMode::Prefer).await, [Severity::Problem, Severity::Warning, Severity::Warning].map(Some));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_role_is_advised_of_the_grants_that_it_needs() {
    let server = Cluster::start(&[]).unwrap();
    let run = async |options| locks(options).mutex("m").job().at_least(ms(1)).run(async |_| ()).await.map(drop);
    run(options_for_port(server.port())).await.unwrap();
    let sql = "create role second login password 'x';revoke all on schema public from public;\
               grant create on schema public to second";
    server.sql(sql).unwrap();
    let second = || options_for_port(server.port()).user("second").password("x");
    for grant in [
        "grant usage on schema public to",
        r#"grant usage, update on sequence "public"."pilotman_fencing_token" to"#,
        "grant select, insert, update on table pilotman_record to",
    ] {
        assert_error(&run(second()).await.unwrap_err(), ErrorKind::Misconfigured, &[grant]);
        server.sql(&format!("{grant} second")).unwrap();
    }
    run(second()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn row_level_security_without_a_policy_for_the_role_is_reported() {
    let server = Cluster::start(&[]).unwrap();
    let run = async |options| locks(options).mutex("m").job().at_least(ms(1)).run(async |_| ()).await.map(drop);
    run(options_for_port(server.port())).await.unwrap();
    let sql = "create role second login password 'x';grant all on pilotman_record,pilotman_fencing_token to second;\
               alter table pilotman_record enable row level security;\
               create policy other on pilotman_record to pg_monitor using(true)";
    server.sql(sql).unwrap();
    let second = || options_for_port(server.port()).user("second").password("x");
    assert_error(&run(second()).await.unwrap_err(), ErrorKind::Misconfigured, &["create a policy"]);
    let found = finding(second(), "records").await;
    assert!(found.to_string().contains("row-level security"), "{found}");
    assert_eq!(finding(options_for_port(server.port()), "records").await.severity, Severity::Fine, "the owner");
    for role in ["second", "public"] {
        server.sql(&format!("alter policy other on pilotman_record to {role}")).unwrap();
        assert_eq!(finding(second(), "records").await.severity, Severity::Fine, "{role}");
        run(second()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn name_without_a_schema_is_checked_along_the_search_path() {
    let (server, sequence) = (Server::get(), unique("Path"));
    let sql = format!("create sequence public.\"{sequence}\" cache 20");
    server.admin().await.batch_execute(&sql).await.unwrap();
    let options = server.options("path").options("-c search_path=information_schema,public");
    let found = finding(options.token_sequence(sequence).unwrap(), "tokens").await;
    assert!(found.to_string().contains("cache 1"), "{found}");
}
