//! Tests each exit status, and that bad input is refused before anything is locked.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use crate::common::*;

#[test]
fn exit_status_of_job_is_passed_on() {
    let scratch = Scratch::new();
    for status in [0, 1, 7, 64, 69, 75, 76, 126, 127, 128, 255] {
        let script = format!("exit {status}");
        assert_eq!(code(&scratch.run(&["run", "x", "--", "sh", "-c", &script])), status);
    }
}

#[test]
fn killed_job_exits_with_128_plus_signal() {
    let scratch = Scratch::new();
    for (signal, status) in [("TERM", 143), ("KILL", 137), ("HUP", 129), ("USR1", 138)] {
        let script = format!("kill -{signal} $$");
        assert_eq!(code(&scratch.run(&["run", "x", "--", "sh", "-c", &script])), status);
    }
}

#[test]
fn real_time_signal_is_reported() {
    // Real-time signals have no portable names.
    if cfg!(all(target_os = "linux", not(pilotman_portable))) {
        let output = Scratch::new().run(&["run", "x", "--", "sh", "-c", "kill -40 $$"]);
        assert_eq!(code(&output), 168);
    }
}

#[test]
fn conflict_exits_with_75_or_chosen_status() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    for options in [&["-n"][..], &["-w", "0"], &["-w", "50ms"]] {
        let arguments = [&["run"], options, &["x", "--", "true"]].concat();
        let output = scratch.run(&arguments);
        assert_eq!(code(&output), 75);
        assert!(err(&output).contains(HELD_BY_PID), "{output:?}");
        let arguments = [&["run", "-E", "3", "-q"], options, &["x", "--", "true"]].concat();
        let output = scratch.run(&arguments);
        assert_eq!(code(&output), 3);
        assert_eq!(err(&output), "", "-q is quiet about conflicts");
    }
    assert_eq!(code(&scratch.run(&["run", "-n", "y", "--", "true"])), 0, "another name must be free");
}

#[test]
fn status_fd_reports_who_set_the_exit_status() {
    let scratch = Scratch::new();
    let exit = |arguments: &[&str]| {
        // Open the descriptor in a shell, as a user would.
        let script =
            format!("exec {} run --status-fd 3 {} 3>status", env!("CARGO_BIN_EXE_pilotman"), arguments.join(" "));
        let mut shell = std::process::Command::new("sh");
        let output = shell
            .args(["-c", &script])
            .env("PILOTMAN_BACKEND", scratch.url())
            .current_dir(scratch.path(""))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let events = events(&scratch.read("status"));
        let last = events.last().unwrap().clone();
        assert_eq!(last["event"], "exit");
        assert_eq!(last["code"], code(&output));
        (code(&output), last["source"].as_str().unwrap().to_owned(), kinds(&events).join(" "))
    };
    let job_exit = exit(&["x", "--", "sh", "-c", "'exit 75'"]);
    assert_eq!(job_exit, (75, "child".into(), "acquired released exit".into()));
    let _holder = scratch.hold("x", &[]);
    assert_eq!(exit(&["-n", "x", "--", "true"]), (75, "pilotman".into(), "not-acquired exit".into()));
    assert_eq!(exit(&["-w", "50ms", "x", "--", "true"]), (75, "pilotman".into(), "waiting not-acquired exit".into()));
    assert_eq!(exit(&["y", "--", "no-such-program"]), (127, "pilotman".into(), "error exit".into()));
    assert_eq!(exit(&["y", "--", "sh", "-c", "'kill -9 $$'"]), (137, "child".into(), "acquired released exit".into()));
}

#[test]
fn closed_status_descriptor_is_refused() {
    let scratch = Scratch::new();
    let output = scratch.run(&["run", "--status-fd", "77", "x", "--", "true"]);
    assert_eq!(code(&output), 64);
    assert!(err(&output).contains("--status-fd 77"), "{output:?}");
    assert_eq!(count_lock_files(&scratch.path("locks")), 0);
}

#[test]
fn job_does_not_inherit_the_status_descriptor() {
    let scratch = Scratch::new();
    let script =
        format!("exec {} run --status-fd 3 x -- sh -c 'echo stray >&3' 3>status", env!("CARGO_BIN_EXE_pilotman"));
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).current_dir(scratch.path(""));
    shell.stderr(Stdio::null()).status().unwrap();
    let events = scratch.read("status");
    assert!(!events.contains("stray") && events.contains("exit"), "{events}");
}

