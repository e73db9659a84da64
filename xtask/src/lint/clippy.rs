//! Runs clippy with the feature combinations that users choose.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::workspace::Package;
use crate::{fuzz, shell, workspace};

/// The arguments that check all crates, targets and features at once.
pub(crate) const ALL_FEATURES: &[&str] = &["--workspace", "--all-targets", "--all-features"];

/// Extra combinations for `--full`, besides those of [`single_features`].
const EXTRA_COMBINATIONS: [&[&str]; 10] = [
    &["--workspace", "--all-targets"],
    &["--package", "pilotman-core", "--no-default-features"],
    &["--package", "pilotman", "--no-default-features"],
    &["--package", "pilotman-sqlx", "--features=mysql"],
    &["--package", "pilotman-sqlx", "--features=postgres"],
    &["--package", "pilotman-sqlx08", "--features=mysql"],
    &["--package", "pilotman-sqlx08", "--features=postgres"],
    &["--package", "pilotman-diesel", "--features=postgres,r2d2"],
    &["--package", "pilotman-diesel", "--features=mysql,bb8"],
    &["--package", "pilotman-diesel", "--features=mariadb,deadpool"],
];

/// Runs clippy with all features enabled. If `full` is set, also runs it on the other feature combinations and on the
/// fuzz targets. Returns the failures.
///
/// # Errors
///
/// Fails if `cargo metadata` fails.
pub(super) fn run(full: bool) -> Result<Vec<String>> {
    let mut failed = Vec::new();
    let mut combinations = vec![to_strings(ALL_FEATURES)];
    if full {
        combinations.extend(EXTRA_COMBINATIONS.map(to_strings));
        let metadata = workspace::metadata()?;
        combinations.extend(single_features(&metadata.packages));
        let (manifest, target) = (fuzz::manifest()?, metadata.target_directory);
        combinations.push(vec![
            format!("--manifest-path={}", manifest.display()),
            format!("--target-dir={}", target.display()),
        ]);
    }
    for arguments in combinations {
        let run = shell::run(shell::cargo().arg("clippy").args(arguments).args(["--", "-D", "warnings"]));
        failed.extend(run.err().map(|error| format!("{error:#}")));
    }
    Ok(failed)
}

/// Returns one list of clippy arguments for each feature of the library or the command, with only that feature enabled.
/// The features come from the manifests, so a new backend is checked as soon as it gets a feature.
fn single_features(packages: &[Package]) -> Vec<Vec<String>> {
    // The command forwards most features to the library, so checking such a feature on the command covers the
    // library too. The command comes last here, so that its entries replace those of the library.
    let mut package_by_feature = BTreeMap::new();
    for name in ["pilotman", "pilotman-cli"] {
        let features =
            packages.iter().filter(|package| package.name == name).flat_map(|package| package.features.keys());
        package_by_feature.extend(features.map(|feature| (feature.as_str(), name)));
    }
    package_by_feature.retain(|feature, _| !matches!(*feature, "default" | "full"));
    let backend_crate_argument = |feature: &str| {
        let name = format!("pilotman-{}", feature.split('-').next()?);
        packages.iter().any(|package| package.name == name).then(|| format!("--package={name}"))
    };
    let all_backend_crate_arguments: BTreeSet<String> =
        package_by_feature.keys().copied().filter_map(backend_crate_argument).collect();
    let arguments = |(feature, package): (&str, &str)| {
        let mut arguments = to_strings(&["--package", package, "--no-default-features"]);
        arguments.push(format!("--features={package}/{feature}"));
        // Select all backend crates, so that the dependencies have the same features in each run and are checked only
        // once. This could hide a feature that one crate forgets to enable, but `.ci/packages publish` builds each
        // backend crate on its own.
        if backend_crate_argument(feature).is_some() {
            arguments.extend(all_backend_crate_arguments.iter().cloned());
            // pilotman-kubernetes leaves this choice to the program.
            arguments.extend(to_strings(&["--features", "k8s-openapi/earliest"]));
        }
        arguments
    };
    package_by_feature.into_iter().map(arguments).collect()
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_feature_is_checked_alone() {
        let all = single_features(&workspace::metadata().unwrap().packages);
        let features: Vec<&str> = all.iter().flatten().filter_map(|word| word.strip_prefix("--features=")).collect();
        assert_eq!(features.len(), all.len(), "{all:?}");
        for feature in ["pilotman-cli/file", "pilotman-cli/top", "pilotman/serde"] {
            assert!(features.contains(&feature), "{features:?}");
        }
        assert!(!features.contains(&"pilotman/full"), "{features:?}");
    }
}
