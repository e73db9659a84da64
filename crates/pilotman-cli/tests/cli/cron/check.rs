//! Tests that `--check` finds what a start would find without a server, and still passes on a build machine.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::process::Output;

use super::{cron, with_crontab, with_job};
use crate::common::*;

fn check(url: &str, options: &str) -> Output {
    cron(&with_job(options, "true"), &["--check"]).env("PILOTMAN_BACKEND", url).output().unwrap()
}

#[cfg(feature = "redis")]
#[test]
fn check_fails_in_the_words_of_a_start() {
    for (url, options) in [
        ("$REDIS_URL", ""),
        ("redis://:hunter2@127.0.0.1:1?prefx=a", ""),
        ("redis://:hunter2@[bad", ""),
        ("redis://127.0.0.1:1?lease=1ms", ""),
        ("rediss://127.0.0.1:1?ca-file=crontab", ""),
        ("redis://127.0.0.1:1?lease=10s", "--grace 6s"),
        ("redis://127.0.0.1:1?hold-at-most=5s", "--grace 6s"),
        (&Scratch::new().url(), "--lease 1m"),
    ] {
        let scratch = with_crontab(&format!("PILOTMAN_BACKEND={url}\n# pilotman: a {options}\n@daily true"));
        let checked = cron(&scratch, &["--check"]).output().unwrap();
        assert!(code(&checked) == 78 && !err(&checked).contains("hunter2"), "{url}: {checked:?}");
        assert_eq!(err(&checked), err(&cron(&scratch, &[]).output().unwrap()));
    }
}

#[cfg(feature = "redis")]
#[test]
fn check_refuses_what_would_fail_at_each_due_time() {
    for (url, options, reason) in [
        ("redis://127.0.0.1:1", "--lease 1ms", "allowed range"),
        ("redlock://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3?longest-lease=1m", "--lease 2m", "allowed range"),
        ("redis://127.0.0.1:1?hold-at-most=0", "", "hold-at-most"),
        ("redis://127.0.0.1:1?retry=0", "", "retry"),
    ] {
        let output = check(url, options);
        assert!(code(&output) == 78 && err(&output).contains(reason), "{url}: {output:?}");
    }
}

#[cfg(feature = "postgres")]
#[test]
fn check_refuses_a_database_that_depends_on_the_user() {
    for scope in ["session", "lease"] {
        let output = check(&format!("postgres://127.0.0.1:1?scope={scope}"), "");
        assert!(code(&output) == 78 && err(&output).contains("name the database"), "{output:?}");
        assert_eq!(code(&check(&format!("postgres://127.0.0.1:1/shop?scope={scope}"), "")), 0);
    }
}

#[test]
fn lock_directory_of_the_environment_makes_a_lease_only_a_warning() {
    let directory = Scratch::new();
    let output = check(&directory.url(), "--lease 1m");
    assert!(code(&output) == 0 && err(&output).contains("a lease can't be set"), "{output:?}");
    assert_eq!(code(&check(&directory.url(), "--lease 1m --grace 40s")), 78);
}

#[test]
fn without_a_backend_only_what_fails_on_all_is_refused() {
    let output = check("", "--lease 1m");
    assert!(code(&output) == 0 && err(&output).contains("not checked"), "{output:?}");
    assert_eq!(code(&check("", "--lease 1m --grace 40s")), 78);
}

#[test]
fn missing_credentials_are_warnings_and_hide_no_mistake() {
    let server = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    server.set_nonblocking(true).unwrap();
    let urls = [
        (cfg!(feature = "redis"), "rediss://:hunter2@HOST?ca-file=no&cert-file=no&key-file=no"),
        (cfg!(feature = "redis"), "redis-sentinel://HOST/m?password-file=no&sentinel-password-env=UNSET"),
        (cfg!(feature = "postgres"), "postgres://u@HOST/d?sslmode=verify-ca&sslrootcert=no&password-env=UNSET"),
        (cfg!(feature = "mysql"), "mysql://u@HOST/d?ssl-mode=verify_ca&ssl-ca=no&ssl-cert=no&ssl-key=no"),
        (cfg!(feature = "mssql"), "mssql://HOST/d?entra-token-file=no&ca-file=no"),
        (cfg!(feature = "etcd"), "etcds://u@HOST?password-file=no&ca-file=no"),
        (cfg!(feature = "zookeeper"), "zookeeper+tls://u@HOST?password-file=no&tls-ca=no"),
        (cfg!(feature = "mongodb"), "mongodb://u@HOST/d?password-file=no&tlsCAFile=no"),
        (cfg!(feature = "oracle"), "oracle://u@HOST/d?password-file=no"),
        (cfg!(feature = "s3"), "s3://b?endpoint=http://HOST&access-key-id=a&secret-access-key-env=UNSET"),
        (cfg!(feature = "azure"), "azblob://locks?endpoint=https://HOST/a&sas-file=no"),
        (cfg!(feature = "kubernetes"), "kubernetes://n?kubeconfig=no"),
    ];
    for (_, url) in urls.into_iter().filter(|(is_built, _)| *is_built) {
        let url = url.replace("HOST", &server.local_addr().unwrap().to_string());
        let output = check(&url, "");
        assert!(code(&output) == 0 && err(&output).contains("warning: a start would fail"), "{url}: {output:?}");
        assert!(!err(&output).contains("hunter2"), "{output:?}");
        assert_eq!(err(&output).contains("names the server"), url.contains("kubeconfig"), "{url}: {output:?}");

        assert_eq!(code(&check(&format!("{url}&prefx=a"), "")), 78, "{url}");
        assert_eq!(code(&check(&url, "--lease 1ms")), 78, "{url}");
    }
    assert_eq!(server.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

#[test]
fn check_of_the_units_reload_prints_errors_but_no_command() {
    let unit = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/pilotman-cron.service");
    let unit = std::fs::read_to_string(unit).unwrap();
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecReload=")).unwrap();
    let line = line.replace("/etc/pilotman/", "").replace("/usr/bin/pilotman", "\"$ME\"");
    for (options, status) in [("", 0), ("--unknown", 78)] {
        let scratch = super::with_job(options, "echo hunter2");
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", &line]).current_dir(scratch.path(""));
        shell.env("ME", env!("CARGO_BIN_EXE_pilotman")).env("PILOTMAN_BACKEND", scratch.url());
        let output = shell.output().unwrap();
        assert_eq!((code(&output), err(&output).contains("has errors")), (status, status != 0), "{output:?}");
        assert!(!out(&output).contains("hunter2") && !err(&output).contains("hunter2"), "{output:?}");
    }
}
