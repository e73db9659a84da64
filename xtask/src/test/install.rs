//! Installs the packages that the tests need, or lists the commands to do so.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use pilotman_testkit::Package;
use pilotman_testkit::needs::SUBSTITUTES;

use super::programs;
use crate::shell;

/// The package manager that provides Debian's packages, or substitutes for some of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manager {
    Apt,
    Homebrew,
    /// Needs no root, because it installs into the build directory.
    Micromamba,
}

impl Manager {
    fn detect() -> Self {
        let works = |program: &str, arguments: &[&str]| {
            Command::new(program).args(arguments).stdout(Stdio::null()).status().is_ok_and(|status| status.success())
        };
        // Ask for a password only if somebody can type it.
        let sudo: &[&str] = if std::io::stdin().is_terminal() { &["true"] } else { &["-n", "true"] };
        if cfg!(target_os = "macos") && works("brew", &["--version"]) {
            Self::Homebrew
        } else if works("apt-get", &["--version"]) && (is_root() || works("sudo", sudo)) {
            Self::Apt
        } else {
            Self::Micromamba
        }
    }
}

/// Installs the packages that this system and this user can install.
///
/// # Errors
///
/// Fails if a package manager fails or is missing. The other package managers still run.
pub(crate) fn install(packages: &BTreeSet<Package>) -> Result<()> {
    let (target_directory, mut outcome) = (programs::target_directory()?, Ok(()));
    let has_debian = packages.iter().any(|package| matches!(package, Package::Debian(_)));
    let manager = if has_debian { Manager::detect() } else { Manager::Micromamba };
    for mut command in commands(packages, manager, &target_directory) {
        let result = shell::run(&mut command).context("cannot install the test prerequisites");
        outcome = outcome.and(result);
    }
    outcome
}

/// Returns the instructions for installing the packages.
pub(super) fn instructions(packages: &BTreeSet<Package>) -> String {
    let target_directory = programs::target_directory().unwrap_or_else(|_| PathBuf::from("target"));
    let lines = |manager| -> Vec<String> {
        let commands = commands(packages, manager, &target_directory);
        commands.iter().map(|command| format!("  {}\n", shell::line(command))).collect()
    };
    let usual = lines(if cfg!(target_os = "macos") { Manager::Homebrew } else { Manager::Apt });
    let others: String = lines(Manager::Micromamba).into_iter().filter(|line| !usual.contains(line)).collect();
    let heading = if others.is_empty() { "" } else { "These need only micromamba, and no root:\n" };
    format!("These commands install them; `--install` runs those that it can:\n{}{heading}{others}", usual.concat())
}

fn commands(packages: &BTreeSet<Package>, manager: Manager, target_directory: &Path) -> Vec<Command> {
    let mut commands = Vec::new();
    let debian: Vec<&str> = packages
        .iter()
        .filter_map(|package| if let Package::Debian(name) = package { Some(*name) } else { None })
        .collect();
    let substitutes =
        SUBSTITUTES.iter().filter(|substitute| substitute.debian.iter().any(|name| debian.contains(name)));
    let mut packages = packages.clone();
    match manager {
        Manager::Apt if debian.is_empty() => {}
        Manager::Apt => {
            let mut install = apt_get(&["install", "-y", "--no-install-recommends"]);
            install.args(&debian);
            commands.extend([apt_get(&["update"]), install]);
        }
        Manager::Homebrew => commands.extend(substitutes.map(|substitute| {
            let mut command = Command::new("brew");
            command.args(["install", substitute.homebrew]);
            command
        })),
        Manager::Micromamba => packages.extend(substitutes.map(|substitute| Package::Conda(substitute.conda))),
    }
    let npm: Vec<&str> = packages
        .iter()
        .filter_map(|package| if let Package::Npm(name) = package { Some(*name) } else { None })
        .collect();
    if !npm.is_empty() {
        let mut command = Command::new("npm");
        command.args(["install", "--no-audit", "--no-fund", "--prefix"]).arg(target_directory.join("npm")).args(npm);
        commands.push(command);
    }
    // Each version of a program needs its own directory.
    for package in packages {
        if let Package::ZooKeeper(name) = package {
            let mut command = Command::new("sh");
            command.arg(crate::workspace::root().join("testing/testkit/src/servers/zookeeper/install.sh"));
            command.arg(name).arg(target_directory.join("conda").join(name));
            commands.push(command);
        }
        if let Package::Conda(package) = package {
            let mut command = Command::new("micromamba");
            command.args(["create", "--quiet", "--yes", "--channel", "conda-forge", "--prefix"]);
            command.arg(target_directory.join("conda").join(package.replace('=', "-"))).arg(package);
            commands.push(command);
        }
    }
    commands
}

fn apt_get(arguments: &[&str]) -> Command {
    // Use `env`, because sudo doesn't pass the environment on. If another apt is running, wait for it.
    let mut command = Command::new(if is_root() { "env" } else { "sudo" });
    if !is_root() {
        command.arg("env");
    }
    command.args(["DEBIAN_FRONTEND=noninteractive", "apt-get", "-o", "DPkg::Lock::Timeout=500"]).args(arguments);
    command
}

#[cfg(unix)]
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

#[cfg(not(unix))]
pub(crate) fn is_root() -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_package_manager_is_called() {
        let (debian, conda) = ([Package::Debian("a"), Package::Debian("b")], Package::Conda("d=1"));
        let packages = debian.into_iter().chain([Package::Npm("c@1.0.0"), conda]).collect();
        let lines: Vec<String> =
            commands(&packages, Manager::Apt, Path::new("target")).iter().map(shell::line).collect();
        assert_eq!(lines.len(), 4, "{lines:?}");
        assert!(lines[0].ends_with("apt-get -o DPkg::Lock::Timeout=500 update"), "{lines:?}");
        assert!(lines[1].ends_with("install -y --no-install-recommends a b"), "{lines:?}");
        assert_eq!(lines[2], "npm install --no-audit --no-fund --prefix target/npm c@1.0.0");
        assert!(lines[3].ends_with("--channel conda-forge --prefix target/conda/d-1 d=1"), "{lines:?}");
        assert!(commands(&BTreeSet::new(), Manager::Apt, Path::new("")).is_empty());
    }

    #[test]
    fn substitutes_are_installed_without_apt_where_tests_find_them() {
        let packages = ["faketime", "postgresql", "postgresql-client"].map(Package::Debian).into();
        let lines = |manager| Vec::from_iter(commands(&packages, manager, Path::new("t")).iter().map(shell::line));
        assert_eq!(lines(Manager::Homebrew), ["brew install postgresql@15"]);
        let conda =
            "micromamba create --quiet --yes --channel conda-forge --prefix t/conda/postgresql-15 postgresql=15";
        assert_eq!(lines(Manager::Micromamba), [conda]);
        assert!(pilotman_testkit::servers::installed_in(Path::new("t")).contains(&"t/conda/postgresql-15/bin".into()));
    }
}
