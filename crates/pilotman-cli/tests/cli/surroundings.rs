//! Tests what the job inherits: environment, arguments, input and the lock.

use std::io::Write;
use std::process::Stdio;

use crate::common::*;

const PRINT_ENV: &str = "env | grep ^PILOTMAN | sort";

#[test]
fn environment_describes_lock() {
    let scratch = Scratch::new();
    let output = scratch.run(&["run", "nightly", "--", "sh", "-c", PRINT_ENV]);
    let text = out(&output);
    assert!(text.contains("PILOTMAN_NAME=nightly\n") && text.contains("PILOTMAN_BACKEND_KIND=file\n"), "{text}");
    assert!(text.contains("PILOTMAN_OWNER="), "{text}");
    assert!(!text.contains("PILOTMAN_TOKEN"), "no token was requested: {text}");
}

#[test]
fn tokens_increase_from_holder_to_holder() {
    let scratch = Scratch::new();
    let token = || -> u64 {
        let output = scratch.run(&["run", "--token", "x", "--", "sh", "-c", "echo $PILOTMAN_TOKEN"]);
        out(&output).trim().parse().unwrap()
    };
    let tokens: Vec<_> = (0..5).map(|_| token()).collect();
    assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
}

#[test]
fn in_nested_calls_the_inner_values_win() {
    let scratch = Scratch::new();
    let binary = env!("CARGO_BIN_EXE_pilotman");
    let inner = format!("{binary} run inner -- sh -c '{PRINT_ENV}'");
    let output = scratch.run(&["run", "--token", "--tick", "today", "outer", "--", "sh", "-c", &inner]);
    let text = out(&output);
    assert!(text.contains("PILOTMAN_NAME=inner\n"), "{text}");
    assert!(!text.contains("PILOTMAN_TOKEN"), "the inner job inherited the outer lock's token: {text}");
    assert!(!text.contains("PILOTMAN_TICK"), "the inner job inherited the outer job's tick: {text}");
    assert_eq!(text.matches("PILOTMAN_NAME").count(), 1);
}

#[test]
fn url_is_inherited_only_from_environment() {
    let scratch = Scratch::new();
    let kept = scratch.run(&["run", "x", "--", "sh", "-c", PRINT_ENV]);
    assert!(out(&kept).contains("PILOTMAN_BACKEND=file://"), "a nested call has to find the same locks");
    // `PILOTMAN_BACKEND` and `--backend` name different backends, so the job must not inherit the variable.
    let url = scratch.url();
    let mut command = pilotman_command(&["run", "--backend", &url, "x", "--", "sh", "-c", PRINT_ENV]);
    let replaced = command.env("PILOTMAN_BACKEND", "memory://").output().unwrap();
    assert_eq!(code(&replaced), 0);
    assert!(!out(&replaced).contains("PILOTMAN_BACKEND="), "{replaced:?}");
}

#[test]
fn arguments_are_passed_on_as_they_are() {
    let scratch = Scratch::new();
    let arguments = ["--", "-n", "--json", "", "a b", "*", "$HOME", "ü", "--help"];
    let command = ["run", "x", "--", "sh", "-c", "for a; do printf '[%s]' \"$a\"; done", "sh"];
    let output = scratch.run(&[&command[..], &arguments].concat());
    assert_eq!(out(&output), arguments.map(|a| format!("[{a}]")).concat());
}

#[test]
fn program_sees_its_name_as_it_was_given() {
    let output = Scratch::new().run(&[
        "run",
        "x",
        "--",
        "sh",
        "-c",
        "ps -o args= -p $$ 2>/dev/null || cat /proc/$$/cmdline | tr '\\0' ' '",
    ]);
    assert!(out(&output).starts_with("sh -c"), "{output:?}");
}

#[test]
fn script_without_interpreter_line_runs_with_many_arguments() {
    let scratch = Scratch::new();
    scratch.write_script("script", "echo $#\n");
    let output = scratch.pilotman(&["run", "x", "--", "./script"]).args(vec!["a"; 20_000]).output().unwrap();
    assert_eq!(out(&output), "20000\n", "{output:?}");
}

#[test]
fn input_and_output_pass_through() {
    let scratch = Scratch::new();
    let mut command = scratch.pilotman(&["run", "x", "--", "sh", "-c", "cat; echo wrong >&2"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"one\0two\xff").unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!((&output.stdout[..], &output.stderr[..]), (&b"one\0two\xff"[..], &b"wrong\n"[..]));
}

#[test]
fn background_process_keeps_inherited_lock() {
    let scratch = Scratch::new();
    let fifo = scratch.path("end");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let start_background_process = "(cat end >/dev/null) >/dev/null 2>&1 </dev/null & echo left $!";
    let output = scratch.run(&["run", "x", "--", "sh", "-c", start_background_process]);
    assert_eq!(code(&output), 0);
    let try_status = code(&scratch.run(&["run", "-n", "x", "--", "true"]));
    std::fs::write(&fifo, "").unwrap();
    assert_eq!(try_status, 75, "the background process must keep the lock, as with flock(1)");
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0, "free once the process exits");
}

