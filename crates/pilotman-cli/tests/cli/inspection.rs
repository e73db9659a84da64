//! Tests the commands that inspect and break locks.

use crate::common::*;
use serde_json::Value;

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn status_shows_holder() {
    let scratch = Scratch::new();
    let free = scratch.run(&["status", "x"]);
    assert_eq!(code(&free), 0);
    assert!(out(&free).contains("nobody"), "{free:?}");
    assert_eq!(json(&out(&scratch.run(&["status", "--json", "x"])))["held"], false);

    let holder = scratch.hold("x", &[]);
    let status = json(&out(&scratch.run(&["status", "--json", "x"])));
    assert_eq!((&status["held"], &status["name"]), (&true.into(), &"x".into()));
    let owner = status["holders"][0]["owner"].as_str().unwrap();
    assert!(owner.contains(&holder.shown_pid().to_string()), "{owner}");
    let text = out(&scratch.run(&["status", "x"]));
    assert!(text.contains(owner) && text.contains("physical name: "), "{text}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn holders_are_shown_with_pid_of_wrapper() {
    let scratch = Scratch::new();
    for kind in [&[][..], &["-s"], &["-x"], &["--permits", "2"]] {
        let holder = scratch.hold("x", kind);
        let status = json(&out(&scratch.run(&[&["status", "--json", "x"], kind].concat())));
        let owner = status["holders"][0]["owner"].as_str().unwrap();
        assert!(owner.starts_with(&format!("pid {} on ", holder.wrapper_pid())), "{kind:?}: {owner}");
        assert!(owner.ends_with(" (sh)"), "{kind:?}: {owner}");
    }
    let name = format!("owner-{}", std::process::id());
    let on_os = |arguments: &[&str]| {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", "os://");
        command
    };
    let holder = Running::start(on_os(&["run", &name, "sh", "-c", "echo held; exec sleep 600"]), "held");
    let status = out(&on_os(&["status", &name]).output().unwrap());
    assert!(status.contains(&format!("pid {} (sh)", holder.wrapper_pid())), "{status}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn force_release_names_every_holder_before_it_asks() {
    let scratch = Scratch::new();
    let readers: Vec<_> = (0..5).map(|_| scratch.hold("x", &["-s"])).collect();
    let mut release = scratch.pilotman(&["release", "--force", "-s", "x"]);
    let output = release.stdin(std::process::Stdio::null()).output().unwrap();
    for reader in &readers {
        assert!(err(&output).contains(&format!("pid {} ", reader.wrapper_pid())), "{output:?}");
    }
}

#[test]
fn list_subcommand_shows_names() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["list"])), 0, "a missing directory means that there are no locks");
    assert_eq!(json(&out(&scratch.run(&["list", "--json"]))), json("[]"));
    scratch.run(&["run", "free one", "--", "true"]);
    let _holder = scratch.hold("held one", &[]);
    let all = json(&out(&scratch.run(&["list", "--json"])));
    let names: Vec<_> = all.as_array().unwrap().iter().map(|lock| lock["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["free one", "held one"]);
    let held = json(&out(&scratch.run(&["list", "--held", "--json"])));
    assert_eq!((held.as_array().unwrap().len(), &held[0]["name"]), (1, &"held one".into()));
    assert!(out(&scratch.run(&["list"])).contains("held one"));
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn list_of_held_locks_has_one_with_several_holders() {
    let scratch = Scratch::new();
    let _readers = [(); 2].map(|()| scratch.hold("shared", &["-s"]));
    let held = json(&out(&scratch.run(&["list", "--held", "--json"])));
    assert_eq!(held[0]["name"], "shared", "{held}");
}

#[test]
fn name_subcommand_prints_lock_file() {
    let scratch = Scratch::new();
    let name = |arguments: &[&str]| out(&scratch.run(&[&["name"], arguments].concat()));
    assert!(name(&["x"]).starts_with(scratch.path("locks").to_str().unwrap()));
    assert_eq!(name(&["-s", "x"]), name(&["-x", "x"]));
    assert_ne!(name(&["-s", "x"]), name(&["x"]));
    assert_ne!(name(&["X"]), name(&["x"]));
    assert_eq!(count_lock_files(&scratch.path("locks")), 0, "printing a name locks nothing");
}

#[test]
fn wait_waits_until_a_lock_is_free() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["wait", "x"])), 0);
    let holder = scratch.hold("x", &[]);
    assert_eq!(code(&scratch.run(&["wait", "-w", "100ms", "x"])), 75);
    assert_eq!(code(&scratch.run(&["wait", "-n", "-E", "9", "x"])), 9);
    let errors = std::fs::File::create(scratch.path("errors")).unwrap();
    let mut waiter = scratch.pilotman(&["wait", "-v", "x"]).stderr(errors).spawn().unwrap();
    until("the wait", || scratch.read("errors").contains("waiting for 'x'"));
    drop(holder);
    assert_eq!(waiter.wait().unwrap().code(), Some(0));
    assert!(scratch.read("errors").contains("was free"), "{}", scratch.read("errors"));
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0, "`wait` must leave the lock free");
}

