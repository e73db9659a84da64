//! Tests the command against Azurite, mainly the ways to supply account credentials.

use std::process::Command;

use crate::common::*;
use pilotman::azure::azure_core::credentials::Secret;
use pilotman::azure::azure_core::hmac::hmac_sha256;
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

/// Moves a blob to the archive tier, as a lifecycle rule does.
fn archive(blob_url: &str) {
    let signed = format!("{ACCOUNT}\nw\nb\no\n\n2100-01-01\n\n\n2019-12-12\n");
    let signature = hmac_sha256(&signed, &Secret::new(KEY)).unwrap().replace('+', "%2B");
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--noproxy", "*", "--max-time", "60", "-X", "PUT", "-H", "x-ms-access-tier: Archive"]);
    curl.arg(format!("{blob_url}?comp=tier&sv=2019-12-12&ss=b&srt=o&sp=w&se=2100-01-01&sig={signature}"));
    let output = curl.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn skipped_blob_is_named_once() {
    let server = shared("azurite").unwrap();
    let endpoint = endpoint_of(server.url()).unwrap();
    let secret = format!("AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint}");
    let container = format!("cli-archive-{}", std::process::id());
    let url = format!("azblob://{container}?create-container=true&locking=etag&operation-timeout=30s");
    let run = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", &url).env("AZURE_STORAGE_CONNECTION_STRING", &secret);
        let output = command.output().unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        err(&output)
    };
    run(&["run", "--tick", "1", "old", "true"]);
    archive(&format!("{endpoint}/{container}/pilotman-etag/mutex/old.json"));
    for arguments in [&["list"][..], &["jobs"], &["prune", "--older-than", "1h", "--yes"]] {
        let messages = run(arguments);
        assert_eq!(messages.matches("old.json', which is archived").count(), 1, "{arguments:?}: {messages}");
    }
}
