//! Tests that the command shows no secret option of a URL, whatever separator precedes it.

use pilotman_testkit::Process;
use pilotman_testkit::net::free_address;
use proptest::prelude::*;

use crate::common::*;

/// Returns all that several subcommands print with this URL.
fn outputs(scratch: &Scratch, url: &str) -> String {
    scratch.write("crontab", "");
    let mut command = scratch.pilotman(&["cron", "--json", "crontab"]);
    command.env("PILOTMAN_BACKEND", url);
    let _cron = Process::spawn("pilotman", command, &scratch.path("log")).unwrap();
    until("the start or its failure", || {
        ["scheduling", "exit"].iter().any(|event| scratch.read("log").contains(event))
    });

    let mut printed = scratch.read("log");
    for arguments in [&["run", "-n", "-v", "x", "true"][..], &["cron", "--check", "crontab"], &["jobs"], &["doctor"]] {
        let output = scratch.pilotman(arguments).env("PILOTMAN_BACKEND", url).output().unwrap();
        printed += &out(&output);
        printed += &err(&output);
    }
    printed
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(32) })]

    #[test]
    fn no_output_has_the_value_of_a_secret_option(
        start in r"(postgres|mysql)://app@HOST/shop|redis://HOST(/0|\?prefix=a)",
        separator in "[?&;, ]",
        name in "password|Password|pwd|sentinel-password|session-token|sig",
        value in "hunter2[a-z:;,=?!]{0,4}hunter2",
        rest in "(&retry=1s)?",
    ) {
        let start = start.replace("HOST", &free_address().to_string());
        let printed = outputs(&Scratch::new(), &format!("{start}{separator}{name}={value}{rest}"));
        prop_assert!(!printed.contains("hunter2"), "{printed}");
    }
}

#[test]
fn error_that_quotes_a_path_hides_its_password() {
    let scratch = Scratch::new();
    let not_a_directory = scratch.write("plain", "");
    let printed = outputs(&scratch, &format!("file://{}/locks%26password=hunter2", not_a_directory.display()));
    assert!(printed.contains("locks&password=***") && !printed.contains("hunter2"), "{printed}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql", feature = "postgres"))]
#[test]
fn refusal_of_a_database_hides_the_password_in_its_name() {
    for kind in ["postgres", "mariadb"] {
        let server = pilotman_testkit::servers::shared(kind).unwrap();
        let address = server.url().split('?').next().unwrap();
        let printed = outputs(&Scratch::new(), &format!("{address}%26password=hunter2"));
        assert!(printed.contains("database") && !printed.contains("hunter2"), "{printed}");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn process_list_has_no_password_of_the_backend_option() {
    let node = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    node.cli(&["CONFIG", "SET", "requirepass", "hunter2"]).unwrap();
    let scratch = Scratch::new();
    // The job prints the command lines of the guardian and the wrapper.
    let job = r#"for pid in $PPID $(cut -d' ' -f4 /proc/$PPID/stat); do tr '\0' ' ' </proc/$pid/cmdline; echo; done"#;
    let host = format!("127.0.0.1:{}", node.port());
    for option in [
        format!("--backend redis://:hunter2@{host}"),
        format!("--backend=redis://:hunter2@{host}/0"),
        format!("--backend=redis://{host}?password=hunter2&prefix=a"),
        format!("--backend {host},password=hunter2"),
    ] {
        let output = scratch.pilotman(&["run"]).args(option.split(' ')).args(["x", "sh", "-c", job]).output().unwrap();
        let masked = format!(" run {} x sh -c ", option.replace("hunter2", "*******"));
        assert_eq!(out(&output).lines().filter(|line| line.contains(&masked)).count(), 2, "{output:?}");
        assert!(code(&output) == 0 && err(&output).contains("the URL contains a password"), "{output:?}");
    }

    scratch.write("crontab", "");
    let command = scratch.pilotman(&["cron", "--json", "--backend", &format!("redis://:hunter2@{host}"), "crontab"]);
    let cron = Process::spawn("pilotman", command, &scratch.path("log")).unwrap();
    until("the start", || scratch.read("log").contains("scheduling"));
    let shown = std::fs::read_to_string(format!("/proc/{}/cmdline", cron.id())).unwrap();
    assert!(shown.contains("redis://:*******@"), "{shown}");
}