#[test]
fn background_process_keeps_a_lock_that_its_job_has_waited_for() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let arguments = ["run", "--status-fd=1", "x", "--", "sh", "-c", "sleep 100 >/dev/null 2>&1 & echo $! >pid"];
    let mut waiter = Running::start(scratch.pilotman(&arguments), r#"{"event":"waiting""#);
    drop(holder);
    assert!(waiter.wrapper.wait().unwrap().success());
    let next = scratch.run(&["run", "-n", "x", "--", "true"]);
    signal(scratch.read("pid").trim().parse().unwrap(), nix::sys::signal::Signal::SIGKILL);
    assert_eq!(code(&next), 75, "{next:?}");
}

#[test]
fn close_option_frees_the_lock_when_the_job_exits() {
    let scratch = Scratch::new();
    let fifo = scratch.path("end");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let start_background_process = "(cat end >/dev/null) >/dev/null 2>&1 </dev/null & echo left $!";
    let output = scratch.run(&["run", "--close", "x", "--", "sh", "-c", start_background_process]);
    assert_eq!(code(&output), 0);
    let try_status = code(&scratch.run(&["run", "-n", "x", "--", "true"]));
    std::fs::write(&fifo, "").unwrap();
    assert_eq!(try_status, 0);
}

#[test]
fn default_backend_does_not_depend_on_the_environment() {
    // Don't lock anything, because the default backend uses the user's real lock directory.
    let show = |home: &str| {
        let output = pilotman_command(&["name", "some name of a test"])
            .env("HOME", home)
            .env("XDG_STATE_HOME", home)
            .output()
            .unwrap();
        assert_eq!(code(&output), 0, "{output:?}");
        out(&output)
    };
    assert_eq!(show("/nonexistent"), show("/"));
    assert!(show("/").contains("pilotman"));
}

#[test]
fn verbose_prints_backend() {
    let scratch = Scratch::new();
    let output = scratch.run(&["run", "-v", "x", "--", "true"]);
    let text = err(&output);
    assert!(text.contains(&scratch.url()) && text.contains("from PILOTMAN_BACKEND"), "{text}");
    assert!(text.contains("acquired 'x'") && text.contains("released 'x'") && text.contains("exit status 0"), "{text}");
}

#[test]
fn json_goes_to_standard_error_with_one_event_per_line() {
    let scratch = Scratch::new();
    let output = scratch.run(&["run", "--json", "x", "--", "sh", "-c", "exit 4"]);
    let events = events(&err(&output));
    assert_eq!(kinds(&events), ["acquired", "released", "exit"]);
    assert!(events.iter().all(|event| event["name"] == "x"));
    assert!(events[0]["waited_ms"].is_number() && events[1]["held_ms"].is_number());
    assert_eq!((&events[2]["code"], &events[2]["source"]), (&4.into(), &"child".into()));
}

#[test]
fn spaces_around_comma_separated_names_are_trimmed() {
    let scratch = Scratch::new();
    let inner = format!("{} run -n b -- echo beside", env!("CARGO_BIN_EXE_pilotman"));
    let output = scratch.run(&["run", "--all", "a, b ,c", "--", "sh", "-c", &inner]);
    assert_eq!((code(&output), out(&output).as_str()), (75, ""), "{output:?}");
}

#[test]
fn lock_directories_work_with_any_umask() {
    let scratch = Scratch::new();
    for backend in ["file://DIR/new/locks"].into_iter().chain(IS_LINUX.then_some("os://?directory=DIR/os/table")) {
        let backend = backend.replace("DIR", scratch.path("").to_str().unwrap());
        for mask in ["0177", "022"] {
            let script =
                format!("umask {mask}; {0} run x true && {0} run --permits 2 x true", env!("CARGO_BIN_EXE_pilotman"));
            let output =
                std::process::Command::new("sh").args(["-c", &script]).env("PILOTMAN_BACKEND", &backend).output();
            assert_eq!(code(&output.unwrap()), 0, "{mask} {backend}");
        }
    }
}

#[test]
fn doctor_creates_no_directory() {
    let scratch = Scratch::new();
    let directory = scratch.path("none/locks");
    let url = format!("file://{}", directory.display());
    let output = pilotman_command(&["--backend", &url, "doctor"]).output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
    assert!(out(&output).contains("the first lock creates it"), "{output:?}");
    assert!(!directory.exists());
}

