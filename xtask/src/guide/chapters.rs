//! An mdBook preprocessor that adds pages from outside `docs` to the book and rewrites links to match.
//!
//! The source pages keep links that work in the repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;

use super::site::normalize;

/// Begins a line that links to generated tables. They have a file of their own, because the API docs include them too.
const LINK_TO_TABLES: &str = "See [the tables of URLs and options](";

#[derive(Args)]
pub(crate) struct Options {
    /// mdBook runs this command twice. First it passes `supports` and the name of a renderer, and the command succeeds
    /// to accept any renderer. Then mdBook passes no arguments, and sends the book on standard input.
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if !options.arguments.is_empty() {
        return Ok(());
    }
    let (_, mut book): (Value, Value) =
        serde_json::from_reader(io::stdin().lock()).context("cannot parse the input from mdBook")?;
    let mut page_names = BTreeMap::new();
    for_each_chapter(&mut book["items"], &mut |chapter| {
        if let Some(source) = chapter["source_path"].as_str().map(PathBuf::from) {
            page_names.insert(from_root(&source), page_name(&source));
        }
        Ok(())
    })?;
    for_each_chapter(&mut book["items"], &mut |chapter| {
        let Some(source) = chapter["source_path"].as_str().map(PathBuf::from) else { return Ok(()) };
        let content = include_tables(&source, chapter["content"].as_str().unwrap_or_default())?;
        chapter["content"] = relink(&content, |link| link_in_book(&source, link, &page_names)).into();
        chapter["path"] = page_name(&source).into();
        Ok(())
    })?;
    serde_json::to_writer(io::stdout().lock(), &book).context("cannot send the book to mdBook")
}

/// Calls `change` for each chapter, including nested ones.
fn for_each_chapter(items: &mut Value, change: &mut dyn FnMut(&mut Value) -> Result<()>) -> Result<()> {
    for item in items.as_array_mut().into_iter().flatten() {
        if let Some(chapter) = item.get_mut("Chapter") {
            change(chapter)?;
            for_each_chapter(&mut chapter["sub_items"], change)?;
        }
    }
    Ok(())
}

/// Replaces the link to the tables of URLs with those tables, if the page `source` has one.
fn include_tables(source: &Path, text: &str) -> Result<String> {
    let Some((before, rest)) = text.split_once(LINK_TO_TABLES) else { return Ok(text.to_owned()) };
    let (link, after) = rest.split_once(").").context("the link to the tables of URLs must end its sentence")?;
    let path = crate::workspace::root().join(from_root(&source.with_file_name(link)));
    let tables = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(format!("{before}{tables}{after}"))
}

/// Converts mdBook's path, which is relative to `docs`, to a path from the repository root.
fn from_root(source: &Path) -> PathBuf {
    normalize(&Path::new("docs").join(source))
}

/// Returns a page's file name in the book. The book has no subdirectories, so a `README.md` is named after its crate.
/// So is a crate's page that has a namesake in `docs`.
fn page_name(source: &Path) -> String {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let has_namesake = source.starts_with("..") && crate::workspace::root().join("docs").join(name(source)).exists();
    match (name(source).as_str(), source.parent()) {
        (_, Some(directory)) if has_namesake => format!("{}.md", name(directory)),
        ("readme.md", Some(directory)) => format!("{}.md", name(directory)),
        (name, _) => name.to_owned(),
    }
}

/// Rewrites a link on the page `source` for the book. Returns `None` if the link points to a file outside the book.
fn link_in_book(source: &Path, link: &str, page_names: &BTreeMap<PathBuf, String>) -> Option<String> {
    if link.starts_with('#') || link.contains("://") {
        return Some(page_for_docs_rs_link(link, page_names).unwrap_or(link).to_owned());
    }
    // mdBook copies the pictures in `docs` into the book, so links to them stay valid.
    if let Some(picture) = Some(link.trim_start_matches("docs/")).filter(|it| it.ends_with(".svg") && !it.contains('/'))
    {
        return Some(picture.to_owned());
    }
    let (file, anchor) =
        link.split_once('#').map_or((link, String::new()), |(file, anchor)| (file, format!("#{anchor}")));
    let page_name = page_names.get(&from_root(&source.with_file_name("").join(file)))?;
    Some(format!("{page_name}{anchor}"))
}

