//! Tests nested `pilotman run` calls.

use crate::common::*;

/// The path of the `pilotman` binary.
const ME: &str = env!("CARGO_BIN_EXE_pilotman");

/// Runs the script `inner` in a job started with the arguments `outer`. `ME` in the script stands for the `pilotman`
/// binary.
fn nested(scratch: &Scratch, outer: &[&str], inner: &str) -> std::process::Output {
    scratch.run(&[&["run"], outer, &["--", "sh", "-c", &inner.replace("ME", ME)]].concat())
}

#[test]
fn lock_of_outer_job_is_refused_at_once() {
    let scratch = Scratch::new();
    for (outer, inner, expect) in [
        (&["x"][..], "run x true", 75),
        (&["x"], "run -E 9 x true", 9),
        (&["x"], "run -w 10m x true", 75),
        (&["x"], "wait x", 75),
        (&["x"], "run --all x,y -- true", 75),
        (&["--all", "x,y"], "run y true", 75),
        (&["x"], "run y ME run x true", 75),
        (&["-x", "x"], "run -s x true", 75),
        (&["-s", "x"], "run -x x true", 75),
        (&["--permits", "1", "x"], "run --permits 1 x true", 75),
        (&["-s", "x"], "run -s x true", 0),
        (&["--permits", "2", "x"], "run --permits 2 x true", 0),
        (&["x"], "run y true", 0),
        // A mutex and a reader-writer lock of the same name are separate locks.
        (&["x"], "run -s x true", 0),
    ] {
        let output = nested(&scratch, outer, &format!("ME {inner}"));
        assert_eq!(code(&output), expect, "{outer:?} {inner}: {output:?}");
        assert_eq!(err(&output).contains("an outer job holds the lock"), expect != 0, "{output:?}");
    }
}

