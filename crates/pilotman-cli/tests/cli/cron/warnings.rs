//! Tests the warnings about what is accepted, but probably not meant.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use nix::sys::signal::Signal;
use pilotman_testkit::Process;

use super::{Instance, cron, with_crontab};
use crate::common::*;

fn start(scratch: &Scratch, command: std::process::Command) -> Instance {
    Instance(Process::spawn("pilotman", command, &scratch.path("log")).unwrap())
}

#[test]
fn only_suspicious_lines_get_a_warning() {
    for (lines, expected) in [
        ("#0 3 * * * /old\n\n@daily /new", Some("line 4: this job takes the name 'a'")),
        ("## @daily old --full\n@daily /new", Some("commented out in line 2")),
        ("# 0 3 * * * /same\n0 4 * * * /same", None),
        ("# 5 minutes after the backup of /srv\n# @daily suffices here\n# m h dom mon dow command\n@daily /x", None),
        ("@daily /x\n# @daily /old\n# pilotman: b\n@daily /y", None),
        ("@daily /x >log 2>&1 & ", Some("line 2: the &")),
        (r"@daily /x '\' '#'& # it's slow", Some("line 2: the &")),
        ("@daily /x && /y 2>&1", None),
        ("@daily /x & /y & wait", None),
        (r"@daily /x \&", None),
        ("@daily /x 'a & #' \"&\"", None),
        ("@daily /x # without &", None),
        (r"@daily /x --all \", Some("line 2: the command ends with")),
        (r"@daily /x \\", None),
        (r"@daily /x -exec /y {} \;", None),
    ] {
        let output = cron(&with_crontab(&format!("# pilotman: a\n{lines}")), &["--check"]).output().unwrap();
        let log = err(&output);
        assert_eq!((code(&output), log.lines().count()), (0, usize::from(expected.is_some())), "{lines}: {log}");
        assert!(expected.is_none_or(|warning| log.contains(warning)), "{lines}: {log}");
    }
}

#[test]
fn check_start_and_reload_give_the_same_warnings() {
    let scratch = with_crontab("# pilotman: a\n# @daily /old\n@yearly true &");
    set_permissions(scratch.path("crontab"), Permissions::from_mode(0o666)).unwrap();
    let counts = |log: &str| ["takes the name", "the & ends", "every user"].map(|words| log.matches(words).count());
    assert_eq!(counts(&err(&cron(&scratch, &["--check"]).output().unwrap())), [1; 3]);

    let mut instance = start(&scratch, cron(&scratch, &["--json", "--reload-on-hup"]));
    instance.wait_for("scheduling");
    instance.signal(Signal::SIGHUP);
    instance.wait_for("reloaded");
    instance.stop();
    assert_eq!(counts(&instance.log()), [2; 3]);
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