/// Returns the book's page for the crate or module that a docs.rs link points to.
fn page_for_docs_rs_link<'a>(link: &str, page_names: &'a BTreeMap<PathBuf, String>) -> Option<&'a str> {
    let (_, name) = link.strip_prefix("https://docs.rs/")?.rsplit_once('/').or(link.rsplit_once('/'))?;
    let is_named = |page_name: &&String| {
        page_name
            .strip_suffix(".md")
            .is_some_and(|page_name| page_name == name || name.strip_prefix("pilotman-") == Some(page_name))
    };
    page_names.values().find(is_named).map(String::as_str)
}

/// Applies `rewrite` to the target of each link outside of code. If the result is `None`, the link becomes plain text.
fn relink(text: &str, rewrite: impl Fn(&str) -> Option<String>) -> String {
    let mut new = text.to_owned();
    for separator in link_separators(text).into_iter().rev() {
        let Some(length) = text[separator + 2..].find(')') else { continue };
        let end = separator + 2 + length;
        match rewrite(&text[separator + 2..end]) {
            Some(target) => new.replace_range(separator + 2..end, &target),
            None => {
                new.replace_range(separator..=end, "");
                if let Some(start) = opening_bracket(&text[..separator]) {
                    new.remove(start);
                }
            }
        }
    }
    new
}

/// Returns the position of each `](` outside of code. That pair separates a link's text from its target.
fn link_separators(text: &str) -> Vec<usize> {
    let (mut found, mut position, mut in_code_block, mut in_code_span) = (Vec::new(), 0, false, false);
    for line in text.split_inclusive('\n') {
        if line.trim_start().starts_with("```") {
            in_code_block = !in_code_block;
        } else if line.trim().is_empty() {
            // An unclosed code span ends with its paragraph.
            in_code_span = false;
        } else if !in_code_block {
            for (index, character) in line.char_indices() {
                in_code_span ^= character == '`';
                if !in_code_span && line[index..].starts_with("](") {
                    found.push(position + index);
                }
            }
        }
        position += line.len();
    }
    found
}

/// Returns the position of the last unclosed bracket.
fn opening_bracket(text: &str) -> Option<usize> {
    let mut depth = 0;
    text.char_indices().rev().find_map(|(index, character)| {
        match character {
            ']' => depth += 1,
            '[' if depth == 0 => return Some(index),
            '[' => depth -= 1,
            _ => {}
        }
        None
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_of_urls_replace_their_link() {
        let page = include_str!("../../../crates/pilotman-mysql/mysql.md");
        let tables = include_str!("../../../crates/pilotman-mysql/src/url.md");
        let chapter = include_tables(Path::new("../crates/pilotman-mysql/mysql.md"), page).unwrap();
        assert!(chapter.contains(tables));
        assert_eq!(chapter.replace(tables, "See [the tables of URLs and options](src/url.md)."), page);
        assert!(include_tables(Path::new("elsewhere.md"), page).is_err());
    }

    #[test]
    fn links_are_rewritten_for_the_book() {
        let page = |path: &str| (from_root(Path::new(path)), page_name(Path::new(path)));
        let page_names = BTreeMap::from([page("a.md"), page("../crates/x/README.md"), page("../crates/x/b.md")]);
        let relinked =
            |source: &str, text: &str| relink(text, |link| link_in_book(Path::new(source), link, &page_names));
        assert_eq!(relinked("a.md", "[x](../crates/x/README.md#y) [`b`](../crates/x/b.md)"), "[x](x.md#y) [`b`](b.md)");
        assert_eq!(relinked("../crates/x/b.md", "[a](../../docs/a.md), [top](#top)"), "[a](a.md), [top](#top)");
        assert_eq!(
            relinked("a.md", "See [`c` [1]](../c.rs) or [d](https://d.org)."),
            "See `c` [1] or [d](https://d.org)."
        );
        assert_eq!(relinked("a.md", "[x](https://docs.rs/x), [b](https://docs.rs/pilotman-b)"), "[x](x.md), [b](b.md)");
        assert_ne!(page("kubernetes.md").1, page("../crates/pilotman-kubernetes/kubernetes.md").1);
        assert_eq!(relinked("a.md", "![x](x.svg)"), "![x](x.svg)");
        assert_eq!(relinked("../ARCHITECTURE.md", "![x](docs/x.svg)"), "![x](x.svg)");
        assert_eq!(relinked("a.md", "[b](https://docs.rs/x/latest/x/b)"), "[b](b.md)");
        assert_eq!(relinked("a.md", "`[x](y)`\n```\n[x](y)\n```\n"), "`[x](y)`\n```\n[x](y)\n```\n");
    }
}
