//! Checks that links in the documentation point to existing files and headings.
//! A link whose text names a Rust item must point to a file that defines it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::Finding;

/// Checks the repository-local links in these Markdown files.
pub(super) fn check(files: &[PathBuf]) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for file in files {
        let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        for (line, target) in links(&text) {
            if let Some(message) = check_link(file, &target)? {
                findings.push(Finding::new(file, line, message));
            }
        }
        findings.extend(missing_items(file, &text)?);
    }
    Ok(findings)
}

/// Returns a finding for each link that names a Rust item in backticks, but points to a Rust file that doesn't define
/// that item.
fn missing_items(file: &Path, text: &str) -> Result<Vec<Finding>> {
    let is_identifier_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let mut findings = Vec::new();
    for (number, line) in prose(text) {
        for (item, target) in line.split("[`").filter_map(|link| link.split_once(')')?.0.split_once("`](")) {
            let linked = file.with_file_name("").join(target);
            let Some((parent, name)) = item.rsplit_once("::").filter(|_| target.ends_with(".rs") && linked.exists())
            else {
                continue;
            };
            let source = fs::read_to_string(&linked).with_context(|| format!("cannot read {}", linked.display()))?;
            let words: Vec<&str> = source.split(|c| !is_identifier_char(c)).collect();
            let has_parent = words.contains(&parent) || linked.file_stem().is_some_and(|stem| stem == parent);
            let has_name = words
                .windows(2)
                .any(|pair| ["const", "enum", "fn", "struct", "trait"].contains(&pair[0]) && pair[1] == name);
            if !(has_parent && has_name) {
                findings.push(Finding::new(file, number, format!("{target} doesn't define `{item}`")));
            }
        }
    }
    Ok(findings)
}

/// Returns a description of the problem if the link is broken.
fn check_link(file: &Path, target: &str) -> Result<Option<String>> {
    // A target with `::` is a Rust path. Such links occur in pages that are also crate docs, where rustdoc checks them.
    if target.contains("://") || target.contains("::") || target.starts_with("mailto:") {
        return Ok(None);
    }
    let (path, anchor) = target.split_once('#').map_or((target, None), |(path, anchor)| (path, Some(anchor)));
    let linked = if path.is_empty() { file.to_owned() } else { file.with_file_name("").join(path) };
    if !linked.exists() {
        return Ok(Some(format!("broken link to {target}: no such file")));
    }
    let Some(anchor) = anchor.filter(|_| linked.extension().is_some_and(|extension| extension == "md")) else {
        return Ok(None);
    };
    let text = fs::read_to_string(&linked).with_context(|| format!("cannot read {}", linked.display()))?;
    Ok((!anchors(&text).contains(&anchor.to_owned())).then(|| format!("broken link to {target}: no such heading")))
}

/// Returns the targets and line numbers of `[text](target)` and `[label]: target` links outside code.
pub(super) fn links(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for (number, line) in prose(text) {
        let line = without_code(line);
        let mut rest = line.as_str();
        while let Some(start) = rest.find("](") {
            rest = &rest[start + 2..];
            let Some(end) = rest.find([')', ' ']) else { break };
            found.push((number, rest[..end].trim_matches(['<', '>']).to_owned()));
            rest = &rest[end..];
        }
        if line.starts_with('[')
            && let Some((_, target)) = line.split_once("]: ")
        {
            found.push((number, target.trim().to_owned()));
        }
    }
    found
}

/// Returns the heading anchors, derived as on GitHub and similar hosts.
pub(super) fn anchors(text: &str) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    for (_, line) in prose(text).filter(|(_, line)| line.starts_with('#')) {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let keep = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        let slug: String = title.chars().filter(keep).map(|c| if c == ' ' { '-' } else { c }).collect();
        let mut candidates = std::iter::once(slug.clone()).chain((1..=found.len()).map(|nth| format!("{slug}-{nth}")));
        found.extend(candidates.find(|anchor| !found.contains(anchor)));
    }
    found
}

/// Returns the lines outside fenced code blocks, with their line numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_code_block = false;
    text.lines().enumerate().filter_map(move |(index, line)| {
        let is_code_fence = line.trim_start().starts_with("```");
        in_code_block ^= is_code_fence;
        (!in_code_block && !is_code_fence).then_some((index + 1, line))
    })
}

fn without_code(line: &str) -> String {
    line.split('`').step_by(2).collect::<Vec<_>>().join("`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_outside_of_code_are_found() {
        let text = "a [b](c.md) and ![d](<e.png> \"t\")\n`[x](y)`\n```\n[x](y)\n```\n[ref]: f.md#g\n";
        let expected = [(1, "c.md".to_owned()), (1, "e.png".to_owned()), (6, "f.md#g".to_owned())];
        assert_eq!(links(text), expected);
    }

    #[test]
    fn heading_anchors_match_github() {
        assert_eq!(
            anchors("# The `run` command, v2\n## A\n```\n# no\n```\n## A\n"),
            ["the-run-command-v2", "a", "a-1"]
        );
    }

    #[test]
    fn linked_items_must_be_defined() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("hold.rs"), "struct Hold; impl Hold { fn lose() { end() } }").unwrap();
        let missing = |text| missing_items(&directory.path().join("a.md"), text).unwrap().len();
        assert_eq!(missing("[`Hold::lose`](hold.rs), [`hold::Hold`](hold.rs), [`hold.rs`](hold.rs)"), 0);
        assert_eq!(missing("[`Hold::end`](hold.rs) ([`Guard::lose`](hold.rs))"), 2);
    }

    #[test]
    fn files_and_headings_must_exist() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.md");
        fs::write(directory.path().join("b.md"), "# Title\n").unwrap();
        fs::write(&file, "# Here\n").unwrap();
        let is_broken = |target: &str| check_link(&file, target).unwrap().is_some();
        assert!(
            !is_broken("b.md")
                && !is_broken("b.md#title")
                && !is_broken("#here")
                && !is_broken("https://example.org/x")
        );
        assert!(!is_broken("crate::Locks"));
        assert!(is_broken("c.md") && is_broken("b.md#other") && is_broken("#there"));
    }
}
