//! What Rust's test harness lacks: skipping a running test, and running a test again in a child process.

use std::io::Write;
use std::panic::{self, UnwindSafe};
use std::process::Command;

/// Starts the line with which [`skip`] reports to `cargo xtask test`.
const SKIP_MARK: &str = "SKIPPED ";

/// Precedes the name of a missing server or program in an error.
const MISSING_MARK: &str = "missing prerequisite `";

/// Reports the calling test as skipped. The test should then return. Call this on the test's own thread.
///
/// The harness still says "ok", but `cargo xtask test` counts the test as skipped.
pub fn skip(reason: &str) {
    let line = format!("{SKIP_MARK}{}: {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // Unlike `eprintln!`, this isn't captured. One write keeps the line whole.
    std::io::stderr().write_all(line.as_bytes()).expect("cannot report a skipped test");
}

/// Returns the name of the test and the reason, if [`skip`] wrote to this line of output.
pub fn parse_skip(line: &str) -> Option<(&str, &str)> {
    line.split_once(SKIP_MARK)?.1.split_once(": ")
}

/// Returns the message for a missing server or program, in the form that [`parse_missing`] recognizes.
pub(crate) fn missing_message(name: &str, advice: &str) -> String {
    format!("{MISSING_MARK}{name}`; {advice}")
}

/// Returns the name of the server or program, if this text contains the error that it is missing.
pub fn parse_missing(text: &str) -> Option<&str> {
    Some(text.split_once(MISSING_MARK)?.1.split_once('`')?.0)
}

/// Runs a test, and reports it as skipped if it panics with the error that a server or program is missing.
///
/// Under `cargo xtask test` the panic continues, because that command knows which servers are required.
pub fn skip_if_missing(test: impl FnOnce() + UnwindSafe) {
    let Err(payload) = panic::catch_unwind(test) else { return };
    match payload.downcast_ref::<String>().and_then(|message| parse_missing(message)) {
        Some(name) if std::env::var_os(crate::servers::SKIP_VARIABLE).is_none() => skip(&format!("needs {name}")),
        _ => panic::resume_unwind(payload),
    }
}

/// Returns whether the calling test can't run because this process isn't root, and if so reports it as skipped.
#[cfg(unix)]
pub fn skip_unless_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("needs root");
    }
    !is_root
}

/// Returns the arguments with which this program runs only `test`.
///
/// # Panics
///
/// If there is no such test. The harness would run nothing, and succeed.
#[track_caller]
pub fn only(test: &str) -> [&str; 5] {
    let program = std::env::current_exe().expect("the test program has a path");
    let list = Command::new(program).args([test, "--exact", "--list"]).output().expect("cannot list the tests");
    assert!(String::from_utf8_lossy(&list.stdout).contains(&format!("{test}: test")), "there is no test {test}");
    [test, "--exact", "--include-ignored", "--nocapture", "--test-threads=1"]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skip_names_its_test_although_output_is_captured() {
        const TEST: &str = "harness::tests::skip_names_its_test_although_output_is_captured";
        const IS_CHILD: &str = "PILOTMAN_TEST_SKIPS";
        if std::env::var_os(IS_CHILD).is_some() {
            return skip("needs: a tool");
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.args([TEST, "--exact", "--test-threads=1"]).env(IS_CHILD, "1").output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(errors.lines().find_map(parse_skip), Some((TEST, "needs: a tool")));
    }

    #[test]
    fn only_a_missing_prerequisite_outside_xtask_turns_a_panic_into_a_skip() {
        use crate::servers::SKIP_VARIABLE;
        const TEST: &str = "harness::tests::only_a_missing_prerequisite_outside_xtask_turns_a_panic_into_a_skip";
        const MESSAGE: &str = "PILOTMAN_TEST_PANIC";
        if let Ok(message) = std::env::var(MESSAGE) {
            return skip_if_missing(|| panic!("{message}"));
        }
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(only(TEST)).env_remove(SKIP_VARIABLE);
        assert!(!child.env(MESSAGE, "two holders").output().unwrap().status.success());
        let output = child.env(MESSAGE, missing_message("db", "install it")).output().unwrap();
        assert!(output.status.success());
        assert_eq!(String::from_utf8_lossy(&output.stderr).lines().find_map(parse_skip), Some((TEST, "needs db")));
        assert!(!child.env(SKIP_VARIABLE, "").output().unwrap().status.success());
    }

    #[test]
    #[should_panic(expected = "there is no test harness::tests::renamed")]
    fn unknown_test_is_not_run_again() {
        only("harness::tests::unknown_test_is_not_run_again");
        only("harness::tests::renamed");
    }
}
