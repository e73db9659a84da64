//! Tests a crowd on a store, half of which runs the released version.

use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::command::both_versions;
use crate::tokens::assert_rising;

const WORKERS: usize = 16;

/// Asserts that the crowd never exceeds its permits, and that its tokens rise.
pub(crate) fn check(url: &str) {
    let (versions, directory) = (both_versions(), tempfile::tempdir().unwrap());
    for (permits, options) in [(1, &[][..]), (3, &["--permits", "3"])] {
        let (log, began) = (directory.path().join(permits.to_string()), Instant::now());
        let script = "echo + $PILOTMAN_TOKEN >> $0; sleep 0.1; echo - $PILOTMAN_TOKEN >> $0";
        let job = ["--token", "crowd", "--", "sh", "-c", script, log.to_str().unwrap()];
        let arguments = [&["run"], options, &job].concat();
        thread::scope(|scope| {
            for version in versions.iter().cycle().take(WORKERS) {
                scope.spawn(|| {
                    version.run(url, &arguments).expect(0);
                    while began.elapsed() < Duration::from_secs(3) {
                        version.run(url, &arguments).expect(0);
                    }
                });
            }
        });
        let (mut running, mut tokens) = (0, Vec::new());
        for line in fs::read_to_string(&log).unwrap().lines() {
            running += if line.starts_with('+') { 1 } else { -1 };
            assert!(running <= permits, "{running} jobs ran on {permits} permits");
            tokens.extend(line.strip_prefix("+ ").map(|token| token.parse::<u64>().unwrap()));
        }
        // Only a job that already has one of the other permits can start later with a lower token.
        for (index, token) in tokens.iter().enumerate() {
            assert!(tokens[index..].iter().filter(|later| *later < token).count() < permits as usize, "{tokens:?}");
        }
        tokens.sort_unstable();
        assert_rising(&tokens);
    }
}
