//! Tests `--check`, `--now`, and the refusal of a bad file. The parser's own tests cover the syntax.

use super::{cron, with_crontab};
use crate::common::*;

#[test]
fn check_prints_three_due_times_and_touches_no_backend() {
    let scratch = with_crontab("MAILTO=ops\nCRON_TZ=Asia/Tokyo\n# pilotman: report\n@yearly date +\\%F >out\n");
    let output = cron(&scratch, &["--check"]).output().unwrap();
    let printed = out(&output);
    let lines: Vec<_> = printed.lines().collect();
    assert_eq!((code(&output), lines.len()), (0, 5), "{output:?}");
    assert_eq!(lines[..2], ["report: @yearly Asia/Tokyo", "  runs date +%F >out"]);
    for due in &lines[2..] {
        assert!(due.contains("-01-01 00:00:00 JST (") && due.ends_with("-12-31T15:00:00Z)"), "{due}");
    }
    assert!(err(&output).starts_with("pilotman: warning: line 1: MAILTO"), "{output:?}");
    assert!(!scratch.path("locks").exists());
}

#[test]
fn every_bad_line_is_listed_before_any_traffic() {
    let lines = [
        ("0 3 * * * unnamed", "has no name"),
        ("# pilotman: a --at-most soon", "--at-most"),
        ("@reboot start", "@reboot"),
        ("# pilotman: b --wait 5", "only these options"),
        ("0 3 * * * root backup", "remove that column"),
        ("# pilotman: c --at-most 1s --grace 2s", "--grace must be shorter"),
        ("0 0 3 * * * backup", "six fields"),
        ("PILOTMAN_BACKEND=redis://:hunter2@127.0.0.1", "above the first job"),
        ("export PASSWORD=hunter2", "leave out 'export'"),
        ("CRON_TZ=Europe/Berln", "is unknown"),
    ];
    let scratch = with_crontab(&lines.map(|(line, _)| line).join("\n"));
    for options in [&[][..], &["--check"], &["--now", "a"]] {
        let output = cron(&scratch, options).output().unwrap();
        let message = err(&output);
        assert_eq!((code(&output), message.lines().count()), (78, lines.len() + 1), "{message}");
        for (number, shown) in message.lines().enumerate().skip(1) {
            assert!(shown.starts_with(&format!("  line {number}: ")) && shown.contains(lines[number - 1].1), "{shown}");
        }
        assert!(!message.contains("hunter2"), "{message}");
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn file_that_cannot_run_here_is_refused() {
    for (text, reason) in [
        (&*"#\n".repeat(512 * 1024 + 1), "larger than 1 MiB"),
        ("TZ=Pacific/Marquesas\n# pilotman: a\n@daily true", "CRON_TZ=Pacific/Marquesas or CRON_TZ="),
        ("SHELL=/no/shell\n# pilotman: a\n@daily true", "line 1: "),
        ("# pilotman: a --lease 1m\n@daily true", "a lease can't be set"),
    ] {
        let output = cron(&with_crontab(text), &[]).output().unwrap();
        assert!(code(&output) == 78 && err(&output).contains(reason), "{output:?}");
    }
}

#[test]
fn shell_of_the_file_runs_the_jobs_below_it() {
    let scratch = with_crontab("CRON_TZ=UTC\nSHELL=/bin/echo\n# pilotman: job\n@daily true\n");
    let output = cron(&scratch, &["--now", "job"]).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "-c true\n"), "{output:?}");
}

#[test]
fn process_that_now_leaves_behind_keeps_no_lock() {
    let scratch = with_crontab("CRON_TZ=UTC\n# pilotman: job\n@daily sleep 100 >/dev/null 2>&1 & echo $!\n");
    let leftover = out(&cron(&scratch, &["--now", "job"]).output().unwrap());
    let next = scratch.run(&["run", "-n", "job", "true"]);
    signal(leftover.trim().parse().unwrap(), nix::sys::signal::Signal::SIGKILL);
    assert_eq!(code(&next), 0, "{next:?}");
}

#[test]
fn now_repeats_the_latest_due_time_with_the_variables_and_the_backend_of_the_file() {
    let other = Scratch::new();
    let scratch = with_crontab(&format!(
        "PILOTMAN_BACKEND={}\nCRON_TZ=UTC\nWORD = 'a b'\n# pilotman: job --start-within 1s\n\
         0 0 29 2 * echo \"$WORD$LATER $PILOTMAN_TICK\"; exit 3\nLATER=c\n",
        other.url()
    ));
    for _ in 0..2 {
        let output = cron(&scratch, &["--now", "job"]).output().unwrap();
        assert_eq!(code(&output), 3, "{output:?}");
        assert!(out(&output).starts_with("a b 2") && out(&output).ends_with("-02-29T00:00:00Z\n"), "{output:?}");
    }
    assert_eq!(code(&other.run(&["run", "--schedule", "0 0 29 2 * UTC", "job", "true"])), 75, "it has failed");
    assert!(!scratch.path("locks").exists());
    assert_eq!(code(&cron(&scratch, &["--now", "other"]).output().unwrap()), 64);
}
