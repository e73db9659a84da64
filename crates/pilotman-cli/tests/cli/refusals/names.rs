//! Tests slips in URLs, names and ticks.

use crate::common::*;

#[test]
fn slip_in_the_url_is_refused_and_percent_encoding_keeps_its_locks() {
    let scratch = Scratch::new();
    let url = scratch.url() + "&shared=true";
    scratch.write("crontab", "");
    for line in [&["run", "x", "true"][..], &["doctor"], &["cron", "--check", "crontab"]] {
        let output = scratch.pilotman(line).env("PILOTMAN_BACKEND", &url).output().unwrap();
        assert!(code(&output) == 78 && err(&output).contains("write that '&' as %26"), "{line:?}: {output:?}");
    }
    assert!(!scratch.path("locks&shared=true").exists());

    let output = scratch.run(&["--backend", &url.replace('&', "%26"), "run", "x", "true"]);
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
    assert!(scratch.path("locks&shared=true").is_dir());
}

#[test]
fn name_with_a_carriage_return_is_refused() {
    let scratch = Scratch::new();
    for line in
        [&["run", "x\r", "true"][..], &["elect", "x\r", "true"], &["wait", "x\r"], &["acquire", "--for=1m", "x\r"]]
    {
        let output = scratch.run(line);
        assert!(code(&output) == 64 && err(&output).contains("Unix line ends"), "{line:?}: {output:?}");
    }
    assert!(!scratch.path("locks").exists());
}

#[cfg(feature = "file")]
#[test]
fn library_status_and_release_take_any_name() {
    let scratch = Scratch::new();
    let locks = pilotman::blocking::Locks::from(pilotman::Locks::open(&scratch.url()).unwrap());
    let _guard = locks.mutex("x\r").try_acquire().unwrap().unwrap();
    let is_held =
        || out(&scratch.run(&["status", "--json", "x\r"])).parse::<serde_json::Value>().unwrap()["held"].take();
    assert_eq!(is_held(), true);
    assert_eq!(code(&scratch.run(&["release", "--force", "--yes", "x\r"])), 0);
    assert_eq!(is_held(), false);
}

#[test]
fn command_in_the_place_of_the_name_is_refused() {
    let scratch = Scratch::new();
    for subcommand in ["run", "elect"] {
        let output = scratch.run(&[subcommand, "--", "nice", "echo", "ran"]);
        assert!(code(&output) == 64 && err(&output).contains("the name is missing"), "{output:?}");
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn name_before_the_dashes_or_with_a_dash_works() {
    let scratch = Scratch::new();
    for line in ["run nice -- echo ran", "run -- -x echo ran", "run x env -- echo ran", "run --all a,b -- echo ran"] {
        let output = scratch.run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{line}: {output:?}");
    }
}

#[test]
fn unexpanded_tick_is_refused() {
    let scratch = Scratch::new();
    for tick in ["$(DATE)", "$GIT_SHA", "v1-${SHA}", "%GIT_SHA%", "%DATE%"] {
        let output = scratch.run(&["run", "--tick", tick, "x", "echo", "ran"]);
        assert!(code(&output) == 64 && err(&output).contains("unexpanded variable"), "{tick}: {output:?}");
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn tick_may_have_dollars_and_percent_signs() {
    let scratch = Scratch::new();
    for tick in ["3e254158", "Outer$Inner", "5$", "50%-60%"] {
        let output = scratch.run(&["run", "--tick", tick, "x", "echo", "ran"]);
        assert_eq!((out(&output).as_str(), err(&output).as_str()), ("ran\n", ""), "{tick}");
    }
}
