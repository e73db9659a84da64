//! Tests that each `doctor` finding appears and disappears with its cause.

use pilotman_core::Locks;
use pilotman_core::backend::{Finding, Severity};
use pilotman_mysql::MySql;
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE, Flavour, LOCKER, MySql as Server, PASSWORD};

use crate::common::{
    SqlSession, flavours, locks, locks_in_scope, locks_with, mariadb, mysql, options, server_ports, unique,
};

pub(crate) async fn finding(locks: &Locks, code: &str) -> Finding {
    let findings = locks.diagnose().await.unwrap();
    findings.into_iter().find(|finding| finding.about == code).unwrap_or_else(|| panic!("nothing about {code}"))
}

#[tokio::test]
async fn findings_appear_and_disappear_with_their_causes() {
    for flavour in flavours() {
        let server = Server::start(flavour, &[]).unwrap();
        let long_lived = locks(server.port());
        long_lived.check().await.unwrap();
        let privilege = if flavour == Flavour::MariaDb { "CONNECTION ADMIN" } else { "CONNECTION_ADMIN" };
        let (grant, revoke) =
            (format!("GRANT {privilege} ON *.* TO locker"), format!("REVOKE {privilege} ON *.* FROM locker"));
        // The SQL to run, then the code, severity and text of the expected finding.
        for (sql, code, severity, expected_text) in [
            ("SELECT 1", "connections", Severity::Fine, "connections left"),
            ("SET GLOBAL max_connections=40", "connections", Severity::Warning, "max-sessions"),
            ("SET GLOBAL max_connections=200", "connections", Severity::Fine, "connections left"),
            ("SET GLOBAL wait_timeout=5", "idle sessions", Severity::Fine, "these sessions are kept"),
            ("SELECT 1", "rights", Severity::Note, "of the same user"),
            (&grant, "rights", Severity::Fine, "of other users"),
            (&revoke, "rights", Severity::Note, "of the same user"),
            ("SET GLOBAL innodb_flush_log_at_trx_commit=2", "tokens", Severity::Note, "may lose"),
            ("SET GLOBAL innodb_flush_log_at_trx_commit=1", "tokens", Severity::Fine, "durable"),
            (
                "REVOKE ALL ON locks.* FROM locker; GRANT SELECT ON locks.* TO locker",
                "tokens",
                Severity::Note,
                "no fencing tokens",
            ),
            ("GRANT SELECT, INSERT, UPDATE, CREATE ON locks.* TO locker", "tokens", Severity::Fine, "durable"),
            ("SET GLOBAL read_only=1", "primary", Severity::Problem, "connect to the primary"),
            ("SET GLOBAL read_only=0", "primary", Severity::Fine, "accepts writes"),
            ("SELECT 1", "failover", Severity::Note, "end with this server"),
        ] {
            server.sql(sql).unwrap();
            // A session keeps the permissions that it started with, and a read-only server refuses new sessions.
            let fresh = locks(server.port());
            let finding = finding(if code == "primary" { &long_lived } else { &fresh }, code).await;
            assert!(
                finding.severity == severity && finding.to_string().contains(expected_text),
                "{flavour:?}, {sql}: {finding}"
            );
        }
        if flavour == Flavour::MySql {
            server.sql("INSTALL PLUGIN group_replication SONAME 'group_replication.so'").unwrap();
            for (single_primary, severity) in [("ON", Severity::Note), ("OFF", Severity::Warning)] {
                server.sql(&format!("SET GLOBAL group_replication_single_primary_mode={single_primary}")).unwrap();
                assert_eq!(finding(&long_lived, "failover").await.severity, severity);
            }
        }
        for (trusts, severity) in [(true, Severity::Note), (false, Severity::Fine)] {
            let locks = locks_with(options(server.port()).trust_proxy(trusts));
            assert_eq!(finding(&locks, "proxy").await.severity, severity);
        }
    }
}

#[tokio::test]
async fn missing_database_is_not_blamed_on_the_token_table() {
    let mysql = MySql::host(format!("127.0.0.1:{}", mariadb())).unwrap().user(LOCKER).password(PASSWORD);
    let found = finding(&locks_with(mysql), "tokens").await.to_string();
    assert!(found.contains("add a database") && !found.contains("CREATE TABLE"), "{found}");
}

#[tokio::test]
async fn token_table_in_a_missing_database_is_reported() {
    for port in server_ports() {
        for database in ["nowhere", DATABASE] {
            let table = format!("{database}.{}", unique("missing"));
            let admin = locks_with(options(port).user(ADMIN).password(ADMIN_PASSWORD).token_table(table).unwrap());
            let found = finding(&admin, "tokens").await.to_string();
            assert_eq!(found.contains("there are no fencing tokens"), database != DATABASE, "{found}");
            assert!(!found.contains("CREATE TABLE"), "{found}");
        }
    }
}

