//! Runs the scenarios with a released command, and writes what it has stored into `data`.

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use serde_json::{Map, Value};

use crate::command::Version;
use crate::places::Place;
use crate::scenarios::{self, Client, SCENARIOS};
use crate::{data_directory, is_at_least};

/// Names the released binary. With this variable, the tests add its data instead of opening any.
pub(crate) const VARIABLE: &str = "PILOTMAN_TEST_FREEZE";
/// Names that binary's release, because 0.1.1 calls itself 0.1.0.
const RELEASE_VARIABLE: &str = "PILOTMAN_TEST_FREEZE_AS";

/// A time in the year 2191, in microseconds. Most tokens follow the clock, so they would also rise over a lost counter
/// that is behind it.
const AHEAD_OF_THE_CLOCK: u64 = 7_000_000_000_000_000;

pub(crate) fn freeze(program: PathBuf, backend: &str, first_release: &str, place: &mut dyn Place) {
    let release = std::env::var(RELEASE_VARIABLE).expect(RELEASE_VARIABLE);
    if !is_at_least(&release, first_release) {
        return;
    }
    let version = Version { name: "released", program };
    place.restore(&[]);
    move_counters_ahead(&version, place);

    let client = Client { version: &version, url: place.url() };
    let mut results = Map::new();
    for scenario in SCENARIOS.iter().filter(|scenario| scenario.is_stored_by(&release, backend)) {
        results.insert(scenario.name.to_owned(), (scenario.store)(&client));
    }

    let directory = data_directory().join(&release);
    fs::create_dir_all(&directory).unwrap();
    let entries = place.dump();
    let mut file =
        fs::File::create_new(directory.join(format!("{backend}.jsonl"))).expect("data that is not yet frozen");
    for line in [Value::Object(results)].iter().chain(&entries) {
        writeln!(file, "{line}").unwrap();
    }
}

/// Lets the release create its counters, and changes only their values. The scenarios then make it count on.
fn move_counters_ahead(version: &Version, place: &mut dyn Place) {
    let Some(ahead) = place.counter(AHEAD_OF_THE_CLOCK) else { return };
    let tokens = |place: &dyn Place| scenarios::take_tokens(&Client { version, url: place.url() });
    let first_tokens = tokens(place);

    let mut dump = Value::Array(place.dump()).to_string();
    for token in first_tokens.values() {
        dump = dump.replace(&place.counter(*token).unwrap(), &ahead);
    }
    place.restore(&serde_json::from_str::<Vec<Value>>(&dump).unwrap());

    let moved = tokens(place);
    assert!(moved.values().all(|token| *token > AHEAD_OF_THE_CLOCK), "{first_tokens:?}, then {moved:?}: {dump}");
}