#[test]
fn lock_can_be_broken_on_request() {
    let scratch = Scratch::new();
    let unforced = scratch.run(&["release", "x"]);
    assert_eq!(code(&unforced), 64);
    assert!(err(&unforced).contains("--force"), "{unforced:?}");
    assert_eq!(out(&scratch.run(&["release", "--force", "--yes", "x"])), "nobody holds 'x'\n");

    let holder = scratch.hold("x", &[]);
    let unconfirmed = scratch.run(&["release", "--force", "x"]);
    assert_eq!(code(&unconfirmed), 64, "standard input is not a terminal: {unconfirmed:?}");
    assert!(err(&unconfirmed).contains(HELD_BY_PID), "{unconfirmed:?}");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 75);

    let shown = format!("pid {}", holder.shown_pid());
    let forced = scratch.run(&["release", "--force", "--yes", "x"]);
    assert_eq!(code(&forced), 0, "{forced:?}");
    assert!(out(&forced).contains(&shown), "{forced:?}");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0);
    assert_eq!(holder.finish().0.code(), Some(76), "the holder notices the loss");
}

#[test]
fn release_names_option_for_held_lock_of_another_type() {
    for (held, wrong, advice, right) in [
        (&["-x"][..], &[][..], "use -x", &["-x"][..]),
        (&["-s"], &["--permits", "2"], "use -x", &["-x"]),
        (&["--permits", "2"], &["-s"], "use --permits N", &["--permits", "2"]),
        (&[], &["-x"], "omit -s, -x and --permits", &[]),
    ] {
        let scratch = Scratch::new();
        let release = |options: &[&str]| scratch.run(&[&["release", "--force", "--yes", "x"], options].concat());
        let _holder = scratch.hold("x", held);
        let missed = release(wrong);
        let text = out(&missed);
        assert_eq!((code(&missed), text.lines().count()), (0, 2), "{missed:?}");
        assert!(text.starts_with("nobody holds 'x' as a ") && text.trim_end().ends_with(advice), "{text}");
        assert!(out(&release(right)).starts_with("took 'x' from "), "{held:?}");
    }
}

#[test]
fn waiting_writer_counts_as_holder_only_for_readers() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["run", "-x", "x", "--", "true"])), 0);
    // A writer that locks the gate without recording its attempts never counts as stopped.
    let gate = std::fs::File::create(format!("{}.gate", out(&scratch.run(&["name", "x"])).trim())).unwrap();
    gate.lock().unwrap();
    assert!(out(&scratch.run(&["status", "x"])).contains("waiting to write"));
    assert_eq!(code(&scratch.run(&["wait", "-n", "-s", "x"])), 75);
    assert_eq!(code(&scratch.run(&["wait", "-n", "-x", "x"])), 0);
    for kind in [&["-x"][..], &["-s"], &[]] {
        let output = scratch.run(&[&["release", "--force", "--yes", "x"], kind].concat());
        assert_eq!((code(&output), out(&output).as_str()), (0, "nobody holds 'x'\n"), "{output:?}");
    }
    let _writer = scratch.hold("y", &["-x", "--label", "state=done, waiting to write"]);
    assert_eq!(code(&scratch.run(&["wait", "-n", "-x", "y"])), 75);
}

#[test]
fn lock_given_by_name_and_by_path_is_held_in_fallback_directory() {
    let scratch = Scratch::new();
    let fallback = scratch.path("fallback");
    let only_fallback = format!("--backend=file://{}?names=exact", fallback.display());
    let both = format!("--backend={}?names=exact&fallback={}", scratch.url(), fallback.display());
    let try_in_fallback = || code(&scratch.run(&["run", &only_fallback, "-n", "x", "--", "true"]));
    assert_eq!(try_in_fallback(), 0);
    let names = format!("x,{}", scratch.path("locks/x").display());
    let arguments = ["run", &both, "--all", &names, "--", "sh", "-c", "echo held; exec sleep 600"];
    let _holder = Running::start(scratch.pilotman(&arguments), "held");
    assert_eq!(try_in_fallback(), 75);
}

#[test]
fn backends_subcommand_lists_built_backends() {
    let output = pilotman_command(&["backends"]).output().unwrap();
    assert!(out(&output).contains("file") && out(&output).contains("memory"), "{output:?}");
    let all = json(&out(&pilotman_command(&["backends", "--json"]).output().unwrap()));
    let file = all.as_array().unwrap().iter().find(|backend| backend["kind"] == "file").unwrap();
    assert_eq!((&file["built"], &file["capabilities"]["mutex"]), (&true.into(), &true.into()));
}

#[test]
fn completions_and_man_pages_are_generated() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = pilotman_command(&["completions", shell]).output().unwrap();
        assert!(out(&output).contains("hold-at-most"), "{shell}");
    }
    let page = out(&pilotman_command(&["man"]).output().unwrap());
    assert!(page.starts_with(".ie") || page.contains(".TH pilotman"), "{page}");
    let page = out(&pilotman_command(&["man", "run"]).output().unwrap());
    assert!(page.contains(".TH pilotman-run") && page.contains("128+n"), "{page}");
    assert_eq!(code(&pilotman_command(&["man", "no-such-command"]).output().unwrap()), 64);
}

