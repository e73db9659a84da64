//! Generates the blocks of the documentation that come from the code: tables, examples and help texts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, bail};

use super::backends::{self, Table};
use super::urls;
use crate::test::selection;
use crate::{bench, shell, workspace};

/// Generates and caches the blocks.
#[derive(Default)]
pub(super) struct Tables {
    cache: BTreeMap<String, String>,
}

impl Tables {
    /// Returns the generated block with this name.
    ///
    /// # Errors
    ///
    /// Fails if the name is unknown or generation fails.
    pub(super) fn get(&mut self, name: &str) -> Result<String> {
        if let Some(block) = self.cache.get(name) {
            return Ok(block.clone());
        }
        let block = generate(name)?;
        self.cache.insert(name.to_owned(), block.clone());
        Ok(block)
    }
}

fn generate(name: &str) -> Result<String> {
    let backends_json = || pilotman(&["backends", "--json"]);
    let backends = |table| backends::table(&backends_json()?, table);
    match name.split(' ').collect::<Vec<_>>()[..] {
        ["bench", name] => bench::block(name),
        ["backends"] => backends(Table::Locks),
        ["backends", "features"] => backends(Table::Features),
        ["backends", "holds"] => backends(Table::Holds),
        ["backends", "tokens"] => backends(Table::Tokens),
        ["backends", "unverified"] => backends(Table::Unverified),
        ["urls"] => urls::for_all_backends(&backends_json()?),
        ["urls", kind] => urls::for_backend(&backends_json()?, kind),
        ["example", name] => example(name),
        ["backend-example", name] => backend_example(name),
        ["metrics"] => fs::read_to_string(workspace::root().join("crates/pilotman-core/src/metrics.md"))
            .context("cannot read metrics.md"),
        ["exit-status"] => exit_status(&pilotman(&["--help"])?),
        ["help", ref command @ ..] => Ok(code_block(&pilotman(&[command, &["--help"]].concat())?)),
        _ => bail!(
            "unknown block {name:?} (known: backends [features | holds | tokens | unverified], \
             bench TABLE, example NAME, backend-example NAME, metrics, exit-status, help [COMMAND], \
             urls [BACKEND])"
        ),
    }
}

/// Returns a file of the conformance suite's test `guide` as a code block.
fn backend_example(name: &str) -> Result<String> {
    let path = workspace::root().join(format!("crates/pilotman-conformance/tests/guide/{name}.rs"));
    let text = fs::read_to_string(path).with_context(|| format!("unknown example {name}"))?;
    Ok(format!("```rust,ignore,tested\n{text}```\n"))
}

/// Returns an example's source as a code block. The examples of the `pilotman` crate need no server, so they run
/// as tests of the guide. Those in `examples/src/bin` are marked `no_run` and have their own tests, as do the files
/// of `examples/clients`, whose names start with `clients/`.
fn example(name: &str) -> Result<String> {
    let read = |directory: &str| fs::read_to_string(workspace::root().join(directory).join(format!("{name}.rs")));
    let (fence_attributes, text) = match read("crates/pilotman/examples") {
        Ok(text) => ("rust", text),
        Err(_) if name.starts_with("clients/") => {
            ("rust,ignore,tested", read("examples").with_context(|| format!("unknown example {name}"))?)
        }
        Err(_) => ("rust,no_run", read("examples/src/bin").with_context(|| format!("unknown example {name}"))?),
    };
    Ok(format!("```{fence_attributes}\n{}\n```\n", text.trim_end()))
}

/// Builds the command with all backends, once, and returns its path.
fn build_command() -> Result<&'static Path> {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    if let Some(path) = PATH.get() {
        return Ok(path);
    }
    shell::run(&mut selection::complete_command_build()?)?;
    let path = workspace::metadata()?.target_directory.join("debug/pilotman");
    Ok(PATH.get_or_init(|| path))
}

/// Runs the `pilotman` command and returns its output.
fn pilotman(arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(build_command()?);
    command.args(arguments);
    // Help text wraps to the terminal width, which must not affect the documentation.
    let output = command.env("COLUMNS", "100").stdin(Stdio::null()).output().context("cannot start pilotman")?;
    if !output.status.success() {
        bail!("`{}` failed: {}", shell::line(&command), String::from_utf8_lossy(&output.stderr).trim_end());
    }
    String::from_utf8(output.stdout).context("pilotman printed invalid UTF-8")
}

/// Extracts the exit status table from the end of the help text.
fn exit_status(help: &str) -> Result<String> {
    let start = help.find("Exit status:").context("pilotman's help has no exit status table")?;
    Ok(code_block(&help[start..]))
}

fn code_block(text: &str) -> String {
    let text: Vec<&str> = text.trim_end().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", text.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_blocks_are_generated() {
        let mut tables = Tables::default();
        let headlines = tables.get("bench headlines").unwrap();
        assert!(headlines.contains("| rslock: "), "{headlines}");
        assert_eq!(tables.get("bench headlines").unwrap(), headlines);
        assert!(tables.get("nonsense").is_err());
    }

    #[test]
    fn examples_are_included_in_full() {
        let program = example("invoice").unwrap();
        assert!(program.contains("async fn main()") && program.ends_with("}\n```\n"), "{program}");
        assert!(example("nonsense").is_err());
    }

    #[test]
    fn exit_status_table_is_extracted_from_help() {
        let table = exit_status("Usage: …\n\nExit status:\n  64  usage  \n").unwrap();
        assert_eq!(table, "```text\nExit status:\n  64  usage\n```\n");
        assert!(exit_status("Usage: …").is_err());
    }
}
