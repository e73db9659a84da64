//! Jobs, `elect`, `top`, labels and physical names, with their options and events.

use serde_json::Value;

use crate::command::{Scratch, encoded, signal, until};
use crate::schema::{assert_type, document, events};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

#[track_caller]
fn event(text: &str, name: &str) -> Value {
    events(text).into_iter().find(|event| event["event"] == name).unwrap_or_else(|| panic!("no {name} in {text}"))
}

#[test]
fn subcommands_take_their_options() {
    for line in [
        "run x true",
        "run --retry-unreachable --at-most 1h --show-command x -- true",
        "run --skip-if-held --at-least 1m --at-most=1h --retry-failed x -- true",
        "wait --retry-unreachable x",
        "elect x true",
        "elect --value a --grace 1s --label a=b --show-command x -- true",
        "elect -q x true",
        "elect --quiet x true",
        "elect -v x true",
        "elect --verbose x true",
        "--backend memory:// elect --lease 30s x true",
        "top --once --all --interval 1s --no-color",
        "top --once -a",
        "top --once -s x y",
        "top --once --shared x",
        "top --once -x x",
        "top --once --exclusive x",
        "top --once --permits 3 x",
        "man elect",
        "man top",
    ] {
        let ended = Scratch::new().run(&words(line));
        assert_eq!(ended.status, 0, "{line}: {ended:?}");
    }
}

#[test]
fn job_runs_once_in_its_interval() {
    let scratch = Scratch::new();
    assert_eq!(scratch.run(&words("run --at-least 1h x echo ran")).expect(0), "ran\n");
    assert_eq!(scratch.run(&words("run --at-least 1h --skip-if-held x echo ran")).expect(0), "");
    let ended = scratch.run(&words("run --json --at-least 1h x echo ran"));
    assert_eq!(event(&ended.stderr, "skipped")["succeeded"], true);
    assert_eq!(ended.expect(75), "");
}

#[test]
fn failed_job_runs_again_only_on_request() {
    let scratch = Scratch::new();
    scratch.run(&words("run --at-least 1h x false")).expect(1);
    assert_eq!(event(&scratch.run(&words("run --json --at-least 1h x true")).stderr, "skipped")["succeeded"], false);
    assert_eq!(scratch.run(&words("run --at-least 1h --retry-failed x echo ran")).expect(0), "ran\n");
}

#[test]
fn job_is_skipped_while_held_and_stopped_at_its_limit() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    assert_eq!(scratch.run(&words("run --skip-if-held x echo ran")).expect(0), "");
    holder.release().expect(0);
    scratch.run(&words("run --at-most 300ms x sleep 600")).expect(76);
}

#[test]
fn leader_runs_its_command_under_the_mutex() {
    let scratch = Scratch::new();
    let script = r#"$PILOTMAN status --json "$PILOTMAN_NAME"; test "$PILOTMAN_TOKEN" -gt 0 && exit 4"#;
    let ended = scratch.finish(scratch.script(&format!("$PILOTMAN elect --json x -- sh -c '{script}'")));
    assert!(event(&ended.stderr, "acquired")["token"].is_u64(), "{ended:?}");
    assert_eq!(event(&ended.stderr, "exit")["source"], "child");
    assert_eq!(document("lock", &ended.expect(4))["held"], true);
}

#[test]
fn observer_prints_each_leader() {
    let scratch = Scratch::new();
    let _observer = scratch.start(scratch.script("exec $PILOTMAN elect --observe --json x >seen"));
    let seen = |lines: usize| {
        until("the observer's line", || scratch.read("seen").matches('\n').count() >= lines);
        events(&scratch.read("seen")).remove(lines - 1)
    };
    assert_eq!(seen(1)["value"], Value::Null);
    let leader = scratch.start(scratch.command(&words("elect --value web-1 x sleep 600")));
    let led = seen(2);
    assert_eq!((&led["event"], &led["value"], led["token"].is_u64()), (&"leader".into(), &"web-1".into(), true));
    signal("TERM", leader.id());
    leader.wait().expect(128 + 15);
    assert_eq!(seen(3)["value"], Value::Null);
}

#[test]
fn restarting_candidate_leads_until_a_signal() {
    let scratch = Scratch::new();
    let script = "echo $PILOTMAN_TOKEN >>terms; test $(wc -l <terms) -lt 2 || exec sleep 600";
    let candidate = scratch.start(scratch.command(&["elect", "--restart", "x", "--", "sh", "-c", script]));
    until("the second term", || scratch.read("terms").matches('\n').count() == 2);
    signal("TERM", candidate.id());
    candidate.wait().expect(128 + 15);
    let tokens: Vec<u64> = scratch.read("terms").lines().map(|token| token.parse().unwrap()).collect();
    assert!(matches!(tokens[..], [first, second] if first < second), "{tokens:?}");
}

#[test]
fn top_shows_the_holder_with_its_labels() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&words("--label deploy=blue --label=zone=a x"));
    let snapshot = document("`top --json`", &scratch.run(&words("top --once --json")).expect(0));
    assert_type("array of lock", &snapshot["locks"]);
    let owner = snapshot["locks"][0]["holders"][0]["owner"].as_str().unwrap();
    assert!(owner.contains("deploy=blue") && owner.contains("zone=a"), "{snapshot}");
    assert!(scratch.run(&words("top --once")).expect(0).contains("deploy=blue"));
    holder.release().expect(0);
}

#[test]
fn physical_name_selects_the_same_lock() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    let printed = scratch.run(&["name", "x"]).expect(0);
    let physical = printed.trim_end();
    assert!(scratch.run(&words("list --physical")).expect(0).contains(physical));
    assert_eq!(scratch.run(&["name", "--physical", physical]).expect(0), printed);
    assert_eq!(document("lock", &scratch.run(&["status", "--json", "--physical", physical]).expect(0))["held"], true);
    scratch.run(&["top", "--once", "--physical", physical]).expect(0);
    scratch.run(&["wait", "-n", "--physical", physical]).expect(75);
    scratch.run(&["run", "-n", "--physical", physical, "true"]).expect(75);
    holder.release().expect(0);
    scratch.run(&["release", "--force", "--physical", physical]).expect(0);
}

#[test]
fn job_inherits_the_backend_and_its_held_locks() {
    let scratch = Scratch::new();
    let printed =
        scratch.run(&["run", "x", "--", "sh", "-c", r#"test -n "$PILOTMAN_HELD" && echo "$PILOTMAN_BACKEND""#]);
    assert_eq!(printed.expect(0).trim_end(), scratch.url());
}

#[test]
fn warning_is_an_event() {
    let ended = Scratch::new().run(&words("--backend memory:// run --json x true"));
    assert_eq!(event(&ended.stderr, "warning")["name"], "x");
    ended.expect(0);
}

#[test]
fn retried_outage_is_an_event() {
    if !crate::backends::tested().contains(&"redis") {
        return;
    }
    let scratch = Scratch::new();
    // A socket's path must be short, so this one goes through the working directory.
    let socket = if cfg!(target_os = "linux") { "/proc/self/cwd/none".into() } else { encoded(&scratch.path("none")) };
    let line = format!("--backend redis+unix://{socket} run --json --retry-unreachable -w 1s x true");
    let ended = scratch.run(&words(&line));
    assert_eq!(event(&ended.stderr, "unreachable")["name"], "x");
    ended.expect(69);
}
