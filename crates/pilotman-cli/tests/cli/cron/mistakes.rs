//! Tests that a crontab which would not do what it seems to do is refused, and that its healthy neighbours are not.

use std::process::Output;

use super::{cron, with_crontab};
use crate::common::*;

/// The `lines` begin in line 2, below a name.
fn check(lines: &str) -> Output {
    cron(&with_crontab(&format!("# pilotman: a\n{lines}")), &["--check"]).output().unwrap()
}

#[track_caller]
fn assert_refused(cases: &[(&str, &str)]) {
    for (lines, cause) in cases {
        let output = check(lines);
        let log = err(&output);
        assert!(code(&output) == 78 && log.lines().count() == 2 && log.contains(cause), "{lines}: {log}");
    }
}

#[test]
fn healthy_neighbours_of_the_mistakes_are_accepted() {
    for lines in [
        r"@daily /x -exec /y {} \;",
        r"@daily /x '\'",
        r"@daily /x # from C:\",
        "@daily /x && /y 2>&1",
        "@daily /x & /y & wait",
        r"@daily /x \&",
        "@daily /x 'a & #' \"&\"",
        "@daily /x # without &",
        r#"@daily /x "App\\Jobs\\Mail""#,
        r"@daily /x '\''\'server",
        r"@daily /x # \\server",
        "# 0 3 * * * /same\n0 4 * * * /same",
        "# 5 minutes after the backup of /srv\n# @daily suffices here\n# m h dom mon dow command\n@daily /x",
        "@daily /x\n# @daily /old\n# pilotman: b\n@daily /y",
        "# a\u{a0}b\nWORDS=a\u{a0}b\n@daily /x a\u{a0}b",
        "@daily '/a\u{a0}b'",
        "@daily A=a\u{a0}b /x",
        "*/60 * * * * /x",
        "0 */24 * * * /x",
        "0 3 * * mon-sun /x",
        "0 3 * * sun-sun,0-0 /x",
        "HOME=/\n@daily cd && /x",
        "HOME=/\n@daily cd; /x",
        "HOME=/\n@daily (cd /srv && /x)",
        "HOME=/\n@daily /bin/bash -l -c 'cd /app && bin/rails runner x'",
        "HOME=/\n@daily . $HOME/.profile; cd /app && ./x",
        "HOME=/\n@daily . /etc/profile && cd /app && ./x",
        "# * * * * * command to be executed\n# 0 3 * * * = every night at three\n0 3 * * * /x",
        "#0 3 * * * /same >/dev/null\n0 3 * * * /same 2>&1 | logger",
        "@daily /x\nHOME=/",
    ] {
        let output = check(lines);
        assert_eq!(code(&output), 0, "{lines}: {output:?}");
    }
}

