//! Checks what docs.rs shows of the published libraries: each front page has a tested example, and no link points into
//! the repository. Rustdoc itself checks only the links to items.

use std::fs;

use anyhow::{Context, Result};
use proc_macro2::TokenTree;

use super::source::{self, Source, bracketed, is_ident, is_punct};
use super::{Finding, links};
use crate::workspace::Package;

/// The rendered documentation of one item, with the files that it includes.
struct Docs {
    line: usize,
    text: String,
}

pub(super) fn check(packages: &[Package], sources: &[Source]) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for package in packages.iter().filter(|package| package.is_published()) {
        let Some(library) = package.targets.iter().find(|target| target.kind == ["lib"]) else { continue };
        let root = sources.iter().find(|source| source.path == library.src_path);
        let root = root.with_context(|| format!("{} has no source file", package.name))?;
        let directory = package.directory().join("src");
        findings.extend(check_crate(root, sources.iter().filter(|source| source.path.starts_with(&directory)))?);
    }
    Ok(findings)
}

fn check_crate<'a>(root: &Source, sources: impl IntoIterator<Item = &'a Source>) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let tokens: Vec<TokenTree> = root.tokens.clone().into_iter().collect();
    // An inner attribute has three tokens: `#`, `!` and the brackets.
    let inner_attributes = tokens.chunks(3).take_while(|attribute| is_punct(attribute.get(1), '!')).count();
    let front_page = docs_of(root, &tokens[..inner_attributes * 3])?.text;
    if !has_example(&front_page) {
        findings.push(Finding::new(&root.path, 0, "the crate's front page needs a tested example"));
    }
    let headings = links::anchors(&front_page);
    for source in sources {
        for Docs { line, text } in all_docs(source)? {
            for (_, target) in links::links(&text) {
                let (path, anchor) = target.split_once('#').unwrap_or((&target, ""));
                let fault = match path {
                    _ if path.contains("://") => continue,
                    _ if path.contains(['/', '.']) => "can't resolve on docs.rs: link to an item, or use a whole URL",
                    "crate" if !anchor.is_empty() && !headings.iter().any(|heading| heading == anchor) => {
                        "names no heading of the front page"
                    }
                    _ => continue,
                };
                findings.push(Finding::new(&source.path, line, format!("the link to {target} {fault}")));
            }
        }
    }
    Ok(findings)
}

/// Reads the tokens instead of the syntax tree, so that it finds the documentation inside macros too.
fn all_docs(source: &Source) -> Result<Vec<Docs>> {
    let mut found = Vec::new();
    source::for_each_token_list(&source.tokens, &mut |list| {
        let is_attribute =
            |tree: Option<&TokenTree>| is_punct(tree, '#') || is_punct(tree, '!') || bracketed(tree).is_some();
        let runs = list.split(|tree| !is_attribute(Some(tree))).filter(|run| !run.is_empty());
        found.extend(runs.map(|attributes| docs_of(source, attributes)));
    });
    found.into_iter().collect()
}

/// Joins the `doc` attributes among these tokens. Those after `#[cfg(doctest)]` are tested but not rendered.
fn docs_of(source: &Source, attributes: &[TokenTree]) -> Result<Docs> {
    let mut text = String::new();
    for attribute in attributes.iter().filter_map(|tree| bracketed(Some(tree))) {
        match &attribute[..] {
            [name, condition] if is_ident(Some(name), "cfg") && condition.to_string() == "(doctest)" => break,
            [name, _, line] if is_ident(Some(name), "doc") => {
                text += string(&line.to_string()).unwrap_or_default().trim_start();
            }
            [name, _, include, _, TokenTree::Group(argument)]
                if is_ident(Some(name), "doc") && is_ident(Some(include), "include_str") =>
            {
                let path = source.path.with_file_name(string(&argument.stream().to_string()).unwrap_or_default());
                text += &fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            }
            _ => continue,
        }
        text.push('\n');
    }
    Ok(Docs { line: attributes.first().map_or(0, source::line_of), text })
}

fn string(literal: &str) -> Option<String> {
    syn::parse_str::<syn::LitStr>(literal).ok().map(|literal| literal.value())
}

/// Returns whether rustdoc compiles one of the code blocks, or its fence says that another test does.
fn has_example(text: &str) -> bool {
    let mut openings = text.lines().filter_map(|line| line.trim().strip_prefix("```")).step_by(2);
    openings
        .any(|info| info == "rust,ignore,tested" || info.split(',').all(|word| ["", "rust", "no_run"].contains(&word)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    const FRONT_PAGE: &str = "//! # Title\n//! ```\n//! run();\n//! ```\n";

    /// Counts the findings in a crate that has a `page.md` with a relative link.
    fn findings(text: &str) -> usize {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("page.md"), "[guide](../docs/guide.md)\n```rust\nrun();\n```\n").unwrap();
        let root = Source::parse(&directory.path().join("lib.rs"), text.to_owned()).unwrap();
        check_crate(&root, [&root]).unwrap().len()
    }

    #[test]
    fn front_page_needs_a_tested_example() {
        assert_eq!(findings(FRONT_PAGE), 0);
        assert_eq!(findings("//! ```rust,ignore,tested\n//! run();\n//! ```\n"), 0);
        assert_eq!(findings("//! ```no_run\n//! run();\n//! ```\n"), 0);
        for text in ["", "//! Text.", "//! ```text\n//! a\n//! ```", "//! ```rust,ignore\n//! a\n//! ```"] {
            assert_eq!(findings(&format!("{text}\n/// ```\n/// run();\n/// ```\nfn run() {{}}")), 1, "{text}");
        }
    }

    #[test]
    fn links_must_resolve_on_docs_rs() {
        let of_item = |docs: &str| findings(&format!("{FRONT_PAGE}mod a {{\n{docs}\nfn b() {{}} }}"));
        for target in ["Locks", "crate::Locks", "crate#title", "Job#method.run", "https://docs.rs/a"] {
            assert_eq!(of_item(&format!("/// [a]({target})")), 0, "{target}");
        }
        for docs in ["/// [a](b.md)", "/// [a](../docs#b)", "/// [a]: ../b.md", "/// [a](crate#gone)"] {
            assert_eq!(of_item(docs), 1, "{docs}");
        }
        assert_eq!(of_item("/// ```\n/// handlers[0](a.b);\n/// ```"), 0);
    }

    #[test]
    fn included_page_counts_unless_it_is_only_tested() {
        assert_eq!(findings("#![doc = include_str!(\"page.md\")]"), 1);
        let item = "#[doc = include_str!(\"page.md\")] mod manual {}";
        assert_eq!(findings(&format!("{FRONT_PAGE}{item}")), 1);
        assert_eq!(findings(&format!("{FRONT_PAGE}#[cfg(doctest)] {item}")), 0);
    }

    #[test]
    fn published_libraries_pass() {
        let mut paths = workspace::files("rs").unwrap();
        paths.retain(|path| workspace::display(path).starts_with("crates/") && path.iter().any(|part| part == "src"));
        let sources: Vec<Source> = paths.iter().map(|path| Source::read(path).unwrap()).collect();
        assert_eq!(check(&workspace::metadata().unwrap().packages, &sources).unwrap(), []);
    }
}