/// Returns a copy of the binary that `user` can run, and a directory that belongs to that user.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn install_for(user: u32, scratch: &Scratch) -> (std::path::PathBuf, std::path::PathBuf) {
    use std::os::unix::fs::PermissionsExt;

    let binary = scratch.path("pilotman");
    copy_program(env!("CARGO_BIN_EXE_pilotman"), &binary);
    let directory = scratch.path("of the user");
    std::fs::create_dir(&directory).unwrap();
    std::os::unix::fs::chown(&directory, Some(user), None).unwrap();
    for ancestor in scratch.path("x").ancestors().skip(1).take(2) {
        // Add permission bits without removing any, because the outer directory may be /tmp.
        let mode = ancestor.metadata().unwrap().permissions().mode();
        std::fs::set_permissions(ancestor, std::fs::Permissions::from_mode(mode | 0o011)).unwrap();
    }
    (binary, directory)
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os"))]
#[test]
fn finished_wait_does_not_count_against_the_process_limit() {
    // An unused user id.
    const USER: u32 = 64_377;
    if pilotman_testkit::harness::skip_unless_root() {
        return;
    }
    let scratch = Scratch::new();
    let (binary, directory) = install_for(USER, &scratch);
    let url = format!("os://?directory={}", directory.display().to_string().replace(' ', "%20"));
    let run = |_| {
        let mut command = std::process::Command::new("setpriv");
        // The wrapper, the guardian, the backend's thread and the job make four.
        command.args(["--reuid", &USER.to_string(), "--clear-groups", "prlimit", "--nproc=4"]).arg(&binary);
        command.args(["--backend", &url, "run", "x", "/bin/true"]).output().unwrap()
    };
    let failed: Vec<_> = (0..100).map(run).filter(|output| code(output) != 0).collect();
    // The kernel counts a thread for a moment after it can be joined.
    assert!(failed.len() <= 5, "{failed:?}");
}

/// Threads count towards the process limit. A failure to start a thread or process is reported, and never ends a
/// running job.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn process_limit_never_ends_running_job() {
    // An unused user id.
    const USER: u32 = 64_321;
    if pilotman_testkit::harness::skip_unless_root() {
        return;
    }
    let scratch = Scratch::new();
    let (binary, directory) = install_for(USER, &scratch);
    let mut codes = Vec::new();
    for limit in 1..=9 {
        let script = format!("ulimit -u {limit}; exec '{}' run x -- sh -c 'sleep 0.3; echo ran'", binary.display());
        let mut command = std::process::Command::new("setpriv");
        command.args(["--reuid", &USER.to_string(), "--clear-groups", "bash", "-c", &script]);
        let output = command
            .env("PILOTMAN_BACKEND", format!("file://{}/locks", directory.display().to_string().replace(' ', "%20")))
            .output()
            .unwrap();
        let ran = out(&output) == "ran\n";
        assert_eq!(code(&output) == 0, ran, "{limit}: {output:?}");
        // Status 2 means that the job couldn't start `sleep`, and 69 that pilotman couldn't start a thread or process.
        assert!([0, 2, 69].contains(&code(&output)), "{limit}: {output:?}");
        assert!(ran || !err(&output).is_empty(), "{limit}: the command failed without a message");
        codes.push(code(&output));
    }
    assert!(codes.first() == Some(&69) && codes.last() == Some(&0), "{codes:?}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn unrelated_files_next_to_physical_lock_keep_their_mode() {
    let scratch = Scratch::new();
    let mode = |name: &str| std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(scratch.path(name)).unwrap());
    let names = ["api", "api.owner", "api.token"];
    let [lock, ..] = names.map(|name| scratch.write(name, "data"));
    let before = names.map(mode);
    let run = |option: &str| code(&scratch.run(&["run", option, "--physical", lock.to_str().unwrap(), "true"]));
    assert_eq!((run("--close"), run("--token")), (0, 78));
    assert_eq!(names.map(mode), before);
    // A token counter written by an older version is still recognized, and is marked with the sticky bit.
    scratch.write("api.token", "00000000000000000007\n");
    assert_eq!((run("--token"), mode("api.token") & 0o1000), (0, 0o1000));
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn command_is_position_independent() {
    const ET_DYN: u16 = 3;
    let mut header = [0; 18];
    std::io::Read::read_exact(&mut std::fs::File::open(env!("CARGO_BIN_EXE_pilotman")).unwrap(), &mut header).unwrap();
    assert_eq!(u16::from_ne_bytes([header[16], header[17]]), ET_DYN, "the addresses of its code are not randomized");
}
