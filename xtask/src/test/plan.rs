//! Finds the missing test prerequisites, and decides which of them the test run can do without.

use std::collections::BTreeSet;

use pilotman_testkit::{BackendNeeds, Package, Program, ServerKind, servers};

use super::install;
use super::skips::Skips;

/// The prerequisites of the selected tests that are not installed.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Missing {
    /// The missing programs, each with the reason it is needed.
    programs: Vec<(Program, String)>,
    /// The servers that lack a program.
    pub(crate) servers: Vec<String>,
    /// Whether anything is missing that skips.toml doesn't list.
    pub(super) has_required: bool,
}

/// Returns the programs and servers that these backends need but that are not installed. If `full` is set, includes
/// those that only `cargo xtask test --full` needs.
pub(super) fn missing(
    backends: &[&BackendNeeds],
    full: bool,
    skips: &Skips,
    installed: impl Fn(&Program) -> bool,
) -> Missing {
    missing_with_lookup(backends, full, skips, installed, servers::find)
}

fn missing_with_lookup<'a>(
    backends: &[&BackendNeeds],
    full: bool,
    skips: &Skips,
    installed: impl Fn(&Program) -> bool,
    find: impl Fn(&str) -> Option<&'a ServerKind>,
) -> Missing {
    let mut missing = Missing::default();
    let mut checked_servers = BTreeSet::new();
    for needs in backends {
        for program in needs.programs_of(full).filter(|program| !installed(program)) {
            missing.add(*program, format!("some {} tests", needs.backend));
            missing.has_required = true;
        }
        for kind in needs.servers_of(full).filter_map(&find).filter(|kind| checked_servers.insert(kind.name)) {
            for program in kind.programs.iter().filter(|program| !installed(program)) {
                missing.add(*program, format!("the server {}", kind.name));
                missing.servers.push(kind.name.to_owned());
                missing.has_required |= !skips.allows(kind.name);
            }
        }
    }
    missing.servers.dedup();
    missing
}

impl Missing {
    fn add(&mut self, program: Program, needed_by: String) {
        if self.programs.iter().all(|(other, _)| *other != program) {
            self.programs.push((program, needed_by));
        }
    }

    /// Whether there is nothing to install.
    pub(super) fn is_empty(&self) -> bool {
        self.programs.is_empty()
    }

    /// Returns the packages to install, without duplicates.
    pub(super) fn packages(&self) -> BTreeSet<Package> {
        self.programs.iter().map(|(program, _)| program.package).collect()
    }

    /// Lists the missing programs, and the commands that install them.
    pub(super) fn report(&self) -> String {
        let mut text = "the tests that need these missing programs:\n".to_owned();
        for (program, needed_by) in &self.programs {
            text.push_str(&format!("  {} for {needed_by}\n", program.command));
        }
        text + &install::instructions(&self.packages())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use pilotman_testkit::Scratch;
    use pilotman_testkit::servers::Started;

    const CLIENT: Program = Program { command: "db-client", package: Package::Debian("db-tools"), also_in: &[] };
    const SERVER: Program = Program { command: "db-server", package: Package::Npm("db@1.2.3"), also_in: &[] };
    const BACKEND: BackendNeeds = BackendNeeds {
        backend: "db",
        crates: &[],
        programs: &[CLIENT],
        full_tier_programs: &[],
        servers: &[],
        full_tier_servers: &["db-server"],
    };

    fn fail_to_start(_: &Scratch) -> std::io::Result<Started> {
        Err(std::io::Error::other("not started by these tests"))
    }

    static KIND: ServerKind = ServerKind { name: "db-server", about: "", programs: &[SERVER], start: fail_to_start };

    fn find_missing(skips: &str, installed: &[Program]) -> Missing {
        let skips = Skips::parse(skips).unwrap();
        missing_with_lookup(
            &[&BACKEND, &BACKEND],
            true,
            &skips,
            |p| installed.contains(p),
            |name| (name == KIND.name).then_some(&KIND),
        )
    }

    #[test]
    fn nothing_is_missing_when_all_is_installed() {
        assert!(find_missing("", &[CLIENT, SERVER]).is_empty());
    }

    #[test]
    fn missing_server_is_reported_with_install_instructions() {
        let missing = find_missing("", &[]);
        assert_eq!(missing.programs.len(), 2, "each program must be listed once: {missing:?}");
        assert_eq!(missing.packages(), BTreeSet::from([CLIENT.package, SERVER.package]));
        assert!(missing.has_required && missing.servers == ["db-server"]);
        let report = missing.report();
        assert!(report.contains("db-server for the server db-server"), "{report}");
        assert!(report.contains("apt-get") && report.contains("db-tools"), "{report}");
        assert!(report.contains("npm install") && report.contains("db@1.2.3"), "{report}");
    }

    #[test]
    fn skippable_server_is_an_optional_install() {
        let missing = find_missing("[[skip]]\nserver = \"db-server\"\nreason = \"unavailable\"\n", &[CLIENT]);
        assert!(!missing.has_required && missing.servers == ["db-server"]);
        assert_eq!(missing.packages(), BTreeSet::from([SERVER.package]));
    }

    #[test]
    fn skippable_server_is_not_skipped_if_installed() {
        let missing = find_missing("[[skip]]\nserver = \"db-server\"\nreason = \"unavailable\"\n", &[CLIENT, SERVER]);
        assert!(missing.servers.is_empty());
    }

    #[test]
    fn skipping_a_server_still_requires_other_programs() {
        let missing = find_missing("[[skip]]\nserver = \"db-server\"\nreason = \"unavailable\"\n", &[]);
        assert!(missing.has_required);
    }
}
