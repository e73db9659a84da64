//! Every address of `url-options.md` is accepted, without a connection.

use std::path::Path;

use crate::backends;
use crate::command::{Scratch, encoded};
use crate::page::{code, tables};

const PAGE: &str = include_str!("documented/url-options.md");
const PEM: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/command/pem");

/// A secret that is base 64, as an account's key must be.
const SECRET: &str = "c2VjcmV0";
const SIGNATURE: &str = "sv=1&sp=rwd&sig=x";
const CONNECTION_STRING: &str = "AccountName=contoso;AccountKey=c2VjcmV0";

/// The variables that the addresses name, or that complete them.
const VARIABLES: [(&str, &str); 7] = [
    ("COMPAT_SECRET", SECRET),
    ("COMPAT_SAS", SIGNATURE),
    ("AZURE_STORAGE_CONNECTION_STRING", CONNECTION_STRING),
    ("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1"),
    ("AWS_ACCESS_KEY_ID", "a"),
    ("AWS_SECRET_ACCESS_KEY", SECRET),
    ("KUBECONFIG", "/compat/config"),
];

const TNSNAMES: &str = "ALIAS = (DESCRIPTION = (ADDRESS = (PROTOCOL = tcp)(HOST = h)(PORT = 1521))\
                        (CONNECT_DATA = (SERVICE_NAME = S)))\n";

/// Replaces the first placeholder by each of its values, and so on until none is left.
fn expand(address: &str, files: &Path, expanded: &mut Vec<String>) {
    // `{}` and `{0}` are the name's place in a key format.
    let found = address.match_indices('{').find(|(at, _)| !["{}", "{0}"].iter().any(|f| address[*at..].starts_with(f)));
    let Some((start, _)) = found else {
        expanded.push(address.to_owned());
        return;
    };
    let end = start + address[start..].find('}').expect("a placeholder ends");
    let file = |name: &str| vec![encoded(&files.join(name))];
    let pem = |name: &str| vec![encoded(&Path::new(PEM).join(name))];
    let words = |words: &[&str]| words.iter().map(|&word| word.to_owned()).collect();
    let values: Vec<String> = match &address[start + 1..end] {
        "bool" => words(&["true", "1", "yes", "", "false", "0", "no"]),
        "duration" => words(&["500ms", "1.5s", "2", "2m"]),
        "env" => words(&["COMPAT_SECRET"]),
        "sas-env" => words(&["COMPAT_SAS"]),
        "file" => file("secret"),
        "sas-file" => file("sas"),
        "connection-string-file" => file("connection-string"),
        "ca" | "cert" => pem("certificate.pem"),
        "key" => pem("key.pem"),
        list if list.contains('|') => list.split('|').map(str::to_owned).collect(),
        other => panic!("{{{other}}} is no placeholder of url-options.md"),
    };
    for value in values {
        expand(&format!("{}{value}{}", &address[..start], &address[end + 1..]), files, expanded);
    }
}

#[test]
fn every_documented_address_is_accepted() {
    let scratch = Scratch::new();
    for (name, content) in
        [("secret", SECRET), ("sas", SIGNATURE), ("connection-string", CONNECTION_STRING), ("tnsnames.ora", TNSNAMES)]
    {
        std::fs::write(scratch.path(name), content).unwrap();
    }
    let mut addresses = Vec::new();
    for row in tables(PAGE).iter().flat_map(|table| &table.rows) {
        for address in code(row.last().expect("a row has cells")) {
            expand(address, &scratch.path(""), &mut addresses);
        }
    }
    assert!(addresses.len() > 350, "only {} addresses were found in url-options.md", addresses.len());

    let tested = backends::tested();
    let mut refused = Vec::new();
    for address in addresses.iter().filter(|address| tested.contains(&backends::kind_of(address))) {
        let mut command = scratch.command(&["--backend", address, "name", "x"]);
        command.envs(VARIABLES).env("TNS_ADMIN", scratch.path(""));
        let ended = scratch.finish(command);
        // This driver has always needed the feature `oracle-odpi`, which `backends` doesn't show.
        if address.ends_with("driver=odpi") && ended.stderr.contains("the client library is not built in") {
            continue;
        }
        if ended.status != 0 || ended.stdout.trim().is_empty() {
            refused.push(format!("{address}\n    {}: {}", ended.status, ended.stderr.trim()));
        }
    }
    assert!(refused.is_empty(), "{} addresses are refused:\n{}", refused.len(), refused.join("\n"));
}

#[test]
fn variable_accepts_the_names_of_unsafe_setups() {
    let scratch = Scratch::new();
    for (names, status) in [("eviction,cluster,read-only,other-database,mount", 0), ("unknown", 78)] {
        let mut command = scratch.command(&["run", "x", "--", "true"]);
        command.env("PILOTMAN_ALLOW", names);
        scratch.finish(command).expect(status);
    }
}

#[test]
fn placeholders_become_their_values() {
    let expanded = |address: &str| {
        let mut all = Vec::new();
        expand(address, Path::new("/f"), &mut all);
        all
    };
    assert_eq!(expanded("redis://h?key-format=a:{}&x={0|2}&y={a|b}").len(), 4);
    assert_eq!(expanded("a?x={0}"), ["a?x={0}"]);
    assert_eq!(expanded("a?x={file}"), ["a?x=/f/secret"]);
}
