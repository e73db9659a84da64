//! Tests what a job does in each state of its tick, and what `status` and `jobs` say afterwards.

#[cfg(all(target_os = "linux", feature = "kubernetes", feature = "mysql", feature = "postgres", feature = "redis"))]
mod fleet;

use std::process::{Command, Output, Stdio};

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::common::*;

/// The two columns of the manual's table.
const MODES: [&str; 2] = ["", "--skip-if-held"];
/// Kills the guardian, so that nothing records the end.
const CRASH: &str = "kill -9 $PPID $$";
/// A rule instead of a name, because a country may give up its summer time.
const SUMMER_TIME: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

fn job(scratch: &Scratch, options: &str, script: &str) -> Command {
    let mut command = scratch.pilotman(&["run"]);
    command.args(options.split_whitespace()).args(["x", "--", "sh", "-c", script]);
    command
}

#[track_caller]
fn expect(scratch: &Scratch, options: &str, status: i32, printed: &str) -> Output {
    let output = job(scratch, options, "echo ran $PILOTMAN_TICK").output().unwrap();
    assert_eq!((code(&output), out(&output).trim()), (status, printed), "{options}: {output:?}");
    output
}

/// Starts a run that succeeds when [`end`] is called.
fn begin(scratch: &Scratch, options: &str) -> Running {
    let mut command = job(scratch, options, "echo $$; exec cat");
    command.stdin(Stdio::piped());
    Running::start(command, "")
}

fn end(mut run: Running) {
    run.wrapper.stdin = None;
    assert!(run.finish().0.success());
}

