//! Opens the data that the releases have stored, on every backend. It needs no released binary.
//!
//! `data/VERSION/BACKEND.jsonl` is a dump of a backend on which that release has run [the scenarios](scenarios). Its
//! first line has a result for each scenario, such as the last token. Never edit these files: users have such data.
//! CONTRIBUTING.md says how to add those of a release.
//!
//! No result depends on today's date. The tests ask for no due time, and a loaded hold gets its whole lease again.

#![cfg(target_os = "linux")]

#[allow(dead_code, reason = "the tests beside a released binary use the rest")]
#[path = "../released/command.rs"]
mod command;
mod fences;
mod freeze;
mod places;
mod scenarios;

use std::path::{Path, PathBuf};
use std::{env, fs};

use pilotman_testkit::servers::is_skipped;
use serde_json::Value;

use self::command::Version;
use self::places::Place;
use self::scenarios::{Client, SCENARIOS};

/// The releases whose data is frozen: each that has changed a format, and 0.1.11, the last that wrote `next` in a store.
const RELEASES: [&str; 9] = ["0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.1.6", "0.1.11", "0.2.0"];

fn data_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/data")
}

/// Returns the lines of a file in `data`.
fn read(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn is_at_least(release: &str, other: &str) -> bool {
    let numbers = |release: &str| Vec::from_iter(release.split('.').map(|number| number.parse::<u32>().unwrap()));
    numbers(release) >= numbers(other)
}

/// Loads the data of each release that has the backend, and checks it with the current command.
fn open_all(backend: &str, first_release: &str, place: &mut dyn Place) {
    for release in RELEASES.into_iter().filter(|release| is_at_least(release, first_release)) {
        let file = data_directory().join(format!("{release}/{backend}.jsonl"));
        let lines = read(&file);
        let (results, entries) = lines.split_first().unwrap();
        place.restore(entries);
        // A busy machine can delay any answer.
        let url = places::with_options(&place.url(), "operation-timeout=20s");
        let client = Client { version: &Version::current(), url };
        for scenario in SCENARIOS.iter().filter(|scenario| scenario.is_stored_by(release, backend)) {
            eprintln!("{} of {release}", scenario.name);
            (scenario.check)(&client, results.get(scenario.name).unwrap());
        }
    }
}

/// A line has the backend, the server that it needs, the first release that has it, and its place.
macro_rules! backends {
    ($($backend:ident $(on $server:literal)? since $release:literal: $place:expr;)*) => {$(
        #[test]
        fn $backend() {
            $(if is_skipped($server) { return; })?
            match env::var_os(freeze::VARIABLE) {
                Some(program) => freeze::freeze(program.into(), stringify!($backend), $release, &mut $place),
                None => open_all(stringify!($backend), $release, &mut $place),
            }
        }
    )*};
}

backends! {
    azure on "azurite" since "0.1.0": places::Azure::leases();
    azure_store on "azurite" since "0.1.4": places::Azure::store();
    etcd on "etcd" since "0.1.4": places::Etcd::default();
    file since "0.1.0": places::Directory::of_files();
    kubernetes on "kubernetes" since "0.1.2": places::Kubernetes::new();
    mongodb on "mongodb" since "0.1.4": places::MongoDb::default();
    mssql since "0.1.0": places::MsSql::new();
    mysql on "mariadb" since "0.1.0": places::MySql::sessions();
    mysql_table on "mariadb" since "0.1.2": places::MySql::table();
    oracle since "0.1.0": places::Oracle::new();
    os since "0.1.0": places::Directory::of_os_table();
    postgres on "postgres" since "0.1.0": places::Postgres::sessions();
    postgres_table on "postgres" since "0.1.2": places::Postgres::table();
    redis on "redis" since "0.1.0": places::Redis::with_nodes(1);
    redis_cache on "redis" since "0.2.0": places::Redis::with_caches(1);
    redlock on "redlock" since "0.1.0": places::Redis::with_nodes(3);
    redlock_cache on "redlock" since "0.2.0": places::Redis::with_caches(3);
    s3 on "minio" since "0.1.2": places::S3::default();
    zookeeper on "zookeeper" since "0.1.0": places::ZooKeeper::default();
}
