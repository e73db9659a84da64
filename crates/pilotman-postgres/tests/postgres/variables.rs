//! Tests what libpq's environment variables change: they can strengthen TLS, and they never select a database.

use std::path::{Path, PathBuf};
use std::process::Command;

use pilotman_core::backend::Severity;
use pilotman_core::{Locks, Primitive};
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::harness::only;
use pilotman_testkit::servers::postgres::{DATABASE, Encryption, LOCKER, PASSWORD, Postgres as Cluster};

use crate::common::{Server, unique};
use crate::urls::{lock_once, open};

/// The test that acts as the client in a child process, because variables are process-wide.
const CLIENT: &str = "variables::mode_in_the_environment_is_obeyed";
const URL_VARIABLE: &str = "PILOTMAN_TEST_URL";
const GRANTED: &str = "acquire: granted";

/// Prints the results of an acquire and of the administrative calls.
async fn act_as_client(locks: Locks) {
    let name = unique("variables");
    match lock_once(&locks).await {
        Ok(()) => println!("{GRANTED}"),
        Err(error) => println!("acquire: {:?}: {error}", error.kind()),
    }
    let administration = async {
        locks.inspect(&name, Primitive::Mutex).await?;
        locks.list().await?;
        locks.force_release(&name, Primitive::Mutex).await?;
        locks.diagnose().await
    };
    if let Ok(findings) = administration.await {
        println!("administration works");
        findings.iter().filter(|found| found.severity >= Severity::Warning).for_each(|found| println!("{found}"));
    }
}

