//! Checks which crypto providers each choice of features brings. This reads cargo's plans, and compiles nothing.

use std::path::Path;

use anyhow::{Result, ensure};

use crate::{shell, workspace};

/// The features of rustls that add a provider.
const AWS_LC: &str = "aws_lc_rs";
const RING: &str = "ring";

/// The backends whose crates have the feature `tls`.
const WITH_OPTIONAL_PROVIDER: [&str; 8] = ["azure", "etcd", "kubernetes", "mssql", "mysql", "postgres", "redis", "s3"];
/// The backends whose drivers force aws-lc-rs.
const WITH_FORCED_PROVIDER: [&str; 3] = ["mongodb", "oracle", "zookeeper"];

pub(super) fn check(project: &Path) -> Result<()> {
    check_own_choice(project)?;
    check_provider_on_request()?;
    check_no_crypto_library()
}

fn check_own_choice(project: &Path) -> Result<()> {
    let without_tls = Build::of(project, "own-stack", "others")?;
    without_tls.expect_providers(&[])?;
    // With that feature, a redis-rs on native-tls would switch to rustls, and panic.
    ensure!(!without_tls.has_feature("redis", "tls-rustls"), "pilotman gives rustls to the program's redis-rs");

    Build::of(project, "own-stack", "others,ring")?.expect_providers(&[RING])?;
    Build::of(project, "own-stack", "others,aws-lc-rs")?.expect_providers(&[AWS_LC])
}

fn check_provider_on_request() -> Result<()> {
    let root = workspace::root();
    for backend in WITH_OPTIONAL_PROVIDER {
        Build::of(root, &format!("pilotman-{backend}"), "tls")?.expect_providers(&[AWS_LC])?;
    }
    for backend in WITH_OPTIONAL_PROVIDER.into_iter().chain(WITH_FORCED_PROVIDER) {
        Build::of(root, "pilotman-cli", backend)?.expect_providers(&[AWS_LC])?;
    }
    // Without these, a re-exported driver panics, fails, or connects in plain text.
    let full = Build::of(root, "pilotman", "full")?;
    for (driver, feature) in [("redis", "tokio-rustls-comp"), ("reqwest", "rustls"), ("tiberius", "rustls")] {
        ensure!(full.has_feature(driver, feature), "{} lacks {driver}/{feature}", full.name);
    }
    Ok(())
}

fn check_no_crypto_library() -> Result<()> {
    for (package, features) in [("pilotman", "default,redis"), ("pilotman-cli", "file,memory,os")] {
        let build = Build::of(workspace::root(), package, features)?;
        for library in ["aws-lc-rs", "ring"] {
            ensure!(build.features_of(library).is_none(), "{} builds {library}", build.name);
        }
    }
    Ok(())
}

/// The crates that a package needs with some of its features.
struct Build {
    name: String,
    /// One line for each crate: its name, its version, `|`, and its features.
    tree: String,
}

impl Build {
    fn of(directory: &Path, package: &str, features: &str) -> Result<Self> {
        let mut cargo = shell::cargo();
        cargo.current_dir(directory);
        cargo.args(["tree", "--quiet", "--edges", "normal,build", "--prefix", "none", "--format", "{p}|{f}"]);
        cargo.args(["--package", package, "--no-default-features", "--features", features]);
        Ok(Self { name: format!("{package} with {features}"), tree: shell::output(&mut cargo)? })
    }

    /// Returns the features of a crate, or `None` if it isn't built.
    fn features_of(&self, name: &str) -> Option<Vec<&str>> {
        let line = self.tree.lines().find(|line| line.split(' ').next() == Some(name))?;
        let (_, features) = line.rsplit_once('|')?;
        Some(features.split(',').collect())
    }

    fn has_feature(&self, name: &str, feature: &str) -> bool {
        self.features_of(name).is_some_and(|features| features.contains(&feature))
    }

    fn expect_providers(&self, expected: &[&str]) -> Result<()> {
        let found = Vec::from_iter([AWS_LC, RING].into_iter().filter(|provider| self.has_feature("rustls", provider)));
        ensure!(found == expected, "{} gives rustls the providers {found:?} instead of {expected:?}", self.name);
        Ok(())
    }
}