fn waiter(scratch: &Scratch, options: &str, script: &str) -> Running {
    Running::start(job(scratch, &format!("{options} --status-fd=1"), script), r#"{"event":"waiting""#)
}

fn json(scratch: &Scratch, arguments: &[&str]) -> Value {
    serde_json::from_slice(&scratch.run(&[arguments, &["--json"]].concat()).stdout).unwrap()
}

#[test]
fn new_tick_runs_and_a_successful_one_exits_with_0() {
    for mode in MODES {
        let scratch = Scratch::new();
        for (tick, printed) in [("a", "ran a"), ("a", ""), ("b", "ran b"), ("a", "")] {
            expect(&scratch, &format!("{mode} --retry-failed --tick {tick}"), 0, printed);
        }
        let _holder = begin(&scratch, "--tick c");
        let events = events(&err(&expect(&scratch, &format!("{mode} --json -w 20s --tick a"), 0, "")));
        assert_eq!((kinds(&events), &events[0]["tick"]), (vec!["skipped", "exit"], &json!("a")));
    }
}

#[test]
fn running_tick_is_awaited_or_skipped() {
    let scratch = Scratch::new();
    let run = begin(&scratch, "--tick a");
    for retry in ["", "--retry-failed"] {
        assert!(err(&expect(&scratch, &format!("--skip-if-held --tick a {retry}"), 0, "")).contains("a is running"));
    }
    assert!(err(&expect(&scratch, "--tick a -w 100ms", 75, "")).contains("could not acquire"));
    let waiter = waiter(&scratch, "--tick a --retry-failed", "exit 3");
    end(run);
    let (status, rest) = waiter.finish();
    assert_eq!((status.code(), &events(&rest)[0]["state"]), (Some(0), &json!("succeeded")));
}

#[test]
fn failed_or_crashed_tick_runs_again_only_on_request() {
    for (script, word) in [("exit 3", "a has failed"), ("kill -TERM $$", "a has failed"), (CRASH, "a has crashed")] {
        for (mode, status) in MODES.into_iter().zip([75, 0]) {
            let scratch = Scratch::new();
            assert!(!job(&scratch, "--tick a", script).output().unwrap().status.success());
            assert_eq!(code(&scratch.run(&["wait", "x"])), 0);
            let output = expect(&scratch, &format!("{mode} -q --tick a"), status, "");
            assert_eq!(err(&output).contains(word), status == 75, "{output:?}");
            expect(&scratch, &format!("{mode} --retry-failed --tick a"), 0, "ran a");
        }
    }
}

#[test]
fn max_attempts_counts_failures_and_crashes_of_one_tick() {
    let scratch = Scratch::new();
    let options = "--tick a --max-attempts 2";
    assert!(!job(&scratch, options, CRASH).output().unwrap().status.success());
    let second = job(&scratch, options, "exit 3").output().unwrap();
    assert!(code(&second) == 3 && err(&second).contains("found a crashed run"), "{second:?}");
    expect(&scratch, "--tick b --max-attempts 1", 0, "ran b");
    assert!(err(&expect(&scratch, options, 75, "")).contains("--max-attempts"));
    expect(&scratch, "--tick a --max-attempts 0", 64, "");
    expect(&scratch, "--tick a --max-attempts 3", 0, "ran a");
}

#[test]
fn tick_is_missed_if_the_lock_stays_held() {
    let scratch = Scratch::new();
    let _hung = begin(&scratch, "--tick yesterday");
    for options in ["--tick a -w 50ms", "--tick a -n -E 0", "--tick a --skip-if-held -w 50ms", "--once-per 200ms"] {
        let output = job(&scratch, &format!("{options} -q --status-fd=1"), "true").output().unwrap();
        assert!(code(&output) == 75 && err(&output).contains("missed the tick"), "{output:?}");
        assert!(err(&output).contains("the holder may still start the tick"), "{output:?}");
        assert!(kinds(&events(&out(&output))).ends_with(&["missed", "exit"]), "{output:?}");
    }
}

#[test]
#[ignore = "long: waits for five seconds"]
fn skip_if_held_misses_its_tick_after_five_seconds_without_a_lease() {
    let scratch = Scratch::new();
    let _hung = begin(&scratch, "");
    let missed = &events(&err(&expect(&scratch, "--once-per hour --skip-if-held --json", 75, "")))[1];
    assert!(missed["event"] == "missed" && (5e3..6e4).contains(&missed["waited_ms"].as_f64().unwrap()), "{missed}");
}

#[test]
fn holder_without_a_recorded_start_is_no_reason_to_skip() {
    for mode in ["", "--skip-if-held", "--skip-if-held -n"] {
        let scratch = Scratch::new();
        let holder = begin(&scratch, "--token");
        let waiter = waiter(&scratch, &format!("{mode} --tick a"), "exit 3");
        end(holder);
        assert_eq!(waiter.finish().0.code(), Some(3));
    }
}

#[test]
fn period_that_would_skip_the_repeated_hour_is_refused_with_its_schedule() {
    for (period, schedule) in
        [("8m", "*/8 * * * *"), ("40m", "*/40 * * * *"), ("45m", "*/45 * * * *"), ("27s", "*/27 * * * * *")]
    {
        let scratch = Scratch::new();
        let mut command = job(&scratch, &format!("--once-per {period}"), "echo ran");
        let refused = command.env("TZ", SUMMER_TIME).output().unwrap();
        assert_eq!((code(&refused), out(&refused).as_str()), (78, ""), "{refused:?}");
        assert!(err(&refused).contains(&format!("--schedule '{schedule}'")), "{refused:?}");
    }
}

#[test]
fn period_that_skips_no_hour_keeps_its_tick() {
    for (period, zone, ending) in [
        ("15m", SUMMER_TIME, "Z_15m"),
        ("2h", SUMMER_TIME, ":00_2h"),
        ("45m", "UTC", "_45m"),
        ("8m", "Asia/Tokyo", "_8m"),
    ] {
        let scratch = Scratch::new();
        let ran =
            job(&scratch, &format!("--once-per {period}"), "echo $PILOTMAN_TICK").env("TZ", zone).output().unwrap();
        assert!(code(&ran) == 0 && out(&ran).trim_end().ends_with(ending), "{period} in {zone}: {ran:?}");
    }
}

#[test]
fn once_per_follows_tz_and_refuses_an_unknown_one() {
    let scratch = Scratch::new();
    let run = |zone| job(&scratch, "--once-per day", "echo $PILOTMAN_TICK").env("TZ", zone).output().unwrap();
    let refused = run("Europe/Berln");
    assert!(code(&refused) == 78 && err(&refused).contains("'Europe/Berln'"), "{refused:?}");
    // These zones are 25 hours apart.
    let [west, east] = ["Pacific/Pago_Pago", "Pacific/Kiritimati"].map(|zone| out(&run(zone)));
    assert!(west.starts_with("20") && west < east, "{west} {east}");
}

#[test]
fn waiters_do_not_repeat_a_job_that_outlasts_its_interval() {
    let (scratch, options) = (Scratch::new(), "--at-least 100ms --retry-failed -E 0");
    // This holder makes all three arrive before the run, however busy the machine is.
    let holder = begin(&scratch, "");
    let waiters = [(); 3].map(|()| waiter(&scratch, options, "echo ran >>log; sleep 0.2"));
    end(holder);
    assert_eq!((waiters.map(|waiter| waiter.finish().0.code()), &*scratch.read("log")), ([Some(0); 3], "ran\n"));
    expect(&scratch, options, 0, "ran");
}

#[test]
fn tick_that_cannot_start_leaves_the_interval_in_force() {
    let scratch = Scratch::new();
    scratch.write_script("broken", "#!/no/such/interpreter\n");
    expect(&scratch, "--at-least 1h", 0, "ran");
    assert_eq!(code(&scratch.run(&["run", "--tick", "a", "x", "./broken"])), 127);
    expect(&scratch, "--at-least 1h", 75, "");
    expect(&scratch, "--tick a", 0, "ran a");
}

#[test]
fn force_repeats_a_successful_tick_under_the_lock() {
    for mode in MODES {
        let scratch = Scratch::new();
        for (options, printed) in [("a", "ran a"), ("b", "ran b"), ("a --force", "ran a"), ("a", ""), ("b", "")] {
            expect(&scratch, &format!("{mode} --tick {options}"), 0, printed);
        }
    }
    let scratch = Scratch::new();
    expect(&scratch, "--force --tick a", 0, "ran a");
    let holder = begin(&scratch, "--tick b");
    expect(&scratch, "--force --tick a -w 50ms", 75, "");
    let waiter = waiter(&scratch, "--force --tick a", "exit 3");
    end(holder);
    assert_eq!(waiter.finish().0.code(), Some(3));
}

/// A loser's attempt is refused before the winner has recorded its start.
#[cfg(feature = "redis")]
#[test]
fn losers_of_a_simultaneous_start_miss_no_tick_under_load_in_real_time() {
    let (scratch, prefix) = (Scratch::new(), pilotman_testkit::unique());
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let url = |port: u16| format!("redis://127.0.0.1:{port}?prefix={prefix}:");
    let [near, far] = [1, 40].map(std::time::Duration::from_millis).map(|one_way| {
        let proxy = pilotman_testkit::proxy::Proxy::in_front_of(server.ports()[0]).unwrap();
        proxy.delay(one_way, one_way);
        proxy
    });
    let locks = pilotman::blocking::Locks::connect(&url(server.ports()[0])).unwrap();
    let is_held = || !locks.inspect("x", pilotman::Primitive::Mutex).unwrap().holders.is_empty();
    for (round, mode) in ["-n -E 0", "--skip-if-held -w 0"].repeat(10).into_iter().enumerate() {
        let start = |port| {
            let mut command = job(&scratch, &format!("{mode} --tick {round}"), "echo ran; exec cat");
            command.env("PILOTMAN_BACKEND", url(port)).stdin(Stdio::piped());
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
        };
        // Equal callers meet that gap only now and then, so the first rounds widen it with a distant winner.
        let has_head_start = round < 2;
        let first = start(if has_head_start { far.port() } else { near.port() });
        until("the winner has the lock", || !has_head_start || is_held());
        let mut callers = [first, start(near.port()), start(near.port())];
        until("two callers give up", || callers.iter_mut().filter_map(|caller| caller.try_wait().unwrap()).count() > 1);
        let outputs = callers.map(|caller| caller.wait_with_output().unwrap());
        let results = (outputs.each_ref().map(code), outputs.iter().map(out).collect::<String>());
        assert_eq!(results, ([0; 3], "ran\n".into()), "round {round} with {mode}: {outputs:?}");
    }
}

#[test]
fn record_keeps_the_last_run_and_the_last_success() {
    let scratch = Scratch::new();
    expect(&scratch, "--tick a", 0, "ran a");
    assert_eq!(job(&scratch, "--tick b", "sleep 0.1; exit 3").status().unwrap().code(), Some(3));
    scratch.write_script("broken", "#!/no/such/interpreter\n");
    for _ in 0..2 {
        assert_eq!(code(&scratch.run(&["run", "--tick", "c", "x", "./broken"])), 127);
    }
    let status = json(&scratch, &["status", "x"]);
    let last = &status["last_run"];
    assert_eq!(json!([last["tick"], last["state"], last["exit_status"]]), json!(["b", "failed", 3]));
    assert!(last["duration_ms"].as_f64() >= Some(100.0), "{status}");
    assert!(status["last_success_ago_ms"].as_f64() >= last["ago_ms"].as_f64(), "{status}");

    let run = Running::start(job(&scratch, "--tick c", &format!("trap '{CRASH}' USR1; echo $$; sleep 600 & wait")), "");
    let shows = |text| out(&scratch.run(&["status", "x"])).contains(text);
    assert!(shows("last run: running") && shows("last success: "));
    signal(run.child_pid(), Signal::SIGUSR1);
    until("the crash shows", || shows("last run: crashed"));
    let _other = begin(&scratch, "--token");
    until("the crash shows behind another holder", || shows("last run: crashed"));
}

#[test]
fn jobs_alerts_unless_each_job_has_a_recent_success() {
    let scratch = Scratch::new();
    let alert = |arguments: &[&str]| {
        let output = scratch.run(&[&["jobs", "--max-age"], arguments].concat());
        (code(&output), err(&output).split('\'').skip(1).step_by(2).collect::<Vec<_>>().join(" "))
    };
    assert_eq!((code(&scratch.run(&["jobs"])), alert(&["25h"]).0), (0, 1));
    for line in ["run --tick a x true", "run --tick b x false", "run no-job true", "elect leader true"] {
        scratch.run(&Vec::from_iter(line.split(' ')));
    }
    assert_eq!([alert(&["25h"]), alert(&["1ms"])], [(0, "".into()), (1, "x".into())]);
    let long = "n".repeat(70);
    scratch.run(&["run", "--at-least", "1h", &long, "false"]);
    assert_eq!([alert(&["25h"]), alert(&["25h", "x", "typo"])], [(1, long.clone()), (1, "typo".into())]);

    let page = out(&scratch.run(&["jobs"]));
    assert!(page.contains(&long) && page.contains("failed (1)"), "{page}");
    assert!(page.lines().all(|line| line.chars().count() <= 80), "{page}");
    let job = &json(&scratch, &["jobs", "--max-age", "25h"])[1];
    let expected = json!(["x", "failed", pilotman::backend::host_name(), false]);
    assert_eq!(json!([job["name"], job["state"], job["host"], job["overdue"]]), expected);
}

#[cfg(feature = "redis")]
#[test]
fn outage_is_69_for_jobs_and_after_one_period() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let proxy = pilotman_testkit::proxy::Proxy::in_front_of(server.ports()[0]).unwrap();
    proxy.refuse();
    let url = format!("redis://127.0.0.1:{}", proxy.port());
    expect(&Scratch::new(), &format!("--backend {url} --retry-unreachable --skip-if-held --once-per 200ms"), 69, "");
    for names in [&[][..], &["x"]] {
        assert_eq!(code(&Scratch::new().run(&[&["--backend", &url, "jobs", "--max-age=1h"], names].concat())), 69);
    }
}

