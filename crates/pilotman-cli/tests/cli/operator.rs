//! Tests what an operator asks: who leads, when a job last ran, and what holds a key. Also tests that the answers fit
//! a terminal of 80 × 24.

use std::io::Read;
use std::num::NonZero;
use std::process::{Command, Output};

use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::servers::shared;
use serde_json::Value;

use crate::common::*;

const HOLD: [&str; 4] = ["--", "sh", "-c", "echo held; exec sleep 600"];

fn command_for(url: &str, arguments: &[&str]) -> Command {
    let mut command = pilotman_command(arguments);
    command.env("PILOTMAN_BACKEND", url);
    command
}

fn run(url: &str, arguments: &[&str]) -> Output {
    command_for(url, arguments).output().unwrap()
}

fn json(url: &str, arguments: &[&str]) -> Value {
    let output = run(url, arguments);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

fn hold(url: &str, arguments: &[&str]) -> Running {
    Running::start(command_for(url, &[arguments, &HOLD].concat()), "held")
}

/// Runs a command on a terminal of 80 × 24. Returns the lines that it wrote, and what remains on the screen.
fn on_small_terminal(command: Command) -> (Vec<String>, String) {
    let (mut child, mut terminal) = on_terminal(command, Some((24, 80)));
    let mut bytes = Vec::new();
    // The read ends with an error when the command has closed the terminal.
    let _ = terminal.read_to_end(&mut bytes);
    child.wait().unwrap();
    let mut parser = vt100::Parser::new(NonZero::new(24).unwrap(), NonZero::new(80).unwrap(), 0);
    parser.process(&bytes);
    (String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect(), parser.screen().contents())
}

/// Asserts that no line is wider than the terminal. A physical name must stay whole.
#[track_caller]
fn assert_fits(lines: &[String]) {
    let fits = |line: &String| line.chars().count() <= 80 || line.starts_with("physical name: ");
    assert!(!lines.is_empty() && lines.iter().all(fits), "{}", lines.join("\n"));
}

#[test]
fn status_and_top_show_the_leader_and_the_last_run() {
    let (scratch, redis, postgres) = (Scratch::new(), Node::start(&[]).unwrap(), shared("postgres").unwrap());
    let [service, job] = ["service", "job"].map(|name| format!("cli-{}-{name}", std::process::id()));
    for url in [&scratch.url(), &redis.url(), postgres.url()] {
        let never = json(url, &["status", "--json", &job]);
        assert_eq!((never.get("leader"), never.get("last_run")), (Some(&Value::Null), Some(&Value::Null)), "{never}");
        let _leader = hold(url, &["elect", "--value", "10.0.0.5:8080", &service]);
        // A busy server may miss the short time that the command allows for recording the end.
        until("a recorded failure", || {
            run(url, &["run", "--at-least", "1h", "--retry-failed", &job, "false"]);
            json(url, &["status", "--json", &job])["last_run"]["succeeded"] == false
        });
        let last = &json(url, &["top", "--once", "--json", &job])["locks"][0]["last_run"];
        assert!(last["owner"].as_str().unwrap().starts_with("pid ") && last["ago_ms"].is_number(), "{last}");
        assert!(out(&run(url, &["status", &job])).contains("\nlast run: failed, started "));
        assert!(out(&run(url, &["status", &service])).contains("\nleader: 10.0.0.5:8080\n"));
        let listed = json(url, &["top", "--once", "--json"]);
        let led = listed["locks"].as_array().unwrap().iter().find(|lock| lock["name"] == service);
        assert_eq!(led.unwrap_or_else(|| panic!("{listed}"))["leader"]["value"], "10.0.0.5:8080");
        let both = out(&run(url, &["top", "--once", &service, &job]));
        assert!(
            both.contains(&format!("{service}: leader: 10.")) && both.contains(&format!("{job}: last run")),
            "{both}"
        );
    }
    let expiry = redis.cli(&["TTL", &format!("pilotman:record:job:{{{job}}}")]).unwrap().integer().unwrap();
    assert!(expiry > 30 * 86_400 - 3600, "Redis keeps the record for only {expiry} s");
}

#[test]
fn unreadable_record_does_not_hide_the_holder() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    std::fs::write(format!("{}.pm-job", out(&scratch.run(&["name", "x"])).trim()), "damaged").unwrap();
    let status = json(&scratch.url(), &["status", "--json", "x"]);
    assert!(status["held"] == true && status["records_error"].as_str().unwrap().contains("not a valid"), "{status}");
    assert!(out(&scratch.run(&["status", "x"])).contains("last run unknown: "));
}

