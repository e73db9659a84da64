//! Builds the test binaries and passes each to the runner as soon as it is linked.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::Sender;

use anyhow::{Context, Result, bail};
use serde::Deserialize;

use super::interrupt::Interrupt;
use super::selection::Arguments;
use crate::shell;

/// A test program, ready to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Program {
    /// The package and the target, as in `pilotman-file::conformance`.
    pub(super) name: String,
    pub(crate) path: PathBuf,
    /// The package directory, which cargo uses as the working directory for tests.
    pub(crate) directory: PathBuf,
}

impl Program {
    /// Returns whether this is a backend's conformance suite. That of the memory backend has another name.
    pub(crate) fn is_conformance_suite(&self) -> bool {
        self.name.ends_with("::conformance")
    }

    /// Returns a name for one of its tests that is unique in the workspace.
    pub(super) fn name_of(&self, test: &str) -> String {
        format!("{} {test}", self.name)
    }
}

/// The relevant fields of cargo's artifact message.
#[derive(Deserialize)]
struct Message {
    reason: String,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Runs these calls of `cargo test --no-run`, and sends each program to the channel once, as soon as it is ready.
///
/// # Errors
///
/// Fails if cargo can't be started or fails, or a signal arrives.
pub(super) fn build(builds: &[Arguments], sender: Sender<Program>, interrupt: &Interrupt) -> Result<()> {
    let mut sent = BTreeSet::new();
    let mut send = |program: Program| {
        if sent.insert(program.path.clone()) {
            // Ignore a failed send: the receiver exits early when a signal arrives.
            let _ = sender.send(program);
        }
    };
    builds.iter().try_for_each(|arguments| call_cargo(arguments, &mut send, interrupt))
}

fn call_cargo(arguments: &[String], mut send: impl FnMut(Program) + Send, interrupt: &Interrupt) -> Result<()> {
    let mut command = with_low_priority(shell::cargo());
    command.args(["test", "--no-run", "--message-format=json-render-diagnostics"]).args(arguments);
    let line = shell::line(&command);
    eprintln!("$ {line}");
    let mut child = command.stdout(Stdio::piped()).spawn().with_context(|| format!("cannot start `{line}`"))?;
    let output = child.stdout.take().context("cargo's stdout is not piped")?;
    let status = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut ready = ReadyQueue::default();
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                for program in ready.handle_line(&line) {
                    send(program);
                }
            }
            // `ready` holds tests back until their package's main binary is linked. Cargo never links that binary if
            // the package has only unit tests, so send the remaining tests now.
            for program in ready.held_back {
                send(program);
            }
        });
        interrupt.wait(&mut child, None)
    })?;
    interrupt.check()?;
    if !status.success() {
        bail!("`{line}` failed ({status})");
    }
    Ok(())
}

/// Holds back a package's tests until its main binary is linked, because the tests run that binary.
#[derive(Default)]
struct ReadyQueue {
    /// The directories of the packages whose main binary is linked.
    linked_packages: Vec<PathBuf>,
    held_back: Vec<Program>,
}

impl ReadyQueue {
    /// Processes a line of cargo's output, and returns the test binaries that are now ready to run.
    fn handle_line(&mut self, line: &str) -> Vec<Program> {
        let Some((program, is_test)) = parse_artifact(line) else { return Vec::new() };
        if is_test {
            self.held_back.push(program);
        } else {
            self.linked_packages.push(program.directory);
        }
        let can_run = |program: &mut Program| {
            !program.directory.join("src/main.rs").exists() || self.linked_packages.contains(&program.directory)
        };
        self.held_back.extract_if(.., can_run).collect()
    }
}

/// Returns the test program with this name, if cargo has succeeded and built it.
pub(crate) fn find_program(cargo: &Output, name: &str) -> Option<Program> {
    let messages = String::from_utf8_lossy(&cargo.stdout);
    let (program, _) = messages.lines().filter_map(parse_artifact).find(|(program, _)| program.name == name)?;
    cargo.status.success().then_some(program)
}

/// Returns the executable that a line of cargo's output announces, if any, and whether it is a test.
fn parse_artifact(line: &str) -> Option<(Program, bool)> {
    let message: Message = serde_json::from_str(line).ok()?;
    if message.reason != "compiler-artifact" {
        return None;
    }
    let directory = message.manifest_path?.parent()?.to_owned();
    let name = program_name(&directory.file_name()?.to_string_lossy(), &message.target?.name);
    Some((Program { name, path: message.executable?, directory }, message.profile?.test))
}

/// Returns the name of a test program, from the folder of its package and the name of its target.
pub(crate) fn program_name(folder: &str, target: &str) -> String {
    // A library's unit tests are named after the library.
    if target.replace('_', "-") == folder { folder.to_owned() } else { format!("{folder}::{target}") }
}

/// Lowers the build's priority, so that it yields the CPU to tests that are already running.
fn with_low_priority(cargo: Command) -> Command {
    if cfg!(windows) {
        return cargo;
    }
    let mut command = Command::new("nice");
    command.arg(cargo.get_program()).args(cargo.get_args());
    for (name, value) in cargo.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    if let Some(directory) = cargo.get_current_dir() {
        command.current_dir(directory);
    }
    command
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn line(directory: &Path, reason: &str, test: bool, executable: &str) -> String {
        let manifest = directory.join("Cargo.toml");
        serde_json::json!({
            "reason": reason,
            "manifest_path": manifest,
            "target": { "name": "conformance" },
            "profile": { "test": test },
            "executable": (!executable.is_empty()).then_some(executable),
        })
        .to_string()
    }

    #[test]
    fn only_test_programs_are_run() {
        let (mut ready, directory) = (ReadyQueue::default(), Path::new("/a/pilotman-file"));
        let found = ready.handle_line(&line(directory, "compiler-artifact", true, "/t/conformance-1"));
        assert_eq!(found.len(), 1);
        assert_eq!((&*found[0].name, &*found[0].directory), ("pilotman-file::conformance", directory));
        assert_eq!(
            ready.handle_line(&line(directory, "compiler-artifact", false, "/t/x")),
            [],
            "a regular binary is not a test"
        );
        assert_eq!(ready.handle_line(&line(directory, "compiler-artifact", true, "")), [], "no executable");
        assert_eq!(ready.handle_line(&line(directory, "build-finished", true, "")), []);
        assert_eq!(ready.handle_line("not JSON"), []);
    }

    #[test]
    fn tests_wait_until_their_package_binary_is_linked() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("src")).unwrap();
        std::fs::write(directory.path().join("src/main.rs"), "").unwrap();
        let mut ready = ReadyQueue::default();
        assert_eq!(ready.handle_line(&line(directory.path(), "compiler-artifact", true, "/t/cli-1")), []);
        assert_eq!(ready.handle_line(&line(directory.path(), "compiler-artifact", false, "/t/pilotman")).len(), 1);
        assert_eq!(ready.handle_line(&line(directory.path(), "compiler-artifact", true, "/t/released-1")).len(), 1);
    }
}
