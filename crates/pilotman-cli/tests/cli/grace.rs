//! Tests that all processes of a job have the grace period while its lock is held, and no longer.

use std::path::Path;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::Process;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;

use crate::common::*;
use crate::terminal::Session;

const SUBCOMMANDS: [&str; 3] = ["run", "elect", "cron"];
const CHAIN: &str = "./x.sh && ./y.sh";

/// Reactions of `x.sh` to `TERM`.
const CLEANS_UP: &str = "sleep 0.5 && echo cleaned >>log; exit";
const GOES_ON: &str = "sleep 100";
const IGNORES_SIGNALS: &str = r#"trap "" TERM INT; echo ignoring >>log; sleep 100"#;

/// `TERM` comes after 3 s. Waiting for the whole grace period would exceed every timeout of these tests.
const LONG_GRACE: End = End::Limit { at_most: "90s", grace: "87s" };

/// What ends the hold.
#[derive(Clone, Copy)]
enum End {
    Limit { at_most: &'static str, grace: &'static str },
    Lease,
}

/// A shell line that runs `x.sh` under the lock `x`.
struct Job {
    pilotman: Process,
    scratch: Scratch,
}

impl Job {
    /// Returns once `x.sh` runs.
    fn start(subcommand: &str, url: &str, end: End, line: &str, on_term: &str) -> Self {
        let scratch = Scratch::new();
        let script = format!(
            "#!/bin/sh
            [ -e pid ] && exit 1 # a later run of cron
            trap 'echo term >>log; {on_term}' TERM
            sleep 100 &
            echo $$ >pid
            wait"
        );
        scratch.write_script("x.sh", &script);
        scratch.write_script("y.sh", "#!/bin/sh\necho next step >>log");

        let (url, options) = match end {
            End::Lease => (url.to_owned(), vec!["--lease", "6s", "--grace", "3s"]),
            // `elect` has no `--at-most`.
            End::Limit { at_most, grace } if subcommand == "elect" => {
                (with_option(url, &format!("hold-at-most={at_most}")), vec!["--grace", grace])
            }
            End::Limit { at_most, grace } => (url.to_owned(), vec!["--at-most", at_most, "--grace", grace]),
        };
        let mut command = scratch.pilotman(&[subcommand, "--json"]);
        command.env("PILOTMAN_BACKEND", url).env("ME", env!("CARGO_BIN_EXE_pilotman"));
        if subcommand == "cron" {
            let crontab = format!("CRON_TZ=UTC\n# pilotman: x {}\n* * * * * * * {line}\n", options.join(" "));
            command.arg(scratch.write("crontab", &crontab));
        } else {
            command.args(options).args(["x", "--", "sh", "-c", line]);
        }

        let pilotman = Process::spawn("pilotman", command, &scratch.path("events")).unwrap();
        until("the script's start", || scratch.read("pid").ends_with('\n'));
        Self { pilotman, scratch }
    }

    fn is_script_running(&self) -> bool {
        Path::new("/proc").join(self.scratch.read("pid").trim()).exists()
    }

    /// Returns the script's log as the lock's next holder finds it. The script must be dead by then.
    fn log_at_next_hold(&self, url: &str) -> String {
        let check = "read -r pid <pid; [ ! -e /proc/$pid ] && cat log";
        let next = self.scratch.run(&["--backend", url, "run", "-w", "20s", "x", "sh", "-c", check]);
        assert_eq!(code(&next), 0, "{next:?}\n{}", self.scratch.read("events"));
        out(&next)
    }

    /// Returns once the script has outlived its shell for a while.
    fn await_grace(&self) {
        until("TERM", || self.scratch.read("events").contains(r#""event":"lost""#));
        thread::sleep(Duration::from_millis(500));
        assert!(self.is_script_running(), "the script was killed with its shell");
    }

    /// Signals `pilotman`, and checks that a script with [`IGNORES_SIGNALS`] goes on.
    fn expect_to_survive(&self, sent: Signal) {
        until("the script ignores signals", || self.scratch.read("log").contains("ignoring"));
        signal(self.pilotman.id().cast_signed(), sent);
        thread::sleep(Duration::from_millis(500));
        assert!(self.is_script_running(), "{sent} has killed the script");
    }
}

/// Runs the cases side by side, because they mostly sleep. A failure shows its case as the name of the thread.
fn for_each(cases: &[&str], check: impl Fn(&str) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            thread::Builder::new().name((*case).to_owned()).spawn_scoped(scope, || check(case)).unwrap();
        }
    });
}