#[test]
fn missing_command_exits_with_127_and_non_executable_with_126() {
    let scratch = Scratch::new();
    let script = scratch.write("script", "#!/bin/sh\n");
    let script = script.to_str().unwrap();
    for (program, status) in
        [("no-such-program", 127), ("./no-such-program", 127), ("", 127), (script, 126), ("/", 126), ("/dev/null", 126)]
    {
        let output = scratch.run(&["run", "x", "--", program]);
        assert_eq!(code(&output), status, "{program}: {output:?}");
        assert!(err(&output).starts_with("pilotman: "), "{output:?}");
    }
    assert_eq!(count_lock_files(&scratch.path("locks")), 0, "nothing must be locked");

    let without_interpreter = scratch.write_script("orphan", "#!/no/such/interpreter\n");
    let output = scratch.run(&["run", "x", "--", without_interpreter.to_str().unwrap()]);
    assert_eq!(code(&output), 127);
    assert!(err(&output).contains("interpreter"), "{output:?}");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0, "the lock must be free again");
}

#[test]
fn usage_errors_exit_with_64_and_lock_nothing() {
    let scratch = Scratch::new();
    let long = "x".repeat(100_000);
    for arguments in [
        &["run"][..],
        &["run", "x"],
        &["run", "x", "--"],
        &["run", "--all", "a,b", "true"],
        &["run", "--", "true"],
        &["run", "", "--", "true"],
        &["run", "-s", "", "--", "true"],
        &["run", "--permits", "2", "", "--", "true"],
        &["run", &long, "--", "true"],
        &["run", "--all", "", "--", "true"],
        &["run", "--all", "a,,b", "--", "true"],
        &["run", "--all", "a,b", "x", "--", "true"],
        &["run", "--all", "a,b", "-s", "--", "true"],
        &["run", "--all", "a,b", "--lease", "30s", "--", "true"],
        &["run", "-n", "-w", "5", "x", "--", "true"],
        &["run", "-s", "--permits", "2", "x", "--", "true"],
        &["run", "-s", "-x", "x", "--", "true"],
        &["run", "-q", "-v", "x", "--", "true"],
        &["run", "--permits", "0", "x", "--", "true"],
        &["run", "-w", "soon", "x", "--", "true"],
        &["run", "-w", "-1", "x", "--", "true"],
        &["run", "-E", "256", "x", "--", "true"],
        &["run", "--on-lost", "weep", "x", "--", "true"],
        &["run", "--on-lost", "signal:WEEP", "x", "--", "true"],
        &["run", "--on-lost", "ignore", "--grace", "1s", "x", "--", "true"],
        &["run", "--hold-at-most", "0", "x", "--", "true"],
        &["run", "--hold-at-most", "1s", "--grace", "1s", "x", "--", "true"],
        &["run", "--hold-at-most", "1s", "--hold-at-least", "2s", "x", "--", "true"],
        &["run", "--no-such-option", "x", "--", "true"],
        &["status", ""],
        &["name", ""],
        &["wait", ""],
        &["wait", "-n", "-w", "1", "x"],
        &["release", "x"],
        &["no-such-command"],
        &[],
    ] {
        let output = scratch.run(arguments);
        assert_eq!(code(&output), 64, "{arguments:?}: {output:?}");
        assert!(!output.stderr.is_empty() && output.stderr.len() < 3_000, "{arguments:?}: {output:?}");
        assert_eq!(count_lock_files(&scratch.path("locks")), 0, "{arguments:?} locked something");
    }
}

#[test]
fn help_man_pages_and_docs_list_same_exit_statuses() {
    let print = |arguments: &[&str]| {
        let output = pilotman_command(arguments).env_remove("COLUMNS").output().unwrap();
        assert_eq!(code(&output), 0, "{arguments:?}");
        out(&output)
    };
    let words = |text: &str, start: &str, end: &str| -> Vec<String> {
        let table = text.split_once(start).unwrap().1.split(end).next().unwrap();
        table.split_whitespace().map(str::to_owned).collect()
    };
    let documented = words(include_str!("../../README.md"), "Exit status:\n", "```");
    for subcommand in [&[][..], &["run"], &["elect"]] {
        // `-h` and `run -h` have no room for the table.
        for help in ["-h", "--help"].into_iter().filter(|help| *help != "-h" || subcommand == ["elect"]) {
            assert_eq!(words(&print(&[subcommand, &[help]].concat()), "Exit status:\n", "\n\n"), documented);
        }
        let page = print(&[&["man"], subcommand].concat()).replace(".TP", "").replace("\\-", "-").replace("\\(aq", "'");
        assert_eq!(words(&page, ".SH EXIT STATUS\n", ".SH"), documented);
    }
    for status in ["64", "69", "70", "75", "76", "78", "126", "127", "128+n"] {
        assert!(documented.contains(&status.into()), "{status} is missing");
    }
    let jobs = words(include_str!("../../../../docs/job-rules.md"), "| exit status |", "\n\n");
    // 1 is the alert of `jobs`, and no status of `run`.
    for status in jobs.iter().filter(|word| word.parse::<u8>().is_ok_and(|status| status > 1)) {
        assert!(documented.contains(status), "docs/job-rules.md lists the unknown status {status}");
    }
    print(&["--version"]);
}