#[test]
fn closed_output_is_not_an_error() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = pilotman_command(&["man"]).stdout(writer).output().unwrap();
    assert_eq!((err(&output).as_str(), code(&output)), ("", 0));
}

#[test]
fn doctor_checks_that_files_can_be_locked() {
    let scratch = Scratch::new();
    std::fs::create_dir(scratch.path("locks")).unwrap();
    let output = scratch.run(&["doctor"]);
    assert_eq!(code(&output), 0, "{output:?}");
    assert_eq!(out(&output), "fine     use\n         the lock directory is usable\nall is well\n");
    assert_eq!(out(&scratch.run(&["doctor", "-q"])), "");
    let report = json(&out(&scratch.run(&["doctor", "--json"])));
    assert_eq!((&report["backend"], &report["worst"]), (&"file".into(), &"fine".into()), "{report}");
    let finding = &report["findings"][0];
    assert_eq!((&finding["severity"], &finding["about"]), (&"fine".into(), &"use".into()), "{report}");
    assert!(finding["node"].is_null() && finding["advice"].is_null(), "{report}");
    assert_eq!(count_lock_files(&scratch.path("locks")), 0, "doctor left a file behind");

    let file = scratch.write("no-directory", "");
    let output = pilotman_command(&["--backend", &format!("file://{}", file.display()), "doctor"]).output().unwrap();
    assert_eq!(code(&output), 78, "{output:?}");
    assert_eq!(out(&output), "");
    assert!(err(&output).contains("no-directory"), "{output:?}");
}

#[cfg(feature = "redis")]
#[test]
fn inspection_never_blocks_an_acquire() {
    use std::sync::atomic::{AtomicBool, Ordering};

    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let url = format!("{}?prefix=looks-{}:", server.url(), std::process::id());
    let run = |arguments: &[&str]| code(&pilotman_command(arguments).env("PILOTMAN_BACKEND", &url).output().unwrap());
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for command in [&["wait", "x"][..], &["list"], &["status", "x"]] {
            let (done, run) = (&done, &run);
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    assert_eq!(run(command), 0);
                }
            });
        }
        let refused = (0..50).filter(|_| run(&["run", "-n", "x", "--", "true"]) != 0).count();
        done.store(true, Ordering::Relaxed);
        assert_eq!(refused, 0);
    });
}

#[test]
fn manual_pages_have_examples_files_and_a_date() {
    for arguments in [&["man"][..], &["man", "run"]] {
        let page = out(&pilotman_command(arguments).output().unwrap());
        let title = page.lines().find(|line| line.starts_with(".TH ")).unwrap();
        let date = title.split(' ').nth(3).unwrap().replace(['"', '\\'], "");
        let numbers: Vec<u32> = date.split('-').map(|part| part.parse().unwrap()).collect();
        assert!(numbers.len() == 3 && (1..=12).contains(&numbers[1]) && (1..=31).contains(&numbers[2]), "{title}");
        for section in ["EXAMPLES", "ENVIRONMENT", "FILES"] {
            assert!(page.contains(&format!(".SH {section}\n")), "{arguments:?} has no {section}");
        }
    }
}

#[test]
fn bash_completes_the_command_after_the_dashes() {
    let complete = |line: &str| {
        let script = format!(
            "source <({} completions bash); COMP_WORDS=({line}); COMP_CWORD=$(( ${{#COMP_WORDS[@]}} - 1 ))
             _pilotman_or_command pilotman \"${{COMP_WORDS[COMP_CWORD]}}\" \"${{COMP_WORDS[COMP_CWORD-1]}}\"
             printf '%s\\n' \"${{COMPREPLY[@]}}\"",
            env!("CARGO_BIN_EXE_pilotman")
        );
        let output = std::process::Command::new("bash").args(["--norc", "-c", &script]).output().unwrap();
        out(&output).lines().map(str::to_owned).collect::<Vec<_>>()
    };
    for start in ["run", "elect", "--backend URL run"] {
        assert!(complete(&format!("pilotman {start} x -- printen")).contains(&"printenv".into()), "{start}");
    }
    assert!(complete("pilotman run --hold-at-m").contains(&"--hold-at-most".into()));
    assert!(complete("pilotman stat").contains(&"status".into()));
}

#[test]
fn list_prints_a_long_physical_name_in_full() {
    let scratch = Scratch::new();
    let backend = format!("--backend={}/{}", scratch.url(), "d".repeat(200));
    assert_eq!(code(&scratch.run(&["run", &backend, "x", "--", "true"])), 0);
    let file = out(&scratch.run(&["name", &backend, "x"]));
    let listed = out(&scratch.run(&["list", &backend, "--physical"]));
    assert!(listed.contains(&file.trim()[file.find("/locks/").unwrap()..]), "{listed}");
}
