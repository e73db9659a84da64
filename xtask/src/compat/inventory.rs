//! Checks that the compatibility programs use every public name of the releases.
//!
//! The *inventory*, `testing/compat/released/surface.txt`, lists their public items.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::workspace;

/// The keywords that introduce an item in the inventory.
const ITEM_KEYWORDS: [&str; 8] = ["const", "enum", "fn", "static", "struct", "trait", "type", "use"];
const QUALIFIERS: [&str; 4] = ["async", "const", "non_exhaustive", "unsafe"];

pub(super) fn check(directory: &Path) -> Result<()> {
    let path = directory.join("released/surface.txt");
    let surface = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut used = BTreeSet::new();
    for source in workspace::files("rs")?.iter().filter(|source| source.starts_with(directory)) {
        used.extend(words(&fs::read_to_string(source)?).map(str::to_owned));
    }
    let missing: BTreeSet<&str> = surface.lines().flat_map(names).filter(|name| !used.contains(*name)).collect();
    ensure!(missing.is_empty(), "no program in {} uses these released names: {missing:?}", directory.display());
    Ok(())
}

/// Returns the item, variant and field names that an inventory line declares.
fn names(line: &str) -> Vec<&str> {
    let mut line = line.trim_start();
    loop {
        let Some((first, rest)) = line.split_once(' ') else { return Vec::new() };
        match () {
            () if first == "use" => return words(rest).collect(),
            () if ITEM_KEYWORDS.contains(&first) && !rest.starts_with("fn ") => {
                let (path, body) = rest.split_once('{').unwrap_or((rest, ""));
                let path = path.split(['(', '<', ' ']).next().unwrap_or_default();
                let members = body
                    .split(", ")
                    .flat_map(|member| member.split([':', '(']).next().and_then(|name| words(name).next()));
                return words(path).last().into_iter().chain(members).collect();
            }
            () if QUALIFIERS.contains(&first) => line = rest,
            () => return Vec::new(),
        }
    }
}

fn words(text: &str) -> impl DoubleEndedIterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_extracted_from_inventory_lines() {
        assert_eq!(names("use Error, blocking::Guard"), ["Error", "blocking", "Guard"]);
        assert_eq!(names("    async fn acquire(&self) -> Result<Guard>"), ["acquire"]);
        assert_eq!(names("    const fn get(self) -> u64"), ["get"]);
        assert_eq!(names("const backend::Token::ZERO: Self"), ["ZERO"]);
        assert_eq!(names("enum Outcome { Contended, Granted(backend::Grant) }"), ["Outcome", "Contended", "Granted"]);
        assert_eq!(names("non_exhaustive struct A { built: bool, kind: &'static str }"), ["A", "built", "kind"]);
        assert_eq!(names("impl Deref for Locks to pilotman_core::Locks"), [""; 0]);
    }
}
