//! The comparisons with other tools that the chart shows, and those of them that the README shows.

use std::fmt;

use anyhow::{Context, Result};

use super::figures::{Figures, PILOTMAN};
use super::report::NOISY;

/// A figure as `budgets.toml` names it, the other side, and a label that needs no further explanation.
type Choice = (&'static str, &'static str, &'static str);

const HEADLINES: &[Choice] = &[
    ("contention-redis longest-wait", "rslock", "Longest wait for a busy Redis lock, divided by the average wait"),
    ("service-postgres-far rate", "sqlx", "Requests of a web service, PostgreSQL 0.5 ms away"),
    ("service-redis-far rate", "rslock", "Requests of a web service, Redis 0.5 ms away"),
    ("pair-redis time", "rslock", "Time to lock and unlock, Redis on the same machine"),
    ("table-one-task-on-postgres rate", "bare", "Locks taken by one task on the table, against a hand-written lease"),
];

const ONLY_IN_CHART: &[Choice] = &[
    (
        "table-tasks-far-postgres rate",
        "bare",
        "Locks taken by 32 tasks on the lock table, against a hand-written lease, 1 ms away",
    ),
    ("service-redis-near rate", "rslock", "Requests of a web service, Redis on the same machine"),
    ("load-shared-redis-far rate", "rslock", "Calls of two clients that share 300 names, Redis 0.5 ms away"),
    ("dropped-redis-far time", "rslock", "Time to lock and drop the guard, Redis 0.5 ms away"),
    ("far-redis time", "rslock", "Time to lock and unlock, Redis 0.5 ms away"),
    ("command time", "flock", "Time to run an empty command under a file lock"),
    ("tasks-postgres rate", "sqlx", "Locks taken by 16 tasks on PostgreSQL"),
    ("tasks-redis-tokens rate", "rslock", "Locks taken by 64 tasks on Redis"),
    ("burst-redis-warm memory", "rslock", "Memory for a burst of 50 000 Redis locks"),
    ("burst-redis-warm time", "rslock", "Time for a burst of 50 000 Redis locks"),
    ("pair-postgres time", "sqlx", "Time to lock and unlock, PostgreSQL on the same machine"),
    ("pair-file time", "named-lock", "Time to lock and unlock a file that named-lock keeps open"),
    ("by-name-file time", "named-lock", "Time to lock and unlock a file by its name"),
    ("far-postgres time", "sqlx", "Time to lock and unlock, PostgreSQL 0.5 ms away"),
    ("tasks-quorum-tokens rate", "rslock", "Locks taken by 64 tasks on a Redis quorum"),
    ("contention-postgres hand-off", "sqlx", "Time to pass a PostgreSQL lock to the next waiter"),
    ("run-etcd time", "etcdctl", "Time to run an empty command under an etcd lock"),
];

pub(super) struct MainRow {
    pub(super) label: &'static str,
    pub(super) is_headline: bool,
    pub(super) ours: String,
    /// The other side's name and value.
    pub(super) theirs: String,
    pub(super) verdict: Verdict,
}

/// How pilotman does. The factors are greater than 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Verdict {
    Better(f64),
    Worse(f64),
    /// The difference is within the margin of error.
    Equal,
    Noisy,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (factor, word) = match *self {
            Self::Better(factor) => (factor, "better"),
            Self::Worse(factor) => (factor, "worse"),
            Self::Equal => return f.write_str("about equal"),
            Self::Noisy => return f.write_str(NOISY),
        };
        write!(f, "{factor:.*}× {word}", if factor < 10.0 { 2 } else { 0 })
    }
}

/// Returns the main rows, the headlines first.
pub(super) fn all(figures: &Figures) -> Result<Vec<MainRow>> {
    let row = |choice: &Choice| {
        let why = || format!("{} is not recorded: run `cargo xtask bench --record`", choice.0);
        compare(figures, choice).with_context(why)
    };
    HEADLINES.iter().chain(ONLY_IN_CHART).map(row).collect()
}

fn compare(figures: &Figures, choice: &Choice) -> Option<MainRow> {
    let (name, rival, label) = *choice;
    let (row, name) = name.split_once(' ')?;
    let figure = figures.row(row)?.figures.iter().find(|figure| figure.name == name)?;
    let (ours, theirs) = (figure.side(PILOTMAN)?, figure.side(rival)?);
    let is_more_better = figure.unit == "/s";
    let verdict = match figure.ratio(theirs) {
        None => Verdict::Noisy,
        Some((ratio, margin)) if (ratio - 1.0).abs() <= margin => Verdict::Equal,
        Some((ratio, _)) if (ratio > 1.0) == is_more_better => Verdict::Better(ratio.max(ratio.recip())),
        Some((ratio, _)) => Verdict::Worse(ratio.max(ratio.recip())),
    };
    Some(MainRow {
        label,
        is_headline: HEADLINES.contains(choice),
        ours: figure.quantity(ours.value),
        theirs: format!("{rival}: {}", figure.quantity(theirs.value)),
        verdict,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tests::against_rslock;

    #[test]
    fn a_higher_rate_is_better_and_a_higher_time_is_worse() {
        for (unit, numbers, expected) in [
            ("/s", [200.0, 100.0, 2.0, 0.1], "2.00× better"),
            ("/s", [80.0, 100.0, 0.8, 0.01], "1.25× worse"),
            ("µs", [200.0, 100.0, 2.0, 0.1], "2.00× worse"),
            ("µs", [5.0, 100.0, 0.05, 0.001], "20× better"),
            ("µs", [103.0, 100.0, 1.03, 0.04], "about equal"),
            ("µs", [143.0, 100.0, 1.43, 1.1], "too noisy to compare"),
        ] {
            let figures = Figures { machine: String::new(), rows: vec![against_rslock("a b", unit, numbers)] };
            assert_eq!(compare(&figures, &("a b", "rslock", "")).unwrap().verdict.to_string(), expected);
        }
    }
}