/// Ends a job's hold, and checks what the next holder finds. A file lock would hide an early release, because the
/// script inherits it.
fn check_log(subcommand: &str, end: End, line: &str, on_term: &str, expected: &str) {
    let server = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let url = format!("redis://127.0.0.1:{}?lease=10m", proxy.port());
    let mut job = Job::start(subcommand, &url, end, line, on_term);
    if matches!(end, End::Lease) {
        proxy.requests(Flow::Hold);
    }

    assert_eq!(job.log_at_next_hold(&server.url()), expected, "{line}");
    if subcommand != "cron" {
        assert_eq!(job.pilotman.wait_exit(TEST_TIMEOUT).unwrap().code(), Some(76));
    }
}

#[test]
fn script_cleans_up_at_the_time_limit_and_the_release_follows() {
    if is_skipped("redis") {
        return;
    }
    for line in ["./x.sh", CHAIN] {
        for_each(&SUBCOMMANDS, |subcommand| check_log(subcommand, LONG_GRACE, line, CLEANS_UP, "term\ncleaned\n"));
    }
}

#[test]
fn script_cleans_up_before_the_lease_ends_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    for_each(&SUBCOMMANDS, |subcommand| check_log(subcommand, End::Lease, CHAIN, CLEANS_UP, "term\ncleaned\n"));
}

#[test]
fn script_cleans_up_outside_the_group_of_the_command() {
    if is_skipped("redis") {
        return;
    }
    let lines = [
        "setsid --wait ./x.sh && ./y.sh",
        "bash -c 'set -m; ./x.sh & wait' && ./y.sh",
        "$ME run inner sh -c './x.sh && ./y.sh' && ./y.sh",
    ];
    for_each(&lines, |line| check_log("run", LONG_GRACE, line, CLEANS_UP, "term\ncleaned\n"));
}

#[test]
fn script_that_goes_on_is_killed_before_the_time_limit_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    let end = End::Limit { at_most: "5s", grace: "2s" };
    for_each(&SUBCOMMANDS, |subcommand| check_log(subcommand, end, CHAIN, GOES_ON, "term\n"));
}

#[test]
fn script_that_goes_on_is_killed_before_the_lease_ends_in_real_time() {
    if is_skipped("redis") {
        return;
    }
    for_each(&SUBCOMMANDS, |subcommand| check_log(subcommand, End::Lease, CHAIN, GOES_ON, "term\n"));
}

#[test]
fn script_cleans_up_even_if_the_command_answers_term_with_success() {
    let locks = Scratch::new();
    let job = Job::start("run", &locks.url(), LONG_GRACE, "trap 'exit 0' TERM; ./x.sh & wait", CLEANS_UP);
    assert_eq!(job.log_at_next_hold(&locks.url()), "term\ncleaned\n");
}

/// The command ends at once, so its leftovers would get `TERM` after 4 s. The limit's `TERM` comes after 3 s.
#[test]
fn leftover_gets_no_second_term_during_the_grace_period_in_real_time() {
    let locks = Scratch::new();
    let end = End::Limit { at_most: "7s", grace: "4s" };
    let job = Job::start("elect", &locks.url(), end, "./x.sh &", "sleep 2 && echo cleaned >>log; exit");
    assert_eq!(job.log_at_next_hold(&locks.url()), "term\ncleaned\n");
}

#[test]
fn reported_loss_ends_the_grace_period() {
    for_each(&SUBCOMMANDS, |subcommand| {
        let locks = Scratch::new();
        let job = Job::start(subcommand, &locks.url(), LONG_GRACE, CHAIN, GOES_ON);
        job.await_grace();
        std::fs::remove_file(out(&locks.run(&["name", "x"])).trim()).unwrap();
        until("the script's end", || !job.is_script_running());
    });
}

