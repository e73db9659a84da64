//! Tests the warnings about what is accepted, but probably not meant.

use std::process::Stdio;

use nix::sys::signal::Signal;
use pilotman_testkit::Process;
use pilotman_testkit::wait::eventually;

use super::{EVERY_SECOND, Instance, cron, with_crontab, written_pid};
use crate::common::*;

fn start(scratch: &Scratch, command: std::process::Command) -> Instance {
    Instance(Process::spawn("pilotman", command, &scratch.path("log")).unwrap())
}

#[test]
fn check_start_and_reload_give_the_same_warnings() {
    let scratch = with_crontab("MAILTO=ops\nRANDOM_DELAY=5\n# pilotman: a\n@yearly date +%F\n");
    let counts = |log: &str| ["MAILTO", "RANDOM_DELAY", "the % stays"].map(|words| log.matches(words).count());
    assert_eq!(counts(&err(&cron(&scratch, &["--check"]).output().unwrap())), [1; 3]);

    let mut instance = start(&scratch, cron(&scratch, &["--json", "--reload-on-hup"]));
    instance.wait_for("scheduling");
    instance.signal(Signal::SIGHUP);
    instance.wait_for("reloaded");
    instance.stop();
    assert_eq!(counts(&instance.log()), [2; 3]);
}

#[test]
fn quiet_start_and_reload_warn_only_that_no_mail_is_sent() {
    let scratch = with_crontab(&format!("MAILTO=ops\nRANDOM_DELAY=5\n# pilotman: a\n{EVERY_SECOND} echo $$ >pid\n"));
    let mut instance = start(&scratch, cron(&scratch, &["-q", "--reload-on-hup"]));
    written_pid(&scratch);
    instance.signal(Signal::SIGHUP);
    eventually("both warnings", || instance.log().matches("warning: line 1: MAILTO").count() == 2);
    instance.stop();
    assert!(!instance.log().contains("RANDOM_DELAY"), "{}", instance.log());
}

#[test]
fn mode_of_a_pipe_or_a_device_is_ignored() {
    for input in [Stdio::piped(), Stdio::null()] {
        let output = Scratch::new().pilotman(&["cron", "--check", "/dev/stdin"]).stdin(input).output().unwrap();
        assert_eq!(err(&output), "pilotman: warning: the crontab has no jobs\n");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn quiet_start_warns_once_of_the_default_backend() {
    let script = r#"printf 'CRON_TZ=UTC\n# pilotman: job\n* * * * * * * touch ran\n' >crontab
        for option in -q --json; do
            rm -f ran
            $PILOTMAN cron $option crontab 2>&1 &
            until [ -e ran ]; do kill -0 $!; sleep 0.02; done
            kill $!; wait
        done"#;
    let Some(log) = crate::home::run_in_namespace(script) else { return };
    let quiet: Vec<_> = log.lines().filter(|line| !line.starts_with('{')).collect();
    assert!(quiet.len() == 1 && quiet[0].contains("set PILOTMAN_BACKEND='file:///"), "{log}");
    let start = events(&log).into_iter().find(|event| event["event"] == "scheduling").unwrap();
    assert_eq!(start["backend_url"], "file:///root/.local/state/pilotman/locks");
}

#[test]
fn start_names_the_backend_without_secrets_or_added_options() {
    let scratch = with_crontab("");
    let shown = |url: &str| {
        let instance = Instance::start(&scratch, url);
        assert!(!instance.log().contains("the default backend"));
        instance.wait_for("scheduling")["backend_url"].as_str().unwrap().to_owned()
    };
    assert_eq!(shown(&scratch.url()), scratch.url());
    #[cfg(feature = "redis")]
    assert_eq!(shown("redis://u:hunter2@127.0.0.1:1?prefix=a"), "redis://u:***@127.0.0.1:1?prefix=a");
}
