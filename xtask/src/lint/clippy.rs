//! Runs clippy with the feature combinations that users choose.

use anyhow::Result;

use crate::workspace::Package;
use crate::{shell, workspace};

/// The arguments that check all crates, targets and features at once.
const ALL_FEATURES: &[&str] = &["--workspace", "--all-targets", "--all-features"];

/// Extra combinations for `--full`. The single-feature combinations for the library and the CLI are read from their
/// manifests, so that a new backend is checked alone as soon as it has a feature.
const EXTRA_COMBINATIONS: [&[&str]; 3] = [
    &["--workspace", "--all-targets"],
    &["--package", "pilotman-core", "--no-default-features"],
    &["--package", "pilotman", "--no-default-features"],
];

/// The crates whose features users select.
const USER_FACING_CRATES: [&str; 2] = ["pilotman", "pilotman-cli"];

/// Runs clippy with all features, and with `full` also on the other feature combinations. Returns the failures.
///
/// # Errors
///
/// Fails if `cargo metadata` fails.
pub(super) fn run(full: bool) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    let further = if full { combinations(&workspace::metadata()?.packages) } else { Vec::new() };
    let all = ALL_FEATURES.iter().map(ToString::to_string).collect();
    for arguments in std::iter::once(all).chain(further) {
        let run = shell::run(shell::cargo().arg("clippy").args(arguments).args(["--", "-D", "warnings"]));
        failed.extend(run.err().map(|error| format!("{error:#}")));
    }
    Ok(failed)
}

fn combinations(packages: &[Package]) -> Vec<Vec<String>> {
    let owned = |words: &[&str]| words.iter().map(ToString::to_string).collect::<Vec<_>>();
    let mut all: Vec<Vec<String>> = EXTRA_COMBINATIONS.iter().map(|words| owned(words)).collect();
    for package in packages.iter().filter(|package| USER_FACING_CRATES.contains(&package.name.as_str())) {
        let single = package.features.keys().filter(|feature| !matches!(feature.as_str(), "default" | "full"));
        let with = |feature| owned(&["--package", &package.name, "--no-default-features", "--features", feature]);
        all.extend(single.map(|feature| with(feature)));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_feature_is_checked_alone() {
        let all = combinations(&workspace::metadata().unwrap().packages);
        let file = ["--package", "pilotman", "--no-default-features", "--features", "file"].map(str::to_owned);
        assert!(all.contains(&file.to_vec()), "{all:?}");
        assert!(!all.iter().any(|words| words.last().unwrap() == "full"), "{all:?}");
    }
}
