//! Tests the commands on a table that has a row for each invoice of a year.

use std::io::Read;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::postgres::Postgres;
use serde_json::Value;

use super::admin::{on_each_database, pilotman, run};
use crate::common::*;

type Sql<'a> = &'a dyn Fn(&str) -> std::io::Result<String>;

/// Adds the row of the free lock `invoice:`, and `count` copies with a number after their id.
pub(crate) fn add_free_rows(url: &str, sql: Sql<'_>, count: usize) {
    run(url, "run invoice: true");
    let numbers = if url.starts_with("postgres") {
        format!("generate_series(1,{count}) seq")
    } else {
        format!("seq_1_to_{count}")
    };
    let copies = format!("SELECT CONCAT(id,seq),version,written,body FROM pilotman_lock,{numbers}");
    sql(&format!("INSERT INTO pilotman_lock {copies} WHERE id='mutex:invoice:'")).unwrap();
}

/// Returns a proxy for a server, and the URL that leads through it.
pub(crate) fn behind_proxy(url: &str) -> (Proxy, String) {
    let port = url.rsplit_once(':').unwrap().1.split('/').next().unwrap();
    let proxy = Proxy::in_front_of(port.parse().unwrap()).unwrap();
    let url = url.replace(&format!(":{port}/"), &format!(":{}/", proxy.port()));
    (proxy, url)
}

fn hold(url: &str, arguments: &str) -> Running {
    let mut holder = pilotman(url, &format!("{arguments} sh -c"));
    holder.arg("echo held; exec sleep 600");
    Running::start(holder, "held")
}

fn json(url: &str, arguments: &str) -> Value {
    serde_json::from_slice(&run(url, arguments).stdout).unwrap()
}

/// Returns each lock's physical name, once for each holder.
fn holds(locks: &Value) -> Vec<&str> {
    let mut holds = Vec::new();
    for lock in locks.as_array().unwrap() {
        holds.extend(lock["holders"].as_array().unwrap().iter().map(|_| lock["physical"].as_str().unwrap()));
    }
    holds.sort_unstable();
    holds
}

