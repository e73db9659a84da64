//! Checks the links between the pages of the built book.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;

/// Returns the links whose target page or heading doesn't exist.
pub(super) fn broken_links(book: &Path) -> Result<Vec<String>> {
    let mut pages = BTreeMap::new();
    read_pages(book, &mut pages)?;
    let mut broken = Vec::new();
    for (path, text) in &pages {
        // These generated pages only repeat links from other pages.
        if ["404.html", "print.html", "toc.html"].iter().any(|name| path.ends_with(name)) {
            continue;
        }
        for link in attributes(text, " href=\"").filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { normalize(&path.with_file_name("").join(file)) };
            let found = match pages.get(&target) {
                Some(text) => anchor.is_empty() || attributes(text, " id=\"").any(|id| id == anchor),
                None => target.exists(),
            };
            if !found {
                broken.push(format!("{}: {link}", path.strip_prefix(book).unwrap_or(path).display()));
            }
        }
    }
    broken.dedup();
    Ok(broken)
}

fn read_pages(directory: &Path, pages: &mut BTreeMap<PathBuf, String>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            read_pages(&path, pages)?;
        } else if path.extension().is_some_and(|extension| extension == "html") {
            pages.insert(path.clone(), fs::read_to_string(&path)?);
        }
    }
    Ok(())
}

/// Returns the distinct values of an HTML attribute. `start` is the text before each value, such as ` id="`.
fn attributes<'a>(text: &'a str, start: &str) -> impl Iterator<Item = &'a str> {
    let values: BTreeSet<&str> = text.split(start).skip(1).filter_map(|rest| rest.split('"').next()).collect();
    values.into_iter()
}

/// Resolves `..` without accessing the file system.
pub(super) fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => drop(normal.pop()),
            Component::CurDir => {}
            part => normal.push(part),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_pages_and_headings_are_reported() {
        let book = tempfile::tempdir().unwrap();
        fs::create_dir(book.path().join("a")).unwrap();
        fs::write(book.path().join("index.html"), r#"<h1 id="top">x</h1>"#).unwrap();
        let good = r##"<a href="../index.html#top"></a><a href="https://example.org/x"></a>"##;
        let bad = r##"<a href="../index.html#end"></a><a href="gone.html"></a>"##;
        fs::write(book.path().join("a/page.html"), format!("{good}{bad}")).unwrap();
        assert_eq!(broken_links(book.path()).unwrap(), ["a/page.html: ../index.html#end", "a/page.html: gone.html"]);
    }
}
