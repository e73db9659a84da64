//! Tells from a program's output what became of its one selected test.

use std::fmt;

use pilotman_testkit::harness::{parse_missing, parse_skip};

use crate::test::Summary;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Passed,
    Failed,
    Skipped,
    NotBuilt,
    /// There is no such test, or the program crashed or hung.
    NoResult,
}

impl Outcome {
    pub(super) fn of(output: &str) -> Self {
        // The harness counts a reported skip as passed, and a test that lacks its server as failed.
        if parse_missing(output).is_some() || output.lines().any(|line| parse_skip(line).is_some()) {
            return Self::Skipped;
        }
        let summary = Summary::from_last_result(output);
        match (summary.passed, summary.failed, summary.ignored) {
            (1, 0, 0) => Self::Passed,
            (0, 1, 0) => Self::Failed,
            (0, 0, 1) => Self::Skipped,
            _ => Self::NoResult,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Passed => "passed",
            Self::Failed => "failed",
            Self::Skipped => "was skipped",
            Self::NotBuilt => "did not compile",
            Self::NoResult => "gave no result",
        })
    }
}

/// Returns the first line of a failed test's message, so that a reader can see whether the edit caused it.
pub(super) fn failure_message(output: &str) -> &str {
    let line_after = |mark: &str| output.split_once(mark)?.1.lines().nth(1);
    // A test that returns an error has a report, but no panic.
    line_after(" panicked at ").or_else(|| line_after("\n---- ")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSED: &str = "test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 9 filtered out\n";
    const FAILED: &str = "test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 9 filtered out\n";

    #[test]
    fn only_a_test_that_ran_passes_or_fails() {
        let cases = [
            (PASSED, Outcome::Passed),
            (FAILED, Outcome::Failed),
            (&format!("the output of a child:\n{FAILED}{PASSED}"), Outcome::Passed),
            (&format!("SKIPPED a: needs root\n{PASSED}"), Outcome::Skipped),
            (&format!("missing prerequisite `redis`; install it\n{FAILED}"), Outcome::Skipped),
            ("test result: ok. 0 passed; 0 failed; 1 ignored", Outcome::Skipped),
            ("test result: ok. 0 passed; 0 failed; 0 ignored", Outcome::NoResult),
            ("running 1 test\n", Outcome::NoResult),
        ];
        for (output, expected) in cases {
            assert_eq!(Outcome::of(output), expected, "{output}");
        }
    }

    #[test]
    fn message_comes_from_the_panic_or_the_report() {
        assert_eq!(failure_message("\n---- a stdout ----\n\n'a' panicked at a.rs:1:1:\ntwo holders\n"), "two holders");
        assert_eq!(failure_message("\n---- a ----\nError: two holders\n"), "Error: two holders");
    }
}
