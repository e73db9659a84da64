//! Runs the recipes for CI steps and for a freeze, as the guide has them.

use std::path::Path;
use std::process::{Command, Stdio};

use pilotman_testkit::servers::shared;
use pilotman_testkit::unique;

use crate::common::*;

const PAGE: &str = include_str!("../../../../docs/ci-steps.md");
/// The backend of the recipes, which the tests replace with their own.
const PAGE_URL: &str = "postgres://app@db.example/shop?scope=lease";
const CI_STEPS: &str = "# Hold a lock across CI steps\n";
const FREEZE: &str = "## Freeze deploys\n";

/// Without and with `set -e`.
const SHELLS: [[&str; 2]; 2] = [["sh", "-c"], ["bash", "-euc"]];

/// Returns the shell blocks between this heading and the page's next main section.
fn recipe(heading: &str) -> Vec<&'static str> {
    let (_, rest) = PAGE.split_once(heading).unwrap();
    let section = rest.split("\n## ").next().unwrap();
    section.split("```sh,no_run,tested\n").skip(1).map(|block| block.split_once("```").unwrap().0).collect()
}

/// A directory with `migrate.sh`, and a table of its own, because the recipes have fixed lock names.
struct Project {
    scratch: Scratch,
    shell: [&'static str; 2],
    query: String,
}

impl Project {
    fn new(shell: [&'static str; 2]) -> Self {
        let scratch = Scratch::new();
        scratch.write_script("migrate.sh", "#!/bin/sh\necho ran >>log\neval \"$MIGRATION\"\n");
        let table = format!("deploys_{}", unique()).replace('-', "_");
        Self { scratch, shell, query: format!("?scope=lease&lock-table={table}&operation-timeout=30s") }
    }

    /// `migration` is what `migrate.sh` does.
    fn command(&self, script: &str, migration: &str) -> Command {
        let url = format!("{}{}", shared("postgres").unwrap().url(), self.query);
        let script = script.replace(PAGE_URL, &url);
        assert!(!script.contains(".example"), "the page has another URL: {script}");
        let path = std::env::var("PATH").unwrap();
        let programs = Path::new(env!("CARGO_BIN_EXE_pilotman")).parent().unwrap();
        let mut command = Command::new(self.shell[0]);
        command.args([self.shell[1], &script]).stdin(Stdio::null());
        command.current_dir(self.scratch.path("")).env("PATH", format!("{}:{path}", programs.display()));
        command.env("PILOTMAN_BACKEND", url).env("MIGRATION", migration);
        command
    }

    /// Checks the script's exit status, and how often it has run the migration.
    #[track_caller]
    fn expect(&self, script: &str, migration: &str, status: i32, runs: usize) {
        self.scratch.write("log", "");
        let output = self.command(script, migration).output().unwrap();
        let found = (code(&output), self.scratch.read("log").lines().count());
        assert_eq!(found, (status, runs), "{:?}: {script}\n{output:?}", self.shell);
    }

    /// Starts `script` while another deploy runs, and checks that it waits for its turn and then succeeds.
    fn meet_another_deploy(&self, script: &str, meanwhile: impl FnOnce()) {
        let rival = "exec pilotman run deploy -- sh -c 'echo held; until [ -e done ]; do sleep 0.02; done'";
        let rival = Running::start(self.command(rival, ""), "held");
        self.scratch.write("log", "");
        // `-v` makes the wait visible.
        let script = script.replace(" --wait ", " -v --wait ");
        let errors = std::fs::File::create(self.scratch.path("errors")).unwrap();
        let mut deploy = self.command(&script, "").stderr(errors).spawn().unwrap();
        until("the deploy waits", || self.scratch.read("errors").contains("waiting"));
        assert_eq!(self.scratch.read("log"), "");
        meanwhile();
        self.scratch.write("done", "");
        assert!(rival.finish().0.success());
        assert!(deploy.wait().unwrap().success(), "{}", self.scratch.read("errors"));
        std::fs::remove_file(self.scratch.path("done")).unwrap();
    }
}

#[test]
fn pipeline_reports_a_failure_and_releases_its_lock() {
    let script = recipe(CI_STEPS).concat();
    for project in SHELLS.map(Project::new) {
        project.expect(&script, "exit 3", 3, 1);
        project.expect("pilotman wait -n deploy", "", 0, 0);
        project.expect(&script, "pilotman release --force --yes deploy", 76, 1);
        project.meet_another_deploy(&script, || ());
        assert_eq!(project.scratch.read("log"), "ran\n");
    }
}

#[test]
fn repeated_step_does_not_run_without_its_lock() {
    let script = recipe(CI_STEPS).concat();
    let (first, rest) = script.split_once("# Each further step").unwrap();
    let script = format!("{first}pilotman release --lease-id \"$lease\" deploy\n#{rest}");
    SHELLS.map(Project::new).iter().for_each(|project| project.expect(&script, "", 76, 0));
}

#[test]
fn deploy_reports_a_failure_and_waits_for_another_deploy() {
    let script = recipe(FREEZE).concat();
    for project in SHELLS.map(Project::new) {
        // Not even a migration's own 75 passes for a freeze.
        project.expect(&script, "exit 75", 75, 1);
        project.meet_another_deploy(&script, || ());
        assert_eq!(project.scratch.read("log"), "ran\n");
    }
}

#[test]
fn deploys_are_skipped_until_the_freeze_ends() {
    let [deploy, operator] = recipe(FREEZE)[..] else { panic!("the page should have two scripts") };
    let [freeze, extend, end] = operator.split("\n\n").collect::<Vec<_>>()[..] else { panic!("{operator}") };
    let project = Project::new(SHELLS[1]);
    for (step, runs) in [(freeze, 0), (extend, 0), (end, 1)] {
        project.expect(step, "", 0, 0);
        project.expect(deploy, "", 0, runs);
    }
    project.expect(extend, "", 76, 0);

    // This freeze begins while the deploy waits, and ends by itself.
    project.meet_another_deploy(deploy, || project.expect("pilotman acquire --for 1h freeze >freeze.id", "", 0, 0));
    assert_eq!(project.scratch.read("log"), "");
    project.expect(&extend.replace("5d", "1s"), "", 0, 0);
    until("a deploy runs", || {
        assert!(project.command(deploy, "").output().unwrap().status.success());
        project.scratch.read("log") == "ran\n"
    });
}
