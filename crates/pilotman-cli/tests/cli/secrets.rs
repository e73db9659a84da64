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
    let printed = outputs(&scratch, &format!("file://{}/locks&password=hunter2", not_a_directory.display()));
    assert!(printed.contains("locks&password=***") && !printed.contains("hunter2"), "{printed}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "mysql", feature = "postgres"))]
#[test]
fn refusal_of_a_database_hides_the_password_in_its_name() {
    for kind in ["postgres", "mariadb"] {
        let server = pilotman_testkit::servers::shared(kind).unwrap();
        let address = server.url().split('?').next().unwrap();
        let printed = outputs(&Scratch::new(), &format!("{address}&password=hunter2"));
        assert!(printed.contains("database") && !printed.contains("hunter2"), "{printed}");
    }
}