#[test]
fn subcommand_help_starts_with_its_summary() {
    let help = out(&pilotman_command(&["-h"]).output().unwrap());
    for subcommand in ["run", "elect", "status", "top", "name", "wait", "release"] {
        let own = out(&pilotman_command(&[subcommand, "-h"]).output().unwrap());
        assert!(help.contains(own.lines().next().unwrap()) && own.contains("--backend"), "{own}");
    }
}

#[test]
fn misconfiguration_exits_with_78() {
    let scratch = Scratch::new();
    let file = scratch.write("file", "");
    let dir = scratch.path("").display().to_string();
    for (url, expected_text) in [
        (format!("file://{dir}/locks?colour=blue"), "record-holder"),
        (format!("file://{dir}/locks?record-holder=maybe"), "record-holder"),
        (format!("file://{}", file.display()), "directory"),
        ("file://relative".into(), "file:///"),
        ("gopher://host".into(), "file://"),
        ("redis://host?colour=blue".into(), "key-format"),
        ("host:6379,colour=blue".into(), "abortConnect"),
        ("nonsense".into(), "file://"),
    ] {
        let output = pilotman_command(&["run", "--backend", &url, "x", "--", "true"]).output().unwrap();
        assert_eq!(code(&output), 78, "{url}: {output:?}");
        assert!(err(&output).contains(expected_text), "{url}: {output:?}");
    }
    // Files have no leases.
    let output = scratch.run(&["run", "--lease", "30s", "x", "--", "true"]);
    assert_eq!(code(&output), 78, "{output:?}");
    assert_eq!(count_lock_files(&scratch.path("locks")), 0);
}

#[test]
fn unwritable_directory_is_reported() {
    if nix::unistd::geteuid().is_root() {
        return pilotman_testkit::harness::skip("root can write anywhere");
    }
    let scratch = Scratch::new();
    let locks = scratch.path("locks");
    std::fs::create_dir(&locks).unwrap();
    std::fs::set_permissions(&locks, PermissionsExt::from_mode(0o500)).unwrap();
    let output = scratch.run(&["run", "x", "--", "true"]);
    assert_eq!(code(&output), 78, "{output:?}");
}

#[test]
fn secrets_are_never_echoed_and_a_secret_in_an_argument_causes_a_warning() {
    let scratch = Scratch::new();
    for url in [
        "redis://user:hunter2@host:6379?colour=blue",
        "redis://user:hunter2@[host",
        "redis://user:hunter2@host1:1,host2:2/hunter2",
        "redis://host?password=hunter2&password-env=NONE",
        "redis-sentinel://host1,host2/main?sentinel-password=hunter2&colour=blue",
        "host:6380,password=hunter2,ssl=maybe",
        "host:6380,password=a@hunter2,colour=hunter2",
        "gopher://:hunter2@host",
        "hunter2://host",
        "nonsense:hunter2@host",
        "file:///tmp?password=hunter2",
        "memory://?sharedkey=hunter2",
    ] {
        for command in [&["run", "-v", "x", "--", "true"][..], &["status", "x"], &["name", "x"], &["wait", "-v", "x"]] {
            let from_environment = pilotman_command(command).env("PILOTMAN_BACKEND", url).output().unwrap();
            let with_argument = pilotman_command(&[&["--backend", url], command].concat()).output().unwrap();
            for output in [&from_environment, &with_argument] {
                assert!(!err(output).contains("hunter2"), "{url}: {}", err(output));
                assert!(!out(output).contains("hunter2"), "{url}: {}", out(output));
                assert_eq!(code(output), 78, "{url} {command:?}: {output:?}");
            }
            assert!(!err(&from_environment).contains("warning"), "{url}");
            if url != "hunter2://host" {
                assert!(err(&with_argument).contains("warning"), "{url}: {}", err(&with_argument));
            }
        }
    }
    let output = scratch.run(&["run", "x", "--", "true"]);
    assert_eq!(err(&output), "", "no warning without a secret");
}

#[test]
fn name_of_ten_thousand_characters_is_accepted() {
    let scratch = Scratch::new();
    let name = "ü".repeat(10_000);
    assert_eq!(code(&scratch.run(&["run", &name, "--", "true"])), 0);
}

/// Oracle's thin driver panics on login with either of these server settings.
#[cfg(feature = "oracle")]
#[test]
fn panic_of_a_driver_is_not_printed() {
    use pilotman_testkit_oracle::{Settings, StandIn};

    for (settings, reason) in [
        (Settings { demands_encryption: true, ..Settings::default() }, "native network encryption"),
        (Settings { has_old_password: true, ..Settings::default() }, "11g"),
    ] {
        let server = StandIn::start_with(settings).unwrap();
        for arguments in [&["run", "x", "--", "true"][..], &["status", "x"]] {
            let output = pilotman_command(arguments).env("PILOTMAN_BACKEND", server.url()).output().unwrap();
            assert_eq!(code(&output), 78, "{output:?}");
            assert!(err(&output).contains(reason) && !err(&output).contains("panicked"), "{output:?}");
        }
    }
}
