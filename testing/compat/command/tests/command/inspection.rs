//! The subcommands that look at locks, and the one that breaks them.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::command::Scratch;
use crate::schema::{assert_type, document};

fn status(scratch: &Scratch, arguments: &[&str]) -> Value {
    let status = document("lock", &scratch.run(&[&["status", "--json"], arguments].concat()).expect(0));
    assert!(status["name"].is_string(), "{status}");
    status
}

#[test]
fn status_shows_the_holder() {
    let scratch = Scratch::new();
    let free = status(&scratch, &["x"]);
    assert_eq!((&free["held"], free["holders"].as_array().unwrap().len()), (&false.into(), 0));
    for (option, primitive) in [("--token", "mutex"), ("-s", "read"), ("-x", "write"), ("--permits=2", "permit")] {
        let holder = scratch.hold(&[option, "x"]);
        let kind: &[&str] = if option == "--token" { &["x"] } else { &[option, "x"] };
        let held = status(&scratch, kind);
        assert_eq!((&held["held"], &held["name"]), (&true.into(), &"x".into()), "{held}");
        assert_eq!(held["holders"][0]["primitive"], primitive, "{held}");
        let owner = held["holders"][0]["owner"].as_str().unwrap();
        assert!(!owner.is_empty(), "{held}");
        let physical = scratch.run(&[&["name"], kind].concat()).expect(0);
        assert_eq!(physical.trim_end(), held["physical"].as_str().unwrap());
        assert!(scratch.run(&[&["status"], kind].concat()).expect(0).contains(owner));
        holder.release().expect(0);
    }
    assert!(status(&scratch, &["x"])["token"].is_u64());
}

#[test]
fn list_shows_the_locks() {
    let scratch = Scratch::new();
    let names = |arguments: &[&str]| {
        let locks = document("array of lock", &scratch.run(arguments).expect(0));
        locks.as_array().unwrap().iter().map(|lock| lock["name"].as_str().unwrap().to_owned()).collect::<BTreeSet<_>>()
    };
    assert!(names(&["list", "--json"]).is_empty());
    scratch.run(&["run", "free", "--", "true"]).expect(0);
    let holder = scratch.hold(&["held"]);
    assert_eq!(names(&["list", "--json"]), BTreeSet::from(["free".to_owned(), "held".to_owned()]));
    assert_eq!(names(&["list", "--held", "--json"]), BTreeSet::from(["held".to_owned()]));
    assert!(scratch.run(&["list"]).expect(0).contains("held"));
    holder.release().expect(0);
}

#[test]
fn a_forced_release_breaks_the_lock() {
    let scratch = Scratch::new();
    for yes in ["-y", "--yes"] {
        let holder = scratch.hold(&["x"]);
        scratch.run(&["release", "x"]).expect(64);
        scratch.run(&["release", "--force", "x"]).expect(64);
        scratch.run(&["run", "-n", "x", "--", "true"]).expect(75);
        scratch.run(&["release", "--force", yes, "x"]).expect(0);
        scratch.run(&["run", "-n", "x", "--", "true"]).expect(0);
        holder.wait().expect(76);
    }
    scratch.run(&["release", "--force", "x"]).expect(0);
}

#[test]
fn a_forced_release_with_an_owner_breaks_only_that_hold() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    let holders = status(&scratch, &["x"])["holders"].take();
    assert_type("array of id of a holder", &holders);
    let release = |id: &str| scratch.run(&["release", "--force", "--yes", "--owner", id, "x"]);
    release("0123456789ab").expect(75);
    scratch.run(&["run", "-n", "x", "--", "true"]).expect(75);
    release(holders[0]["id"].as_str().unwrap()).expect(0);
    holder.wait().expect(76);
}

#[test]
fn doctor_reports_its_findings() {
    let scratch = Scratch::new();
    let found = document("`doctor --json`", &scratch.run(&["doctor", "--json"]).expect(0));
    assert_eq!(found["backend"], "file");
    // Later releases may find more. A problem would end it with 78.
    let severities: Vec<_> = found["findings"].as_array().unwrap().iter().map(|one| one["severity"].clone()).collect();
    assert!(severities.contains(&"fine".into()) && severities.contains(&found["worst"]), "{found}");
    assert!(severities.iter().all(|one| ["fine", "note", "warning"].iter().any(|word| one == word)), "{found}");
    assert!(!scratch.run(&["doctor", "--quiet"]).expect(0).contains("fine"));
}
