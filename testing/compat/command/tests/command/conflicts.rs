//! Which holders exclude each other, and how a conflict and a wait end.

use crate::command::{Scratch, until};
use crate::schema::events;

#[test]
fn a_held_lock_ends_an_attempt_with_75_or_the_chosen_status() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    for limit in [&["-n"][..], &["--no-wait"], &["-w", "0"], &["-w", "50ms"], &["--wait=50ms"]] {
        for (subcommand, rest) in [("run", &["x", "--", "touch", "ran"][..]), ("wait", &["x"])] {
            let with = |more: &[&str]| scratch.run(&[&[subcommand], limit, more, rest].concat());
            let conflict = with(&[]);
            assert!(!conflict.stderr.is_empty(), "a conflict is reported");
            conflict.expect(75);
            with(&["-E", "3"]).expect(3);
            with(&["--conflict-exit-code", "0"]).expect(0);
            assert_eq!(with(&["-q"]).stderr, "");
        }
    }
    assert!(!scratch.path("ran").exists());
    scratch.run(&["run", "-n", "another", "--", "true"]).expect(0);
    holder.release().expect(0);
    scratch.run(&["run", "-n", "x", "--", "true"]).expect(0);
}

#[test]
fn readers_share_and_exclude_writers() {
    let scratch = Scratch::new();
    let attempt = |kind: &[&str]| scratch.run(&[&["run", "-n"], kind, &["x", "--", "true"]].concat()).status;
    let reader = scratch.hold(&["-s", "x"]);
    assert_eq!((attempt(&["--shared"]), attempt(&["--exclusive"])), (0, 75));
    assert_eq!(attempt(&[]), 78, "the mutex of a name is another lock");
    reader.release().expect(0);
    let writer = scratch.hold(&["-x", "x"]);
    assert_eq!((attempt(&["-s"]), attempt(&["-x"]), attempt(&[])), (75, 75, 78));
    writer.release().expect(0);
}

#[test]
fn a_semaphore_has_its_permits() {
    let scratch = Scratch::new();
    let attempt = || scratch.run(&["run", "-n", "--permits", "2", "x", "--", "true"]).status;
    let first = scratch.hold(&["--permits", "2", "x"]);
    assert_eq!(attempt(), 0);
    let second = scratch.hold(&["--permits=2", "x"]);
    assert_eq!(attempt(), 75);
    first.release().expect(0);
    assert_eq!(attempt(), 0);
    second.release().expect(0);
}

#[test]
fn several_locks_are_held_together_or_not_at_all() {
    let scratch = Scratch::new();
    let attempt = |names: &[&str]| scratch.run(&[&["run", "-n"], names, &["--", "true"]].concat()).status;
    let holder = scratch.hold(&["--all", "a,b"]);
    assert_eq!((attempt(&["a"]), attempt(&["b"]), attempt(&["c"])), (75, 75, 0));
    assert_eq!(attempt(&["--all", "b,c"]), 75);
    assert_eq!(attempt(&["c"]), 0, "a failed attempt keeps none of its locks");
    holder.release().expect(0);
    assert_eq!(attempt(&["--all", "b,c"]), 0);
}

#[test]
fn a_waiter_gets_the_lock_after_its_release() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    let run = scratch.start(scratch.command(&["run", "--json", "x", "--", "echo", "next"]));
    let wait = scratch.start(scratch.command(&["wait", "--json", "x"]));
    until("both waits", || run.stderr().ends_with("}\n") && wait.stderr().ends_with("}\n"));
    assert_eq!(events(&run.stderr())[0]["event"], "waiting");
    holder.release().expect(0);
    assert_eq!(run.wait().expect(0), "next\n");
    wait.wait().expect(0);
}

#[cfg(target_os = "linux")]
#[test]
fn locks_of_the_operating_system_exclude_too() {
    let scratch = Scratch::new();
    // The table of these locks is this user's, so the name has to be this test's.
    let name = format!("compat-{}", std::process::id());
    let attempt = || scratch.run(&["--backend", "os://", "run", "-n", &name, "--", "true"]).status;
    let holder = scratch.hold(&["--backend", "os://", &name]);
    assert_eq!(attempt(), 75);
    holder.release().expect(0);
    assert_eq!(attempt(), 0);
}
