//! Tests the default backend when some jobs can't see the user's home directory.

use std::process::Command;

use crate::common::*;

/// Runs a script as root in new user and mount namespaces, where the home directory and `/var/tmp` are empty. The
/// script finds the binary in `$PILOTMAN`. Returns the script's output, or `None` if namespaces are unavailable or
/// root's home is not `/root`.
pub(crate) fn run_in_namespace(script: &str) -> Option<String> {
    let scratch = Scratch::new();
    let binary = scratch.path("pilotman");
    copy_program(env!("CARGO_BIN_EXE_pilotman"), &binary);
    let root_home_is_standard = std::fs::read_to_string("/etc/passwd").is_ok_and(|users| users.contains(":/root:"));
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-euc", script]).current_dir(scratch.path("."));
        remove_surroundings(&mut command);
        command.env("PILOTMAN", &binary).output()
    };
    let set_up = "mount -t tmpfs home /root; mount -t tmpfs tmp /var/tmp";
    if !root_home_is_standard || !unshare(set_up).is_ok_and(|output| output.status.success()) {
        pilotman_testkit::harness::skip("needs unshare(1), user namespaces, and /root as the home of root");
        return None;
    }
    let output = unshare(&format!("{set_up}\n{script}")).unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
    Some(out(&output))
}

/// A shell function that holds the lock in a job whose home directory is hidden under a tmpfs. Its argument is the
/// mount options. The function prints the exit status of a competing job that can see the home directory.
const HOLD_WITH_HIDDEN_HOME: &str = r#"
    hidden() {
        mkfifo held go
        unshare --mount sh -euc "mount -t tmpfs $1 none /root
            exec $PILOTMAN run x sh -c 'echo >held; cat go >/dev/null'" &
        read -r _ <held
        status=0
        $PILOTMAN run -n x true 2>/dev/null || status=$?
        echo "$status"
        echo >go
        wait
        rm held go
    }
"#;

#[test]
fn jobs_share_locks_whether_or_not_they_can_see_home() {
    let script = format!("{HOLD_WITH_HIDDEN_HOME}\nhidden '-o ro'\nhidden ''\n$PILOTMAN run x true");
    if let Some(stdout) = run_in_namespace(&script) {
        assert_eq!(stdout, "75\n75\n");
    }
}

#[test]
fn nested_call_detects_outer_lock_when_home_is_hidden() {
    let script = r#"$PILOTMAN run x unshare --mount sh -c '
        mount -t tmpfs -o ro none /root; timeout 60 $PILOTMAN run x true 2>/dev/null; echo $?'"#;
    if let Some(stdout) = run_in_namespace(script) {
        assert_eq!(stdout, "75\n");
    }
}

#[test]
fn job_does_not_get_the_url_of_the_default_backend() {
    let script = "$PILOTMAN run x sh -c 'echo ${PILOTMAN_BACKEND-none}; $PILOTMAN run y true'";
    if let Some(stdout) = run_in_namespace(script) {
        assert_eq!(stdout, "none\n");
    }
}

#[test]
fn nested_call_waits_for_file_of_same_name_in_another_directory() {
    let script = r#"mkdir a b; touch a/lock b/lock
        $PILOTMAN run --physical "$PWD/b/lock" env -u PILOTMAN_HELD $PILOTMAN run --physical "$PWD/a/lock" \
            $PILOTMAN run -w 100ms --physical "$PWD/b/lock" true 2>&1 || true"#;
    if let Some(stdout) = run_in_namespace(script) {
        assert!(stdout.contains(" within ") && !stdout.contains("an outer job"), "{stdout}");
    }
}

#[test]
fn system_without_a_passwd_file_uses_the_fallback_directory() {
    if let Some(stdout) = run_in_namespace("mount -t tmpfs etc /etc; $PILOTMAN run x $PILOTMAN name x") {
        assert!(stdout.starts_with("/var/tmp/pilotman-"), "{stdout}");
    }
}