#[test]
fn monitoring_receives_only_the_rows_that_it_shows_under_load() {
    on_each_database(|url, sql| {
        add_free_rows(url, sql, 100_000);
        let _holders = [
            hold(url, "run --lease 10m a-first"),
            hold(url, "run --lease 10m invoice:5x"),
            hold(url, "run --lease 10m --shared catalogue"),
            hold(url, "run --lease 10m --shared catalogue"),
            hold(url, "run --lease 10m --permits 2 smtp"),
            hold(url, "elect --lease 10m leader"),
            // This name looks like a part of a free lock's record.
            hold(url, r#"run --lease 10m "holds":[]"#),
        ];
        for job in ["backup", "invoice:7x", "zebra"] {
            run(url, &format!("run --at-least 1h {job} true"));
        }
        let (proxy, proxied) = behind_proxy(url);

        let expected = [
            r#"mutex:"holds":[]"#,
            "mutex:a-first",
            "mutex:invoice:5x",
            "mutex:leader",
            "rw:catalogue",
            "rw:catalogue",
            "semaphore:smtp",
        ];
        assert_eq!(holds(&json(&proxied, "list --held --json")), expected);
        assert_eq!(holds(&json(&proxied, "top --once --json")["locks"]), expected);
        let jobs = json(&proxied, "jobs --json");
        let names: Vec<_> = jobs.as_array().unwrap().iter().map(|job| &job["name"]).collect();
        assert_eq!(names, ["backup", "invoice:7x", "zebra"]);
        assert!(proxy.reply_bytes() < 100_000, "the three commands have received {} bytes", proxy.reply_bytes());
    });
}

/// A request scans 10 000 rows, and returns at most 999.
#[test]
fn held_locks_are_listed_across_the_ends_of_pages_and_scans_under_load() {
    on_each_database(|url, sql| {
        let _holder = hold(url, "run --lease 10m held");
        run(url, "run invoice: true");
        let numbers = if url.starts_with("postgres") { "generate_series(1,25000) seq" } else { "seq_1_to_25000" };
        let is_held = "(seq<=1500 OR seq BETWEEN 11900 AND 12100 OR seq%1000=0)";
        let model = format!("CASE WHEN {is_held} THEN 'mutex:held' ELSE 'mutex:invoice:' END");
        let copies = format!("SELECT CONCAT('copy:',100000+seq),version,written,body FROM pilotman_lock,{numbers}");
        sql(&format!("INSERT INTO pilotman_lock {copies} WHERE id={model}")).unwrap();
        for foreign in [false, true] {
            if foreign {
                // The 10 000th row is then another program's, and its id can't be part of a statement.
                sql("INSERT INTO pilotman_lock VALUES ('copy:109999''s','1',0,'mine')").unwrap();
            }
            let held = json(url, "list --held --json");
            let mut names = holds(&held);
            assert_eq!(names.len(), 1 + 1500 + 201 + 23);
            names.dedup();
            assert_eq!(names.len(), 1 + 1500 + 201 + 23);
        }
    });
}

#[test]
#[ignore = "long: lists 200 000 rows twice"]
fn long_list_needs_little_memory_under_load() {
    let server = Postgres::start(&[]).unwrap();
    add_free_rows(&server.url(), &|sql| server.sql(sql), 200_000);
    for arguments in ["list", "list --json"] {
        let mut list = pilotman(&server.url(), arguments).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = list.stdout.take().unwrap();
        // The rest doesn't fit into the pipe, so the process is still there.
        output.read_exact(&mut vec![0; 8_000_000]).unwrap();
        let status = std::fs::read_to_string(format!("/proc/{}/status", list.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let kilobytes: usize = peak.trim().trim_end_matches(" kB").parse().unwrap();
        drop(output);
        assert!(list.wait().unwrap().success());
        assert!(kilobytes < 128_000, "{arguments} needs {kilobytes} kB");
    }
}

#[test]
fn doctor_says_when_pruning_is_due_under_load() {
    on_each_database(|url, sql| {
        let analyze = if url.starts_with("postgres") { "ANALYZE pilotman_lock" } else { "ANALYZE TABLE pilotman_lock" };
        let advises_pruning = || {
            sql(analyze).unwrap();
            out(&run(url, "doctor --json")).contains("pilotman prune")
        };
        run(url, "run other true");
        assert!(!advises_pruning());
        // MariaDB's estimate is rough.
        add_free_rows(url, sql, 160_000);
        assert!(advises_pruning());
    });
}

fn shown_on_terminal(command: Command) -> String {
    let (mut child, mut terminal) = on_terminal(command, None);
    let mut shown = Vec::new();
    // The read ends with an error when the command has closed the terminal.
    let _ = terminal.read_to_end(&mut shown);
    assert!(child.wait().unwrap().success());
    String::from_utf8(shown).unwrap()
}

/// Starts a server with 1500 leftovers, which runs `action` when the second page of them is deleted.
fn server_with_two_pages(action: &str) -> Postgres {
    let server = Postgres::start(&[]).unwrap();
    add_free_rows(&server.url(), &|sql| server.sql(sql), 1499);
    let function =
        format!("CREATE FUNCTION act() RETURNS trigger AS $$BEGIN {action};RETURN old;END$$ LANGUAGE plpgsql");
    let trigger = "CREATE TRIGGER act BEFORE DELETE ON pilotman_lock FOR EACH ROW \
                   WHEN (old.id='mutex:invoice:999') EXECUTE FUNCTION act()";
    server.sql(&format!("{function};{trigger}")).unwrap();
    server
}

#[test]
fn prune_in_the_background_draws_no_count() {
    let server = server_with_two_pages("PERFORM pg_sleep(1)");
    let mut shell = Command::new("sh");
    let script = r#"set -m; stty tostop; "$0" prune --yes --older-than 0s >/dev/null & wait $!"#;
    shell.args(["-c", script, env!("CARGO_BIN_EXE_pilotman")]);
    shell.env("PILOTMAN_BACKEND", with_option(&server.url(), "scope=lease&operation-timeout=30s"));
    let shown = shown_on_terminal(shell);
    assert!(!shown.contains("so far"), "{shown}");
}

#[test]
fn prune_shows_a_running_count_only_on_a_terminal() {
    let server = server_with_two_pages("PERFORM pg_sleep(2)");
    let url = server.url();
    let piped = run(&url, "prune --dry-run --older-than 0s");
    assert!(err(&piped).is_empty() && out(&piped).ends_with("would remove 1500 leftovers\n"), "{}", err(&piped));
    let quiet = shown_on_terminal(pilotman(&url, "prune -q --dry-run --older-than 0s"));
    assert_eq!(quiet, "would remove 1500 leftovers\r\n");

    let shown = shown_on_terminal(pilotman(&url, "prune --yes --older-than 0s"));
    let (counts, list) = shown.split_once("invoice:, last used").unwrap();
    assert!(counts.contains("removed 999 leftovers so far") && counts.ends_with("   \r"), "{counts:?}");
    assert!(list.ends_with("removed 1500 leftovers\r\n") && !list.contains("so far"));

    add_free_rows(&url, &|sql| server.sql(sql), 1499);
    assert_eq!(err(&run(&url, "prune --yes --older-than 0s")), "");
}

fn start_prune(server: &Postgres) -> std::process::Child {
    let mut prune = pilotman(&server.url(), "prune --yes --older-than 0s");
    prune.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[track_caller]
fn assert_reports_the_first_page(output: &Output) {
    assert!(err(output).contains("after removing at least 999 leftovers") && out(output).is_empty(), "{output:?}");
}

#[test]
fn prune_that_fails_says_how_many_it_has_removed() {
    let server = server_with_two_pages("RAISE check_violation");
    let output = start_prune(&server).wait_with_output().unwrap();
    assert_reports_the_first_page(&output);
    assert_eq!(code(&output), 78);
}

#[test]
fn prune_that_is_interrupted_says_how_many_it_has_removed() {
    let server = server_with_two_pages("PERFORM pg_sleep(50)");
    let prune = start_prune(&server);
    until("the second page", || server.sql("SELECT wait_event FROM pg_stat_activity").unwrap().contains("PgSleep"));
    signal(prune.id().cast_signed(), Signal::SIGTERM);
    let output = prune.wait_with_output().unwrap();
    assert_reports_the_first_page(&output);
    assert_eq!(output.status.signal(), Some(Signal::SIGTERM as i32));
}

/// The job's first run comes after the check has begun, by more than clocks may differ.
#[test]
fn slow_check_does_not_take_a_new_run_for_one_in_the_future_in_real_time() {
    let server = Postgres::start(&[]).unwrap();
    let (proxy, proxied) = behind_proxy(&server.url());
    proxy.requests(Flow::Hold);
    let mut check = pilotman(&with_option(&proxied, "connect-timeout=60s"), "jobs --check -q");
    let check = check.stderr(Stdio::piped()).spawn().unwrap();
    until("the check connects", || proxy.connections() > 0);
    std::thread::sleep(Duration::from_secs(7));
    let mut job = pilotman(&server.url(), "run --schedule");
    assert!(job.args(["* * * * * * UTC", "often", "true"]).status().unwrap().success());
    proxy.requests(Flow::Pass);
    let output = check.wait_with_output().unwrap();
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
}