#[test]
fn second_signal_ends_the_grace_period_of_leftovers() {
    for_each(&["run", "elect"], |subcommand| {
        let locks = Scratch::new();
        let mut job = Job::start(subcommand, &locks.url(), LONG_GRACE, CHAIN, IGNORES_SIGNALS);
        job.await_grace();
        job.expect_to_survive(Signal::SIGTERM);
        signal(job.pilotman.id().cast_signed(), Signal::SIGTERM);
        assert_eq!(job.pilotman.wait_exit(TEST_TIMEOUT).unwrap().code(), Some(76));
        assert!(!job.is_script_running());
    });
}

/// `pkill pilotman` signals the guardian, and also the wrapper, which passes its signal on.
#[test]
fn one_signal_for_both_supervisors_lets_the_cleanup_finish_in_real_time() {
    for_each(&["run", "elect"], |subcommand| {
        let locks = Scratch::new();
        let cleanup = r#"trap "" TERM; sleep 3; echo cleaned >>log; exit"#;
        let job = Job::start(subcommand, &locks.url(), LONG_GRACE, &format!("echo $PPID >guardian; {CHAIN}"), cleanup);
        job.await_grace();
        signal(job.scratch.read("guardian").trim().parse().unwrap(), Signal::SIGTERM);
        // The kernel merges two signals if the first is still pending.
        thread::sleep(Duration::from_millis(20));
        signal(job.pilotman.id().cast_signed(), Signal::SIGTERM);
        assert_eq!(job.log_at_next_hold(&locks.url()), "term\ncleaned\n");
    });
}

#[test]
fn second_signal_leaves_the_command_its_grace_period() {
    let locks = Scratch::new();
    let job = Job::start("run", &locks.url(), LONG_GRACE, "exec ./x.sh", IGNORES_SIGNALS);
    job.expect_to_survive(Signal::SIGTERM);
    job.expect_to_survive(Signal::SIGTERM);
}

#[test]
fn ctrl_c_ends_the_grace_period_of_leftovers() {
    let scratch = Scratch::new();
    scratch.write_script("x.sh", "#!/bin/sh\ntrap '' TERM INT\necho $$ >pid\nexec sleep 100");
    let mut session = Session::start(&scratch);
    session.send(&format!("$P run --at-most 90s --grace 87s x sh -c '{CHAIN}'\n"));
    session.expect("limit");
    let script = Path::new("/proc").join(scratch.read("pid").trim());
    until("the script's end", || {
        session.send("\x03");
        thread::sleep(Duration::from_millis(100));
        !script.exists()
    });
}

#[test]
fn slow_cleanup_of_a_leftover_can_use_the_terminal() {
    let scratch = Scratch::new();
    let cleanup = "sleep 2; stty echo </dev/tty && echo cleaned >log; exit";
    scratch.write_script("x.sh", &format!("#!/bin/sh\ntrap '{cleanup}' TERM\nsleep 100 &\nwait"));
    let mut session = Session::start(&scratch);
    session.send(&format!("$P run --at-most 90s --grace 87s x sh -c '{CHAIN}'\n"));
    until("the cleanup's end", || scratch.read("log").contains("cleaned"));
}

#[test]
fn killing_pilotman_ends_the_grace_period() {
    for_each(&SUBCOMMANDS, |subcommand| {
        let locks = Scratch::new();
        let job = Job::start(subcommand, &locks.url(), LONG_GRACE, CHAIN, GOES_ON);
        job.await_grace();
        signal(job.pilotman.id().cast_signed(), Signal::SIGKILL);
        until("the script's end", || !job.is_script_running());
    });
}

#[test]
fn script_is_killed_with_its_shell_after_a_reported_loss() {
    for_each(&SUBCOMMANDS, |subcommand| {
        let locks = Scratch::new();
        let end = End::Limit { at_most: "1h", grace: "90s" };
        let job = Job::start(subcommand, &locks.url(), end, CHAIN, GOES_ON);
        std::fs::remove_file(out(&locks.run(&["name", "x"])).trim()).unwrap();
        until("the script's end", || !job.is_script_running());
    });
}