/// Lock directories can be symlinks: for example, `/var/lock` is a link to `/run/lock`.
#[test]
fn symlinked_directory_has_same_locks() {
    let scratch = Scratch::new();
    std::os::unix::fs::symlink(scratch.path(""), scratch.path("link")).unwrap();
    let link = scratch.url().replace("/locks", "/link/locks");
    assert_ne!(link, scratch.url());
    let output = nested(&scratch, &["x"], &format!("ME --backend '{link}' run x true"));
    assert_eq!(code(&output), 75, "{output:?}");
    let directory = scratch.path("");
    let names = format!("{0}/x,{0}/link/x", directory.display());
    let exact = format!("file://{}?names=exact", directory.display());
    let output =
        pilotman_command(&["--backend", &exact, "run", "-w", "20s", "--all", &names, "--", "true"]).output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn outer_lock_is_recognized_through_fallback_and_linked_table_directory() {
    let scratch = Scratch::new();
    assert_eq!(code(&scratch.run(&["run", "x", "true"])), 0, "creates the directory");
    std::os::unix::fs::symlink(scratch.path("locks"), scratch.path("link")).unwrap();
    let [locks, link, a, b] = ["locks", "link", "a", "b"].map(|name| scratch.path(name).display().to_string());
    let mut pairs = vec![
        (format!("file://{a}?fallback={link}"), scratch.url()),
        (format!("file://{a}?fallback={locks}"), format!("file://{b}?fallback={locks}")),
        (format!("file://{locks}?fallback={link}"), scratch.url()),
    ];
    if cfg!(all(feature = "os", target_os = "linux", not(pilotman_portable))) {
        pairs.push((format!("os://?directory={locks}"), format!("os://?directory={link}")));
    }
    for (outer, inner) in pairs.iter().flat_map(|(one, other)| [(one, other), (other, one)]) {
        let output = nested(&scratch, &["--backend", outer, "x"], &format!("ME --backend '{inner}' run -n x true"));
        assert!(err(&output).contains("an outer job holds the lock"), "{outer} {inner}: {output:?}");
        // The outer job has only one of the two permits, so the nested call must wait for the other.
        let holder = scratch.hold("s", &["--backend", outer, "--permits", "2"]);
        let script = format!("ME --backend '{inner}' run -n --permits 2 s true");
        let output = nested(&scratch, &["--backend", outer, "--permits", "2", "s"], &script);
        assert!(code(&output) == 75 && !err(&output).contains("an outer job"), "{outer} {inner}: {output:?}");
        drop(holder);
    }
}

#[test]
fn nested_reader_does_not_deadlock_with_queued_writer() {
    let scratch = Scratch::new();
    let inner = "(PILOTMAN_HELD= ME run -v -x x true 2>writer &); until grep -q waiting writer; do sleep 0.01; done
                 perl -e 'alarm 20; exec @ARGV' ME run -s x true";
    // Without --close, the writer would inherit the lock that it waits for.
    let output = nested(&scratch, &["--close", "-s", "x"], inner);
    // The inner reader succeeds if it arrives before the writer has queued.
    assert!([0, 75].contains(&code(&output)), "{output:?}");
}

/// When the inner wrapper is killed, the outer guardian adopts the inner guardian. The two guardians are in the same
/// Unix session, so the kernel doesn't treat the stopped one as orphaned, and doesn't resume it. The same happens in a
/// container whose PID 1 is a shell.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn suspended_waiter_frees_its_locks_when_killed() {
    let scratch = Scratch::new();
    let inner = "within() { for _ in $(seq 2000); do \"$@\" && return; sleep 0.01; done; exit 1; }
                 holds_a() { grep -q waiting log && ME status a --json | grep -q '\"held\": *true'; }
                 PILOTMAN_HELD= ME run -v --all a,b -- true >log 2>&1 &
                 within holds_a
                 kill -TSTP $!
                 within grep -q '^State:.T' /proc/$!/status
                 kill -KILL $!
                 ME run -w 10s a true";
    let output = nested(&scratch, &["--close", "b"], inner);
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn process_that_outlives_its_job_waits_normally() {
    let scratch = Scratch::new();
    let inner = "(until [ -e go ]; do sleep 0.01; done; ME run x sh -c 'echo ran >ran') >/dev/null 2>&1 &";
    assert_eq!(code(&nested(&scratch, &["--close", "x"], inner)), 0);
    let holder = scratch.hold("x", &[]);
    scratch.write("go", "");
    std::thread::sleep(std::time::Duration::from_millis(200));
    drop(holder);
    until("the background job's run", || scratch.read("ran") == "ran\n");
}

#[cfg(feature = "redis")]
#[test]
fn withheld_backend_is_not_replaced_by_local_files() {
    let scratch = Scratch::new();
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    // Redis's default user accepts any password. A URL with a password is withheld from the job.
    let url = server.url().replace("redis://", "redis://default:hunter2@");
    let url = format!("{url}?prefix=withheld-{}:", std::process::id());
    let inner = |command: &str| {
        let script = format!("ME {command}").replace("ME", ME);
        let mut outer = scratch.pilotman(&["run", "outer", "sh", "-c", &script]);
        outer.env("PILOTMAN_BACKEND", &url).output().unwrap()
    };
    for command in ["run x true", "status x", "wait x", "list", "name x"] {
        let output = inner(command);
        assert_eq!(code(&output), 78, "{command}: {output:?}");
        assert!(err(&output).contains("--backend") && !err(&output).contains("hunter2"), "{output:?}");
    }
    let explicit = inner(&format!("--backend {} run x env", scratch.url()));
    assert_eq!(code(&explicit), 0, "{explicit:?}");
    assert!(!out(&explicit).contains("WITHHELD") && !out(&explicit).contains("hunter2"), "{explicit:?}");
}

#[test]
fn outer_lock_is_recognized_in_new_directory_below_symlink() {
    let scratch = Scratch::new();
    std::os::unix::fs::symlink(scratch.path(""), scratch.path("link")).unwrap();
    let mut command = scratch.pilotman(&["run", "x", ME, "run", "-n", "x", "true"]);
    let output = command.env("PILOTMAN_BACKEND", scratch.url().replace("/locks", "/link/new/locks")).output().unwrap();
    assert!(err(&output).contains("an outer job holds the lock"), "{output:?}");
}

#[cfg(feature = "redis")]
#[test]
fn outer_lock_is_recognized_with_default_database_in_url() {
    let scratch = Scratch::new();
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let url = |path| format!("{}{path}?prefix=spelling-{}:", server.url(), std::process::id());
    for (path, is_same) in [("/", true), ("/0", true), ("/1", false)] {
        let output =
            nested(&scratch, &["--backend", &url(""), "x"], &format!("ME --backend '{}' run -n x true", url(path)));
        assert_eq!(code(&output), if is_same { 75 } else { 0 }, "{output:?}");
        assert_eq!(err(&output).contains("an outer job holds the lock"), is_same, "{output:?}");
    }
}

#[cfg(feature = "redis")]
#[test]
fn lock_in_another_database_is_waited_for() {
    let scratch = Scratch::new();
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let url = |options| format!("{}?prefix=database-{}:&{options}", server.url(), std::process::id());
    let _holder = scratch.hold("x", &["--backend", &url("db=1")]);
    for (options, is_same) in [("db=1", false), ("lease=9s&db=2", true)] {
        let inner = format!("ME --backend '{}' run -w 5s x true", url(options));
        let output = nested(&scratch, &["--backend", &url("db=2"), "x"], &inner);
        assert_eq!(code(&output), 75, "{output:?}");
        assert_eq!(err(&output).contains("an outer job holds the lock"), is_same, "{output:?}");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
#[ignore = "long: waits for time limits"]
fn nested_job_gets_one_sigterm_at_outer_limit() {
    // If two signals arrive together, they merge into one, so a single round could miss a duplicate SIGTERM.
    for inner in ["ME run y", "setsid ME run y", "ME run y ME run z"] {
        let scratch = Scratch::new();
        scratch.write("count", "trap '' TERM; sleep 30 & trap 'echo $1' TERM; until wait; do :; done");
        let script = format!("trap : TERM; {inner} sh -c 'setsid sh count daemon & exec sh count job'; true");
        let output = out(&nested(&scratch, &["--at-most", "3s", "--grace", "1s", "x"], &script));
        assert_eq!(["job", "daemon"].map(|name| output.matches(name).count()), [1, 1], "{inner}");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn nested_lease_is_released_when_the_outer_job_is_killed_in_real_time() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let url = format!("{}?lease=10m&prefix=killed-{}:", server.url(), std::process::id());
    let at_limit = ["--at-most", "2s", "--grace", "1s"];
    // The outer wrapper is killed; the outer command dies of TERM; the outer command ignores TERM.
    for (case, options, trap) in [(0, &[][..], ""), (1, &at_limit, ""), (2, &at_limit, "trap '' TERM;")] {
        let (scratch, name) = (Scratch::new(), case.to_string());
        let job = "trap '' TERM; echo held; exec sleep 600";
        let script = format!("{trap} {ME} --backend '{url}' run {name} sh -c \"{job}\"; true");
        let mut outer = scratch.pilotman(&[&["run"], options, &["x", "sh", "-c", &script]].concat());
        let mut outer = outer.stdout(std::process::Stdio::piped()).spawn().unwrap();
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(outer.stdout.take().unwrap()));
        assert!(lines.next().is_some(), "case {case}: the job starts");
        if options.is_empty() {
            outer.kill().unwrap();
        }
        assert!(lines.next().is_none(), "the output ends with the last process");
        outer.wait().unwrap();
        assert_eq!(code(&scratch.run(&["--backend", &url, "run", "-n", &name, "true"])), 0, "case {case}");
    }
}

/// The name makes a process look like a nested guardian, but this one never exits by itself.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn stuck_nested_guardian_is_killed_before_the_outer_lock_is_free() {
    let scratch = Scratch::new();
    let script = "setsid sh -c 'printf pilotman-guard >/proc/$$/comm; echo held $$; kill -STOP $$' & exec sleep 600";
    let mut outer = Running::start(scratch.pilotman(&["run", "--close", "x", "sh", "-c", script]), "held ");
    outer.wrapper.kill().unwrap();
    let output = scratch.run(&["run", "-w", "20s", "x", "test", "!", "-e", &format!("/proc/{}", outer.child_pid())]);
    assert_eq!(code(&output), 0, "{output:?}");
}

#[cfg(all(feature = "mysql", feature = "postgres", feature = "redis"))]
#[test]
fn outer_lock_is_recognized_under_other_spellings() {
    let scratch = Scratch::new();
    let servers = ["postgres", "mariadb", "redis"].map(|name| pilotman_testkit::servers::shared(name).unwrap());
    let [postgres, mysql, redis] = servers.each_ref().map(|server| server.url());
    let name = format!("7{}", std::process::id());
    let mut missed = Vec::new();
    for (url, outer, other_url, inner) in [
        (postgres, &[][..], postgres.replace("postgres://", "postgresql://"), ""),
        (postgres, &["--physical"], postgres.to_owned(), "-x --physical"),
        (postgres, &["--physical"], postgres.to_owned(), "-s --physical"),
        (postgres, &["-s", "--physical"], postgres.to_owned(), "--physical"),
        (mysql, &[], mysql.replace("mysql://", "mariadb://"), ""),
        (mysql, &[], mysql.replace("/locks", "/information_schema"), ""),
        (redis, &[], redis.replace("redis://", "valkey://"), ""),
    ] {
        let inner = format!("ME --backend '{other_url}' run -n {inner} {name} true");
        let output = nested(&scratch, &[outer, &["--backend", url, name.as_str()]].concat(), &inner);
        assert_eq!(code(&output), 75, "{inner}: {output:?}");
        if !err(&output).contains("an outer job holds the lock") {
            missed.push(inner);
        }
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

#[cfg(all(feature = "postgres", feature = "redis"))]
#[test]
fn outer_lock_is_recognized_regardless_of_password_and_node_order() {
    use pilotman_testkit::servers::{redis::Node, shared};

    let scratch = Scratch::new();
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let [a, b, c] = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port()));
    let file = scratch.write("password", "s3cret");
    let postgres = shared("postgres").unwrap();
    let (login, database) = postgres.url().split_once('@').unwrap();
    let login = login.strip_prefix("postgres://").unwrap();
    let (user, password) = login.split_once(':').unwrap_or((login, "s3cret"));
    // Redis's default user accepts any password.
    let quorum = |db| {
        let nodes = [&a, &b, &c].map(|node| format!("node=redis://default:s3cret@{node}/{db}"));
        format!("redlock://?{}", nodes.join("&"))
    };
    let name = format!("spelling-{}", std::process::id());
    for (outer, inner, is_same) in [
        (format!("redis://default:s3cret@{a}"), format!("redis://default@{a}?password-file={}", file.display()), true),
        (format!("redis://{a}"), a.clone(), true),
        (format!("redlock://{a},{b},{c}"), format!("redlock://{c},{b},{a}"), true),
        (quorum(1), quorum(1) + "&lease=10s", true),
        (
            format!("postgres://{user}:{password}@{database}"),
            with_option(&format!("postgres://{user}@{database}"), &format!("password={password}")),
            true,
        ),
        (quorum(1), quorum(2), false),
    ] {
        let _holder = (!is_same).then(|| scratch.hold(&name, &["--backend", &inner]));
        let script = format!("ME --backend '{inner}' run -n {name} true");
        let output = nested(&scratch, &["--backend", &outer, &name], &script);
        assert_eq!(code(&output), 75, "{inner}: {output:?}");
        assert_eq!(err(&output).contains("an outer job holds the lock"), is_same, "{inner}: {output:?}");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn process_that_outlives_its_job_is_refused_the_lock_that_it_inherited() {
    for (outer, inner) in [
        (&["x"][..], "run -w 20s x true"),
        (&["x"], "wait -w 20s x"),
        (&["x"], "run y ME run -w 20s x true"),
        (&["-s", "x"], "run -w 20s -x x true"),
        (&["--permits", "1", "x"], "run -w 20s --permits 1 x true"),
    ] {
        let scratch = Scratch::new();
        let script = format!("(while kill -0 $PPID; do sleep 0.01; done; ME {inner}; echo status $?) &");
        // The output ends when the background process does.
        let output = nested(&scratch, outer, &script);
        assert_eq!(out(&output), "status 75\n", "{inner}: {output:?}");
        assert!(err(&output).contains("--close"), "{inner}: {output:?}");
    }
}

/// Linux refuses to start a program if one of its variables exceeds 128 KiB.
#[test]
fn job_starts_with_thousands_of_locks() {
    let names = (0..5_000).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
    let output = nested(&Scratch::new(), &["--backend", "memory://", "--all", &names], "echo ran");
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert_eq!(out(&output), "ran\n");
}

/// The command knows nothing about these backends but what they tell it.
#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "kubernetes", feature = "s3"))]
#[test]
fn outer_lock_and_its_wrapper_are_recognized_on_stores() {
    use pilotman_testkit::servers::{is_skipped, shared};

    let (scratch, name) = (Scratch::new(), format!("nested-{}", std::process::id()));
    for server in ["minio", "kubernetes"].into_iter().filter(|server| !is_skipped(server)) {
        let server = shared(server).unwrap();
        let script = format!("ME --backend '{}' run -w 20s {name} true", with_option(server.url(), "lease=20s"));
        let output = nested(&scratch, &["--backend", server.url(), &name], &script);
        assert!(code(&output) == 75 && err(&output).contains("an outer job holds the lock"), "{output:?}");

        let holder = scratch.hold(&name, &["--backend", server.url()]);
        let status = scratch.run(&["--backend", server.url(), "status", "--json", &name]);
        assert!(out(&status).contains(&format!("pid {} ", holder.wrapper_pid())), "{status:?}");
    }
}
