//! `cargo xtask faults`: runs the extended fault-injection tests for processes, servers and connections.

use anyhow::{Result, bail};
use clap::Args;

use crate::shell;

#[derive(Args)]
pub(crate) struct Options {
    /// The suites to run (default: all): os, elections, command, quorum, redis, postgres, mysql.
    #[arg(value_name = "SUITE")]
    suites: Vec<String>,
    /// How many processes each `os` test kills.
    #[arg(long, default_value_t = 1500)]
    kills: u32,
    /// How long each `elections` test runs, in seconds.
    #[arg(long, default_value_t = 1200)]
    seconds: u32,
}

/// A suite's name, its crate name without the `pilotman-` prefix, and its test filters.
type Suite = (&'static str, &'static str, &'static [&'static str]);

const SUITES: [Suite; 7] = [
    ("os", "os", &["kill::"]),
    ("elections", "cli", &["elections::"]),
    ("command", "cli", &["load::"]),
    ("quorum", "redis", &["redlock::minority::", "redlock::faults::", "redlock::checklist::loss::"]),
    ("redis", "redis", &["hung::", "failover::", "lost_replies::", "connections::", "discovery::", "tokens::"]),
    ("postgres", "postgres", &["loss::", "faults::", "stopped::"]),
    ("mysql", "mysql", &["loss::", "faults::", "stopped::"]),
];

pub(crate) fn run(options: &Options) -> Result<()> {
    for (_, package, filters) in select_suites(&options.suites)? {
        let mut test = shell::cargo();
        test.args(["test", "--package", &format!("pilotman-{package}"), "--test", package, "--"]).args(filters);
        // Run one test at a time, because the tests measure how quickly waiters get the lock.
        test.args(["--include-ignored", "--nocapture", "--test-threads=1"]);
        test.env("PILOTMAN_FAULTS_KILLS", options.kills.to_string());
        test.env("PILOTMAN_FAULTS_SECONDS", options.seconds.to_string());
        shell::run(&mut test)?;
    }
    Ok(())
}

fn select_suites(names: &[String]) -> Result<Vec<Suite>> {
    let known = SUITES.map(|(name, ..)| name);
    if let Some(name) = names.iter().find(|name| !known.contains(&name.as_str())) {
        bail!("unknown suite {name:?} (known: {})", known.join(", "));
    }
    Ok(SUITES.into_iter().filter(|suite| names.is_empty() || names.iter().any(|name| name == suite.0)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suites_are_selected_by_name() {
        let error = select_suites(&["oss".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("oss") && error.contains("known: os, elections"), "{error}");
        assert_eq!(select_suites(&[]).unwrap(), SUITES);
        assert_eq!(select_suites(&["os".to_owned()]).unwrap(), SUITES[..1]);
    }

    #[test]
    fn each_filter_matches_a_test_file() {
        for (_, package, filters) in SUITES {
            let tests = crate::workspace::root().join(format!("crates/pilotman-{package}/tests/{package}"));
            for filter in filters {
                let file = tests.join(filter.trim_end_matches("::").replace("::", "/") + ".rs");
                assert!(file.exists(), "{}", file.display());
            }
        }
    }
}