#[test]
fn resumed_backfill_repeats_no_tick() {
    let scratch = Scratch::new();
    let days = Vec::from_iter((1..=20).map(|day| format!("2026-03-{day:02}")));
    for day in &days {
        expect(&scratch, &format!("--tick {day}"), 0, &format!("ran {day}"));
    }
    assert_eq!(code(&scratch.run(&["prune", "--older-than", "0s", "--yes"])), 0);
    for day in &days {
        expect(&scratch, &format!("--tick {day}"), 0, "");
    }
    expect(&scratch, "--tick 2026-03-01 --force", 0, "ran 2026-03-01");
    assert_eq!(json(&scratch, &["jobs"]).as_array().unwrap().len(), 1);
}

#[test]
fn periods_leave_no_pages() {
    let scratch = Scratch::new();
    // Each length has ticks of its own.
    for seconds in [1, 2, 3, 4, 5, 6, 8, 9, 10, 12, 15, 16, 18, 20, 24, 25, 30, 36] {
        assert!(job(&scratch, &format!("--once-per {seconds}s"), "true").status().unwrap().success());
    }
    let files = std::fs::read_dir(scratch.path("locks")).unwrap().map(|entry| entry.unwrap().file_name());
    assert_eq!(files.filter(|file| file.to_str().unwrap().ends_with(".pm-job")).count(), 1);
}