#[tokio::test]
#[ignore = "long: starts its own servers"]
async fn findings_name_their_real_cause() {
    let mut mismatches = Vec::new();
    for flavour in flavours() {
        let server = Server::start(flavour, &["--server-id=7", "--innodb-flush-log-at-trx-commit=1"]).unwrap();
        let port = server.port();
        // The test starts only the replica's SQL thread, so the replica never connects to this source.
        let replicate = match flavour {
            Flavour::MariaDb => format!("CHANGE MASTER TO MASTER_HOST='127.0.0.1', MASTER_PORT={port}"),
            Flavour::MySql => format!(
                "GRANT REPLICATION CLIENT ON *.* TO locker; \
                 CHANGE REPLICATION SOURCE TO SOURCE_HOST='127.0.0.1', SOURCE_PORT={port}"
            ),
        };
        server.sql(&replicate).unwrap();
        let create_table = "CREATE TABLE locks.pilotman_fencing_token (name VARBINARY(256) PRIMARY KEY) ENGINE=MEMORY";
        let mut steps = vec![
            ("START REPLICA SQL_THREAD", "primary", Severity::Warning, "replicates"),
            ("STOP REPLICA", "primary", Severity::Fine, "accepts writes"),
            ("ALTER USER locker WITH MAX_USER_CONNECTIONS 30", "connections", Severity::Warning, "limited to 30"),
            ("REVOKE SELECT ON locks.* FROM locker", "tokens", Severity::Note, "SELECT command denied"),
            ("GRANT SELECT ON locks.* TO locker", "tokens", Severity::Fine, "durable"),
            ("SET GLOBAL max_prepared_stmt_count=0", "tokens", Severity::Note, "can't check"),
            (create_table, "tokens", Severity::Note, "Unknown column"),
            ("ALTER TABLE locks.pilotman_fencing_token ADD token BIGINT", "tokens", Severity::Note, "may lose"),
            ("ALTER TABLE locks.pilotman_fencing_token ENGINE=InnoDB", "tokens", Severity::Fine, "durable"),
            ("SELECT 1", "vanished clients", Severity::Note, "keepalive"),
        ];
        if flavour == Flavour::MariaDb {
            steps.push(("SET GLOBAL tcp_keepalive_time=30", "vanished clients", Severity::Fine, "30 s"));
        }
        for (sql, code, severity, text) in steps {
            server.sql(sql).unwrap();
            let found = locks(port).diagnose().await.unwrap().into_iter().find(|found| found.about == code);
            if !found.as_ref().is_some_and(|found| found.severity == severity && found.what.contains(text)) {
                mismatches.push(format!("{flavour:?}, {sql}: {found:?}"));
            }
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[tokio::test]
async fn token_column_that_is_too_small_is_reported() {
    for port in server_ports() {
        let (table, mut session) = (unique("small"), SqlSession::user(port).await);
        let locks = locks_with(options(port).token_table(&table).unwrap());
        session.value(&format!("CREATE TABLE `{table}` (name VARBINARY(256) PRIMARY KEY, token BIGINT)")).await;
        for (column_type, is_reported) in [("INT UNSIGNED", true), ("BIGINT", false), ("DECIMAL(20)", false)] {
            session.value(&format!("ALTER TABLE `{table}` MODIFY token {column_type}")).await;
            let found = finding(&locks, "tokens").await.to_string();
            assert_eq!(found.contains("too small"), is_reported, "{column_type}: {found}");
        }
    }
}

#[tokio::test]
async fn token_table_that_would_refuse_a_write_is_reported() {
    for port in server_ports() {
        let (table, mut session) = (unique("flawed"), SqlSession::user(port).await);
        let locks = locks_with(options(port).token_table(&table).unwrap());
        session.value(&format!("CREATE TABLE `{table}` (name VARBINARY(256) PRIMARY KEY, token BIGINT)")).await;
        let healthy = finding(&locks, "tokens").await.to_string();
        session.value(&format!("CREATE VIEW `v{table}` AS SELECT * FROM `{table}`")).await;
        let view = finding(&locks_with(options(port).token_table(format!("v{table}")).unwrap()), "tokens").await;
        assert!(!view.what.contains("unique key"), "{view}");
        session.value(&format!("DROP VIEW `v{table}`")).await;
        for (change, expected) in [
            ("DROP PRIMARY KEY, ADD id SERIAL PRIMARY KEY, ADD KEY (name)", "needs a unique key on name"),
            ("ADD UNIQUE (name), ADD kind ENUM('a') NOT NULL, ADD note TEXT", &healthy),
            ("ADD tenant INT NOT NULL", "column tenant"),
            ("ALTER tenant SET DEFAULT 0", &healthy),
            ("MODIFY token NUMERIC", "too small"),
            ("MODIFY token NUMERIC(16)", &healthy),
            ("DISCARD TABLESPACE", "(1814)"),
        ] {
            session.value(&format!("ALTER TABLE `{table}` {change}")).await;
            let found = finding(&locks, "tokens").await.to_string();
            assert!(found.contains(expected), "{change}: {found}");
        }
        session.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn hosts_with_separate_locks_are_reported() {
    let Some(other) = mysql() else { return };
    let (down, same) = (Proxy::in_front_of(other).unwrap(), Proxy::in_front_of(mariadb()).unwrap());
    down.refuse();
    for (last, is_reported) in [(other, true), (same.port(), false)] {
        let hosts = MySql::hosts([mariadb(), down.port(), last].map(|port| format!("127.0.0.1:{port}"))).unwrap();
        let findings = locks_with(hosts.user(LOCKER).password(PASSWORD)).diagnose().await.unwrap();
        let found = findings.iter().find(|found| found.about == "hosts");
        assert_eq!(found.is_some_and(|found| found.what.contains(&format!(":{last}"))), is_reported, "{findings:?}");
    }
}

#[tokio::test]
async fn host_that_refuses_the_login_is_reported() {
    let Some(other) = mysql() else { return };
    let user = unique("one-host");
    SqlSession::admin(mariadb()).await.value(&format!("CREATE USER '{user}' IDENTIFIED BY '{PASSWORD}'")).await;
    let hosts = MySql::hosts([mariadb(), other].map(|port| format!("127.0.0.1:{port}"))).unwrap();
    let found = finding(&locks_with(hosts.user(user).password(PASSWORD)), "hosts").await;
    assert!(found.severity == Severity::Note && found.what.contains(&format!(":{other}")), "{found}");
}

/// Each finding, what triggers it, and what clears it. Some are covered by unit tests in `src/doctor.rs`.
const TESTED_FINDINGS: [(&str, &str, &str); 11] = [
    ("connections", "max_connections=40", "200"),
    ("failover", "Galera or several primaries", "a single primary, which leaves a note"),
    ("hosts", "two servers that accept writes; a refused login", "two addresses of one server"),
    ("idle sessions", "a session whose settings a proxy has changed", "unchanged settings"),
    ("primary", "read_only=1; a running replica", "0; a stopped one"),
    ("proxy", "proxy=session", "without it"),
    ("rights", "a user without CONNECTION ADMIN", "the grant"),
    ("tokens", "an unflushed log; missing permissions; a crash that lost tokens", "removing the cause"),
    ("tls", "ca-file with ssl-mode=preferred", "verify-identity"),
    ("vanished clients", "the system's TCP keepalive", "tcp_keepalive_time=30 on MariaDB"),
    ("version", "a server that refuses GET_LOCK", "one that runs it"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor"], &TESTED_FINDINGS);
}

/// Returns the severities of the table's findings about these hosts.
async fn about_hosts_of_table(ports: &[u16]) -> Vec<Severity> {
    let hosts = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    let mysql = MySql::from_url(&format!("mysql://{LOCKER}:{PASSWORD}@{hosts}/{DATABASE}?scope=lease")).unwrap();
    let findings = locks_in_scope(mysql).diagnose().await.unwrap();
    findings.iter().filter(|finding| finding.about == "hosts").map(|finding| finding.severity).collect()
}

#[tokio::test]
async fn table_reports_only_a_second_writable_server() {
    for flavour in flavours() {
        let [first, mut second] = [(); 2].map(|()| Server::start(flavour, &[]).unwrap());
        let route_to_first = Proxy::in_front_of(first.port()).unwrap();
        let ports = [first.port(), route_to_first.port(), second.port()];
        assert_eq!(about_hosts_of_table(&ports).await, [Severity::Problem]);
        second.sql("SET GLOBAL read_only=ON").unwrap();
        assert_eq!(about_hosts_of_table(&ports).await, []);
        second.kill().unwrap();
        assert_eq!(about_hosts_of_table(&ports).await, [Severity::Note]);
    }
}

#[tokio::test]
#[ignore = "long: starts a Galera cluster"]
async fn members_of_one_galera_cluster_share_the_table() {
    let members = Server::start_galera(2).unwrap();
    assert_eq!(about_hosts_of_table(&[members[0].port(), members[1].port()]).await, []);
    assert_eq!(about_hosts_of_table(&[members[0].port(), mariadb()]).await, [Severity::Problem]);
}