#[test]
fn observer_ends_when_its_reader_has_gone() {
    let scratch = Scratch::new();
    let mut observer = scratch.pilotman(&["elect", "--observe", "x"]);
    let mut observer = observer.stdout(std::process::Stdio::piped()).spawn().unwrap();
    observer.stdout.take().unwrap().read_exact(&mut [0; "nobody leads\n".len()]).unwrap();
    let start = std::time::Instant::now();
    while observer.try_wait().unwrap().is_none() && start.elapsed() < TEST_TIMEOUT {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    observer.kill().unwrap();
    assert_eq!(observer.wait().unwrap().code(), Some(0));
}

#[test]
fn physical_name_is_marked_and_can_be_given_back() {
    let server = shared("postgres").unwrap();
    let (url, key) = (server.url(), format!("-{},-2", std::process::id()));
    let holder = hold(url, &["run", "--physical", &key]);
    assert!(out(&run(url, &["list"])).contains(&format!("\n{key} (physical) ")));
    for arguments in [&["status", &key, "--json", "--physical"][..], &["status", "--physical", &key, "--json"]] {
        assert_eq!(json(url, arguments)["held"], true);
    }
    assert_eq!(out(&run(url, &["name", "--physical", &key])), format!("{key}\n"));
    assert_eq!(code(&run(url, &["wait", "-n", "--physical", &key])), 75);
    assert_eq!(json(url, &["top", "--once", "--json", "--physical", &key, "-1,-1", "-5"])["locks"][0]["held"], true);
    assert_eq!(out(&run(url, &["run", "--physical", "-1,-3", "echo", "-1,-4"])), "-1,-4\n");
    assert_eq!(code(&run(url, &["status", "--physical", "--jsno", &key])), 64);
    for arguments in [&["status"][..], &["top", "--once"], &["release", "--force", "--yes"]] {
        let output = run(url, &[arguments, &["--", &key]].concat());
        assert!(err(&output).contains("is also the physical name of a lock held by"), "{output:?}");
    }
    assert_eq!(err(&run(url, &["status", "some other name"])), "");
    assert_eq!(code(&run(url, &["release", "--force", "--yes", "--physical", &key])), 0);
    assert_eq!(holder.finish().0.code(), Some(76));
}

#[test]
fn postgres_lists_names_and_hosts_of_pilotman_holders() {
    let server = shared("postgres").unwrap();
    let (url, name) = (server.url(), format!("named-{}", std::process::id()));
    for kind in [&[][..], &["-s"], &["--permits", "2"]] {
        let holder = hold(url, &[&["run", &name], kind].concat());
        let process = format!("pid {} on ", holder.wrapper_pid());
        let listed = json(url, &["list", "--json"]);
        let is_ours = |lock: &&Value| lock["holders"][0]["owner"].as_str().is_some_and(|it| it.starts_with(&process));
        let lock = listed.as_array().unwrap().iter().find(is_ours).unwrap_or_else(|| panic!("{listed}"));
        assert_eq!(lock["name"], name);
    }
}

#[test]
fn tables_fit_80_columns() {
    let redis = Node::start(&[]).unwrap();
    let (url, name) = (redis.url(), "nightly-report:customers:eu-west-1");
    let _holder = hold(&url, &["elect", "--label", "deploy=blue", name]);
    for arguments in [&["list"][..], &["status", name], &["top", "--once"]] {
        let (lines, screen) = on_small_terminal(command_for(&url, arguments));
        assert_fits(&lines);
        assert!([name, "deploy=blue", " left", "token "].iter().all(|fact| screen.contains(fact)), "{screen}");
        assert!(out(&run(&url, arguments)).starts_with("NAME "), "a pipe gets the table");
    }
    let (lines, _) = on_small_terminal(command_for(&url, &["status", "free"]));
    assert!(lines[0].starts_with("NAME "), "a table that fits stays a table: {lines:?}");
}

#[test]
fn doctor_leaves_its_worst_finding_on_the_screen() {
    let redis = Node::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let (lines, screen) = on_small_terminal(command_for(&redis.url(), &["doctor"]));
    assert_fits(&lines);
    let last = screen.lines().rev().filter(|line| !line.starts_with(' ')).nth(1).unwrap();
    assert!(last.starts_with("problem ") && last.ends_with("eviction"), "{screen}");
}

#[test]
fn short_help_fits_one_screen_and_backends_its_width() {
    let mut help = pilotman_command(&["-h"]);
    help.env("NO_COLOR", "1");
    let (lines, screen) = on_small_terminal(help);
    assert_fits(&lines);
    assert!(screen.starts_with("Run a job") && screen.contains("  acquire "), "{screen}");
    assert_fits(&on_small_terminal(pilotman_command(&["backends"])).0);
}

#[test]
fn short_help_of_run_fits_one_screen() {
    let (lines, screen) = on_small_terminal(pilotman_command(&["run", "-h"]));
    assert_fits(&lines);
    assert!(screen.starts_with("Run COMMAND") && screen.contains("Example:"), "{screen}");
    let full = out(&pilotman_command(&["run", "--help"]).output().unwrap());
    assert!(["\nScheduled jobs:\n", "--status-fd", "Exit status:"].iter().all(|part| full.contains(part)), "{full}");
}

/// Counts the bytes that `list` reads, because time depends on the machine's load.
#[test]
fn list_reads_little_for_each_lock_of_one_holder() {
    const LOCKS: usize = 300;
    let scratch = Scratch::new();
    let names = Vec::from_iter((0..LOCKS).map(|index| format!("{index:0200}-{}", std::process::id()))).join(",");
    std::fs::create_dir(scratch.path("table")).unwrap();
    for url in [scratch.url(), format!("os://?directory={}", scratch.path("table").display())] {
        let _holder = hold(&url, &["run", "--all", &names]);
        let mut shell = Command::new("sh");
        shell.args(["-c", r#""$0" list --backend "$1" && cat /proc/$$/io"#, env!("CARGO_BIN_EXE_pilotman"), &url]);
        let page = out(&shell.output().unwrap());
        assert_eq!(page.matches(" (sh)").count(), LOCKS, "{page}");
        let bytes: usize = page.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap();
        // The holder's command line alone has 60 kB.
        assert!(bytes / LOCKS < 30_000, "{url}: {} bytes for each lock", bytes / LOCKS);
    }
}
