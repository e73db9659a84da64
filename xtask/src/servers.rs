//! `cargo xtask servers`: lists or installs the test servers, or starts one for manual use.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use pilotman_testkit::ServerKind;
use pilotman_testkit::needs::BACKENDS;
use pilotman_testkit::servers::{self, SERVERS};

use crate::test::{self, programs};

#[derive(Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Subcommand)]
enum Action {
    /// List the known servers and whether they are installed (the default).
    List,
    /// Install the servers that the benchmarks and examples use.
    Install,
    /// Start a temporary server on loopback and print its URLs. Ctrl-C stops it.
    Start {
        /// The server's name, as `cargo xtask servers` lists it.
        name: String,
    },
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let search_path = programs::search_path()?;
    match &options.action {
        None | Some(Action::List) => {
            print!("{}", list(SERVERS, &search_path));
            Ok(())
        }
        Some(Action::Install) => {
            let backends: Vec<_> =
                BACKENDS.iter().filter(|needs| !matches!(needs.backend, "kubernetes" | "mongodb" | "s3")).collect();
            test::prepare(&backends, &test::Options::requiring_servers(true)).map(drop)
        }
        Some(Action::Start { name }) => start(SERVERS, name, &search_path, wait_for_interrupt),
    }
}

fn list(kinds: &[ServerKind], search_path: &[PathBuf]) -> String {
    if kinds.is_empty() {
        return "The tests of this build's backends need no server.\n".to_owned();
    }
    let mut text = String::new();
    for kind in kinds {
        let missing = servers::missing(kind, search_path);
        let state = if missing.is_empty() {
            "installed".to_owned()
        } else {
            let packages: Vec<String> = missing.iter().map(|program| program.package.to_string()).collect();
            format!("missing: {}", packages.join(", "))
        };
        text.push_str(&format!("{:<16} {state:<32} {}\n", kind.name, kind.about));
    }
    text
}

fn start(kinds: &[ServerKind], name: &str, search_path: &[PathBuf], wait: impl FnOnce() -> Result<()>) -> Result<()> {
    let Some(kind) = kinds.iter().find(|kind| kind.name == name) else {
        let known: Vec<&str> = kinds.iter().map(|kind| kind.name).collect();
        let known = if known.is_empty() { "none yet".to_owned() } else { known.join(", ") };
        bail!("unknown server {name:?} (known: {known})");
    };
    let server = servers::start(kind, search_path).with_context(|| format!("cannot start {name}"))?;
    for url in server.urls() {
        println!("{url}");
    }
    eprintln!("{name} keeps its data in {}; Ctrl-C stops it", server.directory().display());
    wait()
}

#[cfg(unix)]
fn wait_for_interrupt() -> Result<()> {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    let mut signals =
        signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM]).context("cannot wait for Ctrl-C")?;
    signals.forever().next();
    Ok(())
}

#[cfg(not(unix))]
fn wait_for_interrupt() -> Result<()> {
    eprintln!("(on this platform, press Enter instead)");
    std::io::stdin().read_line(&mut String::new()).context("cannot wait for Enter")?;
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use pilotman_testkit::servers::Started;
    use pilotman_testkit::{Package, Process, Program, Scratch};
    use std::cell::Cell;
    use std::process::Command;
    use std::time::Duration;

    const SH: Program = Program { command: "sh", package: Package::Debian("dash"), also_in: &[] };
    const NOT_INSTALLED: Program =
        Program { command: "ghost-server", package: Package::Debian("ghostd"), also_in: &[] };
    const KINDS: &[ServerKind] = &[
        ServerKind { name: "shell", about: "a shell", programs: &[SH], start: start_shell },
        ServerKind { name: "ghost", about: "never installed", programs: &[NOT_INSTALLED], start: start_shell },
    ];

    fn start_shell(scratch: &Scratch) -> std::io::Result<Started> {
        let mut command = Command::new("sh");
        command.args(["-c", "exec sleep 600"]);
        let mut process = Process::spawn("shell", command, &scratch.path().join("log"))?;
        process.wait_ready(Duration::from_secs(30), || true)?;
        Ok(Started { processes: vec![process], urls: vec!["test://".to_owned()] })
    }

    #[test]
    fn the_list_says_what_is_missing() {
        let text = list(KINDS, &[]);
        assert!(text.contains("shell            installed"), "{text}");
        assert!(text.contains("ghost            missing: ghostd"), "{text}");
        assert!(list(&[], &[]).contains("no server"));
    }

    #[test]
    fn a_server_runs_until_stopped() {
        let waited = Cell::new(false);
        start(KINDS, "shell", &[], || {
            waited.set(true);
            Ok(())
        })
        .unwrap();
        assert!(waited.get());
    }

    #[test]
    fn unknown_server_error_lists_valid_names() {
        let error = start(KINDS, "redix", &[], || Ok(())).unwrap_err().to_string();
        assert!(error.contains("redix") && error.contains("shell, ghost"), "{error}");
    }
}
