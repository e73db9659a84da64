//! Ticks, `jobs`, and the options of lease ids. A lease needs a server, so the step `binaries` takes and ends real ones.

use serde_json::{Value, json};

use crate::command::{Ended, Scratch};
use crate::schema::{assert_type, document, events};

const LEASE_ID: &str = "pm1-0123456789abcdef0123456789abcdef";

fn run(scratch: &Scratch, line: &str) -> Ended {
    scratch.run(&Vec::from_iter(line.split_whitespace()))
}

#[track_caller]
fn event(ended: &Ended, name: &str) -> Value {
    events(&ended.stderr).into_iter().find(|event| event["event"] == name).unwrap_or_else(|| panic!("{ended:?}"))
}

#[test]
fn job_runs_once_for_each_tick() {
    let scratch = Scratch::new();
    for (tick, printed) in [("a", "a\n"), ("a", ""), ("b", "b\n"), ("a", "")] {
        assert_eq!(run(&scratch, &format!("run --tick {tick} x printenv PILOTMAN_TICK")).expect(0), printed);
    }
    let skipped = event(&run(&scratch, "run --json --tick b x false"), "skipped");
    assert_type("run", &skipped);
    assert_eq!(json!([skipped["state"], skipped["tick"], skipped["exit_status"]]), json!(["succeeded", "b", 0]));
}

#[test]
fn failed_tick_runs_again_only_on_request() {
    let scratch = Scratch::new();
    run(&scratch, "run --tick a x false").expect(1);
    assert_eq!(run(&scratch, "run --tick a x echo ran").expect(75), "");
    assert_eq!(run(&scratch, "run --tick a --skip-if-held x echo ran").expect(0), "");
    assert_eq!(run(&scratch, "run --tick a --retry-failed x echo ran").expect(0), "ran\n");
}

#[test]
fn tick_is_missed_while_another_holds_the_lock() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["--tick", "a", "x"]);
    assert_eq!(run(&scratch, "run --tick a --skip-if-held x echo ran").expect(0), "");
    let ended = run(&scratch, "run --json --tick b -w 100ms -E 0 x echo ran");
    assert_eq!(event(&ended, "missed")["tick"], "b");
    assert_eq!(ended.expect(75), "");
    holder.release().expect(0);
}

/// Machines with different releases must derive the same tick. `#` stands for a digit.
#[test]
fn periods_keep_the_form_of_their_ticks() {
    for (period, form) in [
        ("minute", "####-##-##T##:##Z_1m"),
        ("15m", "####-##-##T##:##Z_15m"),
        ("hour", "####-##-##T##:00Z_1h"),
        ("6h", "####-##-##T##:00_6h"),
        ("day", "####-##-##"),
        ("week", "####-W##"),
        ("month", "####-##"),
    ] {
        let scratch = Scratch::new();
        let script = format!("TZ=UTC $PILOTMAN run --once-per {period} x printenv PILOTMAN_TICK");
        let tick = scratch.finish(scratch.script(&script)).expect(0);
        let fits = |(found, wanted): (char, char)| found == wanted || wanted == '#' && found.is_ascii_digit();
        assert!(tick.trim_end().len() == form.len() && tick.chars().zip(form.chars()).all(fits), "{period}: {tick}");
    }
}

#[test]
fn jobs_shows_each_job_and_alerts() {
    let scratch = Scratch::new();
    let jobs = |options: &str, status| {
        document("array of job", &run(&scratch, &format!("jobs --json {options}")).expect(status))
    };
    assert_eq!((jobs("", 0), jobs("--max-age 25h", 1)), (json!([]), json!([])));
    run(&scratch, "run --tick a good true").expect(0);
    assert_eq!(jobs("--max-age=25h", 0)[0]["overdue"], false);
    run(&scratch, "run --tick a bad false").expect(1);
    let holder = scratch.hold(&["--tick", "a", "busy"]);
    assert_eq!(jobs("", 0).as_array().unwrap().len(), 3);
    for (name, state, status) in
        [("good", "succeeded", 0), ("bad", "failed", 1), ("busy", "running", 1), ("new", "never-ran", 1)]
    {
        let job = &jobs(&format!("--max-age 25h {name}"), status)[0];
        assert_eq!(json!([job["name"], job["state"], job["overdue"]]), json!([name, state, status == 1]));
    }
    holder.release().expect(0);
    assert!(run(&scratch, "jobs").expect(0).contains("good"));
    let lock = document("lock with a job", &run(&scratch, "status --json bad").stdout);
    assert_eq!(json!([lock["last_run"]["exit_status"], lock["last_success_ago_ms"]]), json!([1, null]));
}

#[test]
fn history_has_the_details_of_earlier_ticks() {
    let scratch = Scratch::new();
    run(&scratch, "run --tick a x false").expect(1);
    run(&scratch, "run --tick b x true").expect(0);
    let runs = document("array of host of a run", &run(&scratch, "jobs --json --history x").expect(0));
    assert_eq!(json!([runs[1]["tick"], runs[1]["exit_status"]]), json!(["a", 1]));
    assert!(runs[1]["host"].is_string() && runs[1]["duration_ms"].is_number(), "{runs}");
}

#[test]
fn jobs_finds_a_job_by_its_physical_name() {
    let scratch = Scratch::new();
    let path = scratch.path("lock");
    let path = path.to_str().unwrap();
    scratch.run(&["run", "--tick", "a", "--physical", path, "true"]).expect(0);
    let jobs = document("array of job", &scratch.run(&["jobs", "--json", "--physical", path]).expect(0));
    assert_eq!(jobs[0]["state"], "succeeded");
}

/// Files have no leases, so a valid call exits with 78. An unknown option would be 64.
#[test]
fn acquire_and_release_take_their_options() {
    let scratch = Scratch::new();
    for options in [
        "",
        "--label reason=freeze --label=a=b",
        "-n -E 3 -q",
        "--no-wait --conflict-exit-code 3 --quiet",
        "-w 1s -v",
        "--wait 1s --retry-unreachable --verbose",
        "--json",
    ] {
        assert_eq!(run(&scratch, &format!("acquire --for 30m {options} x")).expect(78), "");
    }
    run(&scratch, &format!("release --lease-id {LEASE_ID} x")).expect(78);
    run(&scratch, &format!("--backend memory:// release --lease-id={LEASE_ID} x")).expect(76);
    run(&scratch, "acquire x").expect(64);
}

#[test]
fn new_subcommands_have_manual_pages() {
    for subcommand in ["acquire", "jobs"] {
        assert!(Scratch::new().run(&["man", subcommand]).expect(0).contains(&format!(".TH pilotman-{subcommand} ")));
    }
}