#[test]
fn continued_line_is_refused() {
    let cause = "line 2: the command ends with \\,";
    assert_refused(&[("@daily /x --all \\\n--keep=30", cause), (r"@daily /x \ ", cause), (r"@daily /x 'a \", cause)]);
}

#[test]
fn job_in_the_background_is_refused() {
    let cause = "line 2: the final &";
    assert_refused(&[("@daily /x >log 2>&1 & ", cause), (r"@daily /x '\' '#'& # it's slow", cause)]);
}

#[test]
fn double_backslash_is_refused_where_schedulers_differ() {
    let cause = "line 2: Debian's cron turns";
    assert_refused(&[
        (r"@daily /x \\", cause),
        (r"@daily /x -exec /y {} \\;", cause),
        (r"@daily /x 'a\\.b'", cause),
        (r#"@daily /x "\\$HOME""#, cause),
        (r#"@daily /x "\\\\server""#, cause),
    ]);
}

#[test]
fn name_of_a_job_that_is_commented_out_is_refused() {
    assert_refused(&[
        ("#0 3 * * * /old\n\n@daily /new", "line 4: this job would take the name 'a'"),
        ("## @daily old --full\n@daily /new", "commented out in line 2"),
    ]);
}

#[test]
fn invisible_character_is_refused_where_it_changes_the_meaning() {
    let in_name = "line 2: the variable's name has a no-break space (U+00A0)";
    assert_refused(&[
        ("CRON_TZ\u{a0}=Asia/Tokyo\n@daily /x", in_name),
        ("\u{a0}CRON_TZ=Asia/Tokyo\n@daily /x", in_name),
        ("\u{feff}CRON_TZ=Asia/Tokyo\n@daily /x", "line 2: the variable's name has an invisible character (U+FEFF)"),
        ("CRON_TZ=Asia/Tokyo\u{a0}\n@daily /x", "line 2: the time zone has a no-break space"),
        ("0\u{a0}3 * * * /x", "line 2: the schedule has a no-break space"),
        ("0 3 * * *\u{2009}/x", "line 2: the schedule has an unusual space (U+2009)"),
        ("0 3 * * * \u{a0}/x", "line 2: the word after the schedule has a no-break space"),
        ("\u{a0}0 3 * * * /x", "line 2: the line has a no-break space"),
    ]);
}

#[test]
fn schedule_that_is_due_more_often_than_it_seems_is_refused() {
    assert_refused(&[
        ("*/90 * * * * /x", "line 2: '*/90' in the schedule matches once in each hour"),
        ("0 */48,5 * * * /x", "line 2: '*/48' in the schedule matches once in each day"),
        ("0 3 * * 0-Sun /x", "line 2: '0-sun' in the schedule spans the whole week"),
    ]);
}

#[cfg(feature = "memory")]
#[test]
fn start_refuses_a_job_with_an_impossible_lease() {
    let scratch = with_crontab("# pilotman: a --lease 1ms\n@yearly true\n");
    let mut command = cron(&scratch, &[]);
    command.env("PILOTMAN_BACKEND", "memory://");
    let mut instance =
        super::Instance(pilotman_testkit::Process::spawn("cron", command, &scratch.path("log")).unwrap());
    instance.expect_exit(78);
    assert!(instance.log().contains("line 2: a lease of"), "{}", instance.log());
}

#[test]
fn home_is_refused_for_a_job_that_would_start_elsewhere() {
    let cause = "line 3: cron would start this job in the HOME";
    assert_refused(&[("HOME=/\n@daily rm -r cache", cause), ("HOME=/no/such\n@daily /cdrom/x", cause)]);
    assert_refused(&[("HOME=/\n@daily sh -c 'rm -r cache; cd /'", cause), ("HOME=/\n@daily . /x; rm -r cache", cause)]);
}

#[test]
fn home_may_be_the_working_directory() {
    let scratch = Scratch::new();
    std::os::unix::fs::symlink(scratch.path(""), scratch.path("link")).unwrap();
    scratch.write("crontab", &format!("HOME={}\n# pilotman: a\n@daily touch ran\n", scratch.path("link").display()));
    assert_eq!(code(&cron(&scratch, &["--now", "a"]).output().unwrap()), 0);
    assert!(scratch.path("ran").exists());
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn file_that_every_user_may_write_is_refused_where_its_owner_can_mend_that() {
    let script = r#"cd /app; export PILOTMAN_BACKEND=file:///root/locks
        printf 'CRON_TZ=UTC\n# pilotman: a\n@yearly true\n' >crontab
        try() { timeout 20 "$@" crontab >/root/log 2>&1 && s=0 || s=$?; echo $s $(grep -c o-w /root/log); }
        chmod 664 crontab; try $PILOTMAN cron --now a
        chmod 666 crontab; try $PILOTMAN cron --now a; try $PILOTMAN cron; try $PILOTMAN cron --check
        try env container=docker $PILOTMAN cron --now a
        mount --bind crontab crontab; mount -o remount,bind,ro crontab; try $PILOTMAN cron --now a"#;
    let new_root = crate::refusals::default_backend::NEW_ROOT;
    let Some(log) = crate::home::run_in_namespace(&format!("{new_root}\nchroot new sh -eu <<'END'\n{script}\nEND"))
    else {
        return;
    };
    assert_eq!(Vec::from_iter(log.lines()), ["0 0", "78 1", "78 1", "0 1", "0 0", "0 0"]);
}
