//! Tests the command against Azurite, mainly the ways to supply account credentials.

use crate::common::*;
use pilotman_testkit::servers::azurite::{ACCOUNT, KEY, endpoint_of};
use pilotman_testkit::servers::shared;

#[test]
fn credentials_are_read_from_environment() {
    let server = shared("azurite").unwrap();
    let endpoint = endpoint_of(server.url()).unwrap();
    let container = format!("cli-{}", std::process::id());
    let run = |url: &str, arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        let secret = format!("AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint}");
        command.env("PILOTMAN_BACKEND", url).env("AZURE_STORAGE_CONNECTION_STRING", secret);
        command.output().unwrap()
    };
    let output = run(&format!("azblob://{container}"), &["doctor"]);
    assert!(!output.status.success() && err(&output).contains("create-container=true"), "{output:?}");

    let url = format!("azblob://{container}?create-container=true&lease=15s");
    let output =
        run(&url, &["run", "--token", "nightly", "--", "sh", "-c", "echo $PILOTMAN_TOKEN $PILOTMAN_BACKEND_KIND"]);
    let token = out(&output).trim().strip_suffix(" azure").and_then(|token| token.parse::<u64>().ok());
    assert!(token > Some(1_700_000_000_000_000), "tokens start at the Unix time in microseconds: {output:?}");
    assert!(err(&output).is_empty(), "a secret in the environment must cause no warning: {output:?}");
    // A blob name can't end with a dot. The mapped name has 4 readable characters and an 88-character hash.
    assert_eq!(out(&run(&url, &["name", "a."])).trim().len(), 92, "the name is mapped to a valid blob name");
    let output = run(&url, &["list"]);
    assert!(out(&output).contains("nightly"), "{output:?}");
    let output = run(&url, &["doctor"]);
    assert!(out(&output).contains("soft delete") && !out(&output).contains(KEY), "{output:?}");
}

#[test]
fn key_in_an_argument_causes_a_warning_and_is_not_shown() {
    let key = "aHVudGVyMg==";
    let url = format!("azblob://locks?endpoint=http://127.0.0.1:1/acc&account-key={key}");
    let output = pilotman_command(&["--backend", &url, "run", "-n", "x", "--", "true"]).output().unwrap();
    assert_eq!(output.status.code(), Some(69), "{output:?}");
    assert!(!err(&output).contains(key), "{output:?}");
    assert!(err(&output).contains("secret") || err(&output).contains("password"), "{output:?}");
}

#[test]
fn two_names_of_one_lock_are_acquired_once() {
    let server = shared("azurite").unwrap();
    let endpoint = endpoint_of(server.url()).unwrap();
    let secret = format!("AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint}");
    let url = format!("azblob://cli-alias-{}?create-container=true", std::process::id());
    let pilotman = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", &url).env("AZURE_STORAGE_CONNECTION_STRING", &secret);
        command
    };
    assert_one_lock(pilotman, "x/y", r"x\y");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn last_writer_is_shown_with_pid_of_wrapper() {
    let server = shared("azurite").unwrap();
    let name = format!("wrapper-{}", std::process::id());
    let pilotman = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", server.url());
        command
    };
    let holder = Running::start(pilotman(&["run", &name, "sh", "-c", "echo held; exec sleep 600"]), "held");
    let status = out(&pilotman(&["status", &name]).output().unwrap());
    assert!(status.contains(&format!("written by pid {} on ", holder.wrapper_pid())), "{status}");
}
