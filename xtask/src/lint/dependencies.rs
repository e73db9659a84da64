//! Checks the layering of the workspace and what its features name, and rejects banned dependencies.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;

use super::Finding;
use crate::shell;
use crate::workspace::{Dependency, Package};

/// Crates that must not be in the dependency tree, each with its replacement.
const BANNED: [(&str, &str); 4] =
    [("openssl", "rustls"), ("openssl-sys", "rustls"), ("native-tls", "rustls"), ("ring", "aws-lc-rs")];

/// The layer of a workspace crate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role<'a> {
    Core,
    Connect,
    Session,
    /// The lock protocol for stores with conditional writes.
    Store,
    /// A backend crate, with the backend's name.
    Backend(&'a str),
    /// A crate that works inside another library's connections, such as `pilotman-sqlx`.
    Adapter,
    /// The `pilotman` library.
    Facade,
    /// `pilotman-cli`.
    Command,
    Conformance,
    /// The tests that the session backends share.
    SessionSuite,
    Testkit,
    /// `pilotman-simulator`, whose checkers the fault runs use.
    Simulator,
    /// Models, benchmarks, fault runs, examples and `xtask`: nothing depends on them.
    Tool,
}

/// Returns the layer of a crate, or `None` for a third-party crate.
pub(super) fn role(package: &str) -> Option<Role<'_>> {
    Some(match package {
        "pilotman" => Role::Facade,
        "examples" | "xtask" => Role::Tool,
        other => match other.strip_prefix("pilotman-")? {
            "core" => Role::Core,
            "connect" => Role::Connect,
            "session" => Role::Session,
            "store" => Role::Store,
            "diesel" | "sqlx" | "sqlx08" => Role::Adapter,
            "cli" => Role::Command,
            "conformance" => Role::Conformance,
            "session-suite" => Role::SessionSuite,
            "sweep" | "testkit" => Role::Testkit,
            // Stand-ins for servers that tests can't install.
            stand_in if stand_in.starts_with("testkit-") => Role::Testkit,
            "simulator" => Role::Simulator,
            "bench" | "faults" | "features" | "minimal" | "models" => Role::Tool,
            backend => Role::Backend(backend),
        },
    })
}

/// Returns whether a crate in the layer `from` is allowed to depend on a crate in `to`.
/// `for_tests` means a dev-dependency.
fn allowed(from: Role<'_>, to: Role<'_>, for_tests: bool) -> bool {
    use Role::{
        Adapter, Backend, Command, Conformance, Connect, Core, Facade, Session, SessionSuite, Simulator, Store,
        Testkit, Tool,
    };
    let always_allowed = match from {
        Core => false,
        // Stand-in servers build on the test kit.
        Testkit => to == Testkit,
        Connect | Conformance | Store => to == Core,
        Session => matches!(to, Core | Connect | Store),
        SessionSuite => matches!(to, Core | Session | Testkit),
        // These have no database sessions.
        Backend("etcd" | "redis" | "zookeeper") => matches!(to, Core | Connect),
        Backend("kubernetes" | "mongodb" | "s3") => matches!(to, Core | Connect | Store),
        Backend(_) => matches!(to, Core | Connect | Session | Store),
        Facade => matches!(to, Core | Session | Store | Backend(_)),
        Adapter => matches!(to, Core | Session | Store),
        Command => to == Facade,
        Simulator | Tool => to != Tool,
    };
    let allowed_in_tests = match to {
        Conformance | SessionSuite | Testkit => true,
        // The facade's and the command's tests may use the lower layers directly.
        Core | Backend(_) => matches!(from, Facade | Command | Conformance),
        Facade => from == Adapter,
        _ => false,
    };
    always_allowed || (for_tests && allowed_in_tests)
}

/// Checks that dependencies between workspace crates respect the layering.
pub(super) fn check_directions(packages: &[Package]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for package in packages {
        let Some(from) = role(&package.name) else {
            findings.push(Finding::new(
                &package.manifest_path,
                0,
                format!("{} is not assigned to a layer", package.name),
            ));
            continue;
        };
        for kind in [None, Some("build"), Some("dev")] {
            for name in package.dependency_names(kind).filter(|name| *name != package.name) {
                if role(name).is_some_and(|to| !allowed(from, to, kind == Some("dev"))) {
                    let message =
                        format!("{} must not depend on {name}: that would break the crate layering", package.name);
                    findings.push(Finding::new(&package.manifest_path, 0, message));
                }
            }
        }
    }
    findings
}

/// Checks that no feature of a published crate names a dev-dependency. Every build in the workspace accepts that, but
/// `cargo install` loads no dev-dependencies, and fails.
pub(super) fn check_features(package: &Package) -> Vec<Finding> {
    if !package.is_published() {
        return Vec::new();
    }
    let loaded = package.dependencies.iter().filter(|dependency| dependency.kind.as_deref() != Some("dev"));
    let loaded: BTreeSet<&str> = loaded.map(Dependency::key).collect();
    let mut findings = Vec::new();
    for (feature, entries) in &package.features {
        for (dependency, _) in entries.iter().filter_map(|entry| entry.split_once('/')) {
            if !loaded.contains(dependency.trim_end_matches('?')) {
                let message = format!(
                    "the feature {feature} names the dev-dependency {dependency}, which breaks `cargo install`"
                );
                findings.push(Finding::new(&package.manifest_path, 0, message));
            }
        }
    }
    findings
}