/// Returns the output of a client that has only these variables.
fn client_with(url: &str, variables: &[(&str, &str)]) -> String {
    let mut client = Command::new(std::env::current_exe().unwrap());
    client.args(only(CLIENT)).env_clear().env("HOME", "/nonexistent").env(URL_VARIABLE, url);
    let output = client.envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn assert_granted(url: &str, variables: &[(&str, &str)]) {
    let output = client_with(url, variables);
    assert!(output.contains(GRANTED) && !output.contains("problem:"), "{url} with {variables:?}: {output}");
}

#[track_caller]
fn assert_refused(url: &str, variables: &[(&str, &str)], words: &str) -> String {
    let output = client_with(url, variables);
    let refusal = output.lines().find(|line| line.contains("acquire: Misconfigured"));
    assert!(refusal.is_some_and(|line| line.contains(words)), "{url} with {variables:?}: {output}");
    output
}

/// A server with TLS, the file of its authority, and that of an unrelated one.
fn server_and_authorities() -> (Cluster, String, String) {
    let server = Cluster::start_with(Encryption::Optional, &[]).unwrap();
    let directory = server.directory().join("other");
    std::fs::create_dir(&directory).unwrap();
    let text = |path: PathBuf| path.to_str().unwrap().to_owned();
    let own = text(server.certificates().unwrap().ca);
    (server, own, text(Certificates::make(&directory).unwrap().ca))
}

#[tokio::test(flavor = "multi_thread")]
async fn mode_in_the_environment_is_obeyed() {
    if let Ok(url) = std::env::var(URL_VARIABLE) {
        return act_as_client(open(&url)).await;
    }
    let without_tls = Server::get().0.url().to_owned();
    for mode in ["require", "verify-ca", "verify-full", "no-verify"] {
        assert_refused(&without_tls, &[("PGSSLMODE", mode)], "has no TLS, but PGSSLMODE requires it");
    }

    let (server, own, other) = server_and_authorities();
    for url in [server.url(), format!("{}?scope=lease", server.url())] {
        for mode in ["require", "verify-ca", "verify-full"] {
            assert_refused(&url, &[("PGSSLMODE", mode), ("PGSSLROOTCERT", &other)], "not trusted");
            assert_granted(&url, &[("PGSSLMODE", mode), ("PGSSLROOTCERT", &own)]);
        }
    }
    let misnamed = format!("{}?server-name=db.example", server.url());
    assert_granted(&misnamed, &[("PGSSLMODE", "verify-ca"), ("PGSSLROOTCERT", &own)]);
    assert_refused(&misnamed, &[("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", &own)], "another name");
    assert_refused(&format!("{misnamed}&ca-file={own}"), &[("PGSSLMODE", "verify-full")], "another name");
    assert_refused(&server.url(), &[("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", "/absent")], "PGSSLROOTCERT");
    assert_refused(&server.url(), &[("PGSSLMODE", "require"), ("PGSSLROOTCERT", "system")], "not trusted");
}

#[test]
fn variables_never_weaken_tls() {
    let (server, own, other) = server_and_authorities();
    let url = format!("{}?ca-file={other}", server.url());
    for mode in ["disable", "prefer", "require"] {
        assert_refused(&url, &[("PGSSLMODE", mode), ("PGSSLROOTCERT", &own)], "not trusted");
    }
}

#[test]
fn verify_ca_without_a_file_checks_the_name() {
    let (server, own, _) = server_and_authorities();
    let system = ("SSL_CERT_FILE", own.as_str());
    let misnamed = format!("{}?server-name=db.example", server.url());
    assert_refused(&format!("{misnamed}&sslmode=verify-ca"), &[system], "another name");
    assert_refused(&misnamed, &[system, ("PGSSLMODE", "verify-ca")], "another name");
    assert_granted(&format!("{}?sslmode=verify-ca", server.url()), &[system]);
}

#[test]
fn healthy_setups_with_tls_variables_are_not_refused() {
    let (server, own, other) = server_and_authorities();
    let url = server.url();
    let without_tls = Server::get().0.url().to_owned();
    for mode in ["", "disable", "allow", "prefer"] {
        assert_granted(&without_tls, &[("PGSSLMODE", mode), ("PGSSLROOTCERT", &other)]);
    }
    assert_granted(&url, &[("PGSSLROOTCERT", &other)]);
    assert_granted(&url, &[("PGSSLMODE", "no-verify")]);
    assert_granted(&url, &[("PGSSLMODE", "require"), ("PGSSLROOTCERT", "/absent")]);
    assert_granted(&url, &[("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", "system"), ("SSL_CERT_FILE", &own)]);
    assert_granted(&url, &[("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", &std::fs::read_to_string(&own).unwrap())]);

    let strict = [("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", &other)];
    assert_granted(&format!("{without_tls}?sslmode=prefer"), &strict);
    assert_granted(&format!("{url}?sslmode=require"), &strict);
    assert_granted(&format!("{url}?ca-file={own}"), &strict);

    let home = server.directory().to_str().unwrap();
    std::fs::create_dir(Path::new(home).join(".postgresql")).unwrap();
    std::fs::copy(&own, Path::new(home).join(".postgresql/root.crt")).unwrap();
    assert_granted(&url, &[("PGSSLMODE", "verify-full"), ("HOME", home)]);

    let socket = format!("postgres://{LOCKER}:{PASSWORD}@:{}/{DATABASE}?host={home}", server.port());
    assert_granted(&socket, &[("PGSSLMODE", "require")]);
    assert_granted(&socket, &[("PGSSLMODE", "verify-full"), ("PGSSLROOTCERT", "/absent")]);
}

/// Starts a server on which the user has a database of its own name.
fn server_with_user_database() -> (Cluster, String) {
    let server = Cluster::start(&[]).unwrap();
    server.sql(&format!("create database {LOCKER}")).unwrap();
    let host = format!("127.0.0.1:{}", server.port());
    (server, host)
}

#[test]
fn database_that_depends_on_a_variable_is_refused() {
    let (_server, host) = server_with_user_database();
    for scope in ["session", "transaction", "lease"] {
        let url = format!("postgres://{host}?password={PASSWORD}&scope={scope}");
        let named = format!("{url}&user={LOCKER}");
        let advice = format!("end the URL's path with /{LOCKER}");
        for (url, variable) in [(&url, ("USER", LOCKER)), (&named, ("PGDATABASE", DATABASE))] {
            let output = assert_refused(url, &[variable], &advice);
            let is_foreseen = output.lines().any(|line| line.starts_with("problem: user") && line.contains(&advice));
            assert!(is_foreseen && output.contains("administration works"), "{output}");
            assert_granted(&url.replace('?', &format!("/{LOCKER}?")), &[variable]);
        }
    }
}

#[test]
fn healthy_setups_with_other_variables_are_not_refused() {
    let (server, host) = server_with_user_database();
    let others = [("USER", "other"), ("PGUSER", "other"), ("PGHOST", "/absent"), ("PGPORT", "1")];
    assert_granted(&server.url(), &[&others[..], &[("PGDATABASE", "other")]].concat());
    let without_database = format!("postgres://{LOCKER}:{PASSWORD}@{host}");
    assert_granted(&without_database, &others);
    for database in ["", LOCKER] {
        assert_granted(&without_database, &[("PGDATABASE", database)]);
    }
    let without_user = format!("postgres://{host}/{DATABASE}?password={PASSWORD}");
    assert_granted(&without_user, &[("USER", LOCKER), ("PGDATABASE", "other")]);
}

#[test]
fn doctor_reports_only_the_variables_that_are_ignored() {
    let url = format!("postgres://127.0.0.1:{}/{DATABASE}?password={PASSWORD}", Server::get().port());
    let variables = [("USER", LOCKER), ("PGUSER", "other"), ("PGSSLMODE", "prefer")];
    assert!(client_with(&url, &variables).contains("this client ignores PGUSER;"));
    assert!(!client_with(&format!("{url}&user={LOCKER}"), &variables).contains("ignores"));
}
