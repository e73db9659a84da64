//! Checks that the tests run or compile each code block of the documentation, or that its fence says why not.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Finding;
use super::source::Source;
use crate::workspace;

/// The words that a fence can give as its reason, as in `sh,no_run,builds`.
const REASONS: [(&str, &str); 7] = [
    ("builds", "it builds, installs or tests a project"),
    ("endless", "it runs until it is stopped"),
    ("fragment", "it is part of a file"),
    ("needs-server", "it needs the reader's own server"),
    ("needs-system", "it needs root, a terminal, a scheduler, a container runtime or Windows"),
    ("output", "it is output or a drawing, not code"),
    ("tested", "another test reads it from the page"),
];

/// What reads the blocks of a page.
#[derive(Clone, Copy)]
struct Coverage {
    rust: bool,
    shell: bool,
}

/// Checks these Markdown files. The sources show which of them rustdoc tests.
pub(super) fn check(pages: &[PathBuf], sources: &[Source]) -> Result<Vec<Finding>> {
    let in_rustdoc: Vec<PathBuf> = sources.iter().flat_map(included_pages).collect();
    let mut findings = Vec::new();
    for page in pages {
        let text = fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
        // `examples/tests/guide` reads the guide, and the shell blocks of the command's page.
        let name = workspace::display(page);
        let in_guide = name.starts_with("docs/");
        let coverage = Coverage {
            rust: in_guide || name == "README.md" || in_rustdoc.contains(&page.canonicalize()?),
            shell: in_guide || name == "crates/pilotman-cli/README.md",
        };
        findings.extend(unexplained(page, &text, coverage));
    }
    Ok(findings)
}

/// Returns the files that a source includes as its documentation.
fn included_pages(source: &Source) -> impl Iterator<Item = PathBuf> {
    let paths = source.text.split("[doc = include_str!(\"").skip(1).filter_map(|rest| rest.split('"').next());
    paths.filter_map(|path| source.path.with_file_name(path).canonicalize().ok())
}

fn unexplained(page: &Path, text: &str, coverage: Coverage) -> Vec<Finding> {
    let (mut findings, mut in_block, mut in_example) = (Vec::new(), false, false);
    for (index, line) in text.lines().enumerate() {
        if line.starts_with("<!-- ") {
            in_example = line.starts_with("<!-- generated: example ");
        }
        let Some(info) = line.trim_start().strip_prefix("```") else { continue };
        in_block = !in_block;
        let has = |tag: &str| info.split(',').any(|word| word == tag);
        // The guide's tests miss an indented block.
        let is_read = line.starts_with("```")
            && (has("rust") && !has("ignore") && (coverage.rust || in_example) || info == "sh" && coverage.shell);
        if in_block && !is_read && !REASONS.iter().any(|(reason, _)| has(reason)) {
            let reasons = REASONS.map(|(reason, meaning)| format!("`,{reason}` if {meaning}")).join("; ");
            findings.push(Finding::new(page, index + 1, format!("no test reads this block: add {reasons}")));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(before: &str, info: &str, is_covered: bool) -> bool {
        let coverage = Coverage { rust: is_covered, shell: is_covered };
        unexplained(Path::new("a.md"), &format!("{before}```{info}\ncode\n```\n"), coverage).is_empty()
    }

    #[test]
    fn block_that_no_test_reads_needs_a_reason() {
        for info in ["", "text", "sql", "sh,no_run", "rust,ignore", "sh,no_run,because"] {
            assert!(!is_accepted("", info, true), "{info}");
            assert!(is_accepted("", &format!("{info},needs-server"), true), "{info}");
        }
        for info in ["sh", "rust", "rust,no_run"] {
            assert!(is_accepted("", info, true) && !is_accepted("", info, false), "{info}");
            assert!(!is_accepted("  ", info, true), "{info}");
        }
        assert!(is_accepted("<!-- generated: example tour -->\n", "rust", false));
    }

    #[test]
    fn every_block_of_the_manual_is_read_or_explained() {
        let mut paths = workspace::files("rs").unwrap();
        paths.retain(|path| path.ends_with("lib.rs"));
        let sources: Vec<Source> = paths.iter().map(|path| Source::read(path).unwrap()).collect();
        assert_eq!(check(&workspace::files("md").unwrap(), &sources).unwrap(), []);
    }
}