/// Lists the dependencies for all platforms with all workspace features enabled. `Cargo.lock` is unsuitable: it also
/// lists optional dependencies that nothing enables.
///
/// # Errors
///
/// Fails if cargo fails.
pub(super) fn tree() -> Result<String> {
    let arguments = ["--workspace", "--all-features", "--target", "all", "--edges", "all", "--prefix", "none"];
    let output = shell::cargo().arg("tree").args(arguments).args(["--format", "{p}"]).output()?;
    anyhow::ensure!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns a finding for each banned crate in the output of [`tree`].
pub(super) fn check_tree(path: &Path, tree: &str) -> Vec<Finding> {
    let built: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    let banned = BANNED.iter().filter(|(banned, _)| built.contains(banned));
    let finding = |(banned, replacement): &(&str, &str)| {
        let message = format!(
            "{banned} is a banned dependency: use {replacement} instead \
             (see `cargo tree --all-features --target all -i {banned}`)"
        );
        Finding::new(path, 0, message)
    };
    banned.map(finding).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    fn package(name: &str, dependency: &str, kind: Option<&str>) -> Package {
        let dependency = Dependency { name: dependency.to_owned(), rename: None, kind: kind.map(str::to_owned) };
        Package {
            name: name.to_owned(),
            manifest_path: PathBuf::from("Cargo.toml"),
            dependencies: vec![dependency],
            targets: Vec::new(),
            features: Default::default(),
            publish: None,
        }
    }

    fn violations(name: &str, dependency: &str, kind: Option<&str>) -> usize {
        check_directions(&[package(name, dependency, kind)]).len()
    }

    #[test]
    fn feature_of_a_published_crate_must_not_name_a_dev_dependency() {
        let with_feature = |entry: &str, kind| Package {
            features: [("mssql".to_owned(), vec![entry.to_owned()])].into(),
            ..package("pilotman", "helper", kind)
        };
        let broken = with_feature("helper/mssql", Some("dev"));
        assert!(check_features(&broken)[0].message.contains("mssql names the dev-dependency helper"));
        assert_eq!(check_features(&Package { publish: Some(Vec::new()), ..broken }), []);
        assert_eq!(check_features(&with_feature("helper?/mssql", None)), []);

        let mut renamed = with_feature("alias/mssql", None);
        renamed.dependencies[0].rename = Some("alias".to_owned());
        assert_eq!(check_features(&renamed), []);
    }

    #[test]
    fn layering_is_enforced() {
        assert_eq!(violations("pilotman-file", "pilotman-core", None), 0);
        assert_eq!(violations("pilotman-postgres", "pilotman-session", None), 0);
        assert_eq!(violations("pilotman-session", "pilotman-connect", None), 0);
        assert_eq!(violations("pilotman-redis", "pilotman-connect", None), 0);
        assert_eq!(violations("pilotman-s3", "pilotman-store", None), 0);
        assert_eq!(violations("pilotman", "pilotman-file", None), 0);
        assert_eq!(violations("pilotman-cli", "pilotman", None), 0);
        assert_eq!(violations("pilotman-core", "tokio", None), 0);

        assert_eq!(violations("pilotman-core", "pilotman-session", None), 1);
        assert_eq!(violations("pilotman-connect", "pilotman-session", None), 1);
        assert_eq!(violations("pilotman-store", "pilotman-session", None), 1);
        assert_eq!(violations("pilotman-s3", "pilotman-session", None), 1);
        assert_eq!(violations("pilotman-redis", "pilotman-session", None), 1);
        assert_eq!(violations("pilotman-file", "pilotman", None), 1);
        assert_eq!(violations("pilotman-file", "pilotman-redis", None), 1, "backends must not depend on each other");
        assert_eq!(violations("pilotman-cli", "pilotman-file", None), 1);
        assert_eq!(violations("pilotman", "pilotman-conformance", None), 1);
        assert_eq!(violations("stranger", "serde", None), 1);
    }

    #[test]
    fn tests_may_depend_on_test_crates_but_not_other_backends() {
        assert_eq!(violations("pilotman-file", "pilotman-conformance", Some("dev")), 0);
        assert_eq!(violations("pilotman-core", "pilotman-testkit", Some("dev")), 0);
        assert_eq!(violations("pilotman-file", "pilotman-redis", Some("dev")), 1);
        assert_eq!(violations("pilotman-file", "pilotman-conformance", Some("build")), 1);
        assert_eq!(violations("pilotman-mssql", "pilotman-testkit-mssql", Some("dev")), 0);
        assert_eq!(violations("pilotman-mssql", "pilotman-testkit-mssql", None), 1);
        assert_eq!(violations("pilotman-testkit-mssql", "pilotman-testkit", None), 0);
        assert_eq!(violations("pilotman-testkit-mssql", "pilotman-core", None), 1);
        assert_eq!(violations("pilotman-mysql", "pilotman-session-suite", Some("dev")), 0);
        assert_eq!(violations("pilotman-session-suite", "pilotman-mysql", None), 1);
    }

    #[test]
    fn banned_crates_are_found() {
        let findings = check_tree(Path::new("Cargo.lock"), "tls v1.0.0\nring v0.17.14 (*)\n");
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.contains("ring is a banned"), "{findings:?}");
        assert!(check_tree(Path::new("Cargo.lock"), "string v1.0.0\n").is_empty());
    }
}
