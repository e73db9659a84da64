//! Reads the mutants: edits that each remove one safety check, with the test that must notice.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

use crate::workspace;

/// Holds the lists, and a README that describes their fields.
pub(super) const DIRECTORY: &str = "testing/mutants";

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Mutant {
    pub(crate) name: String,
    pub(super) harm: String,
    pub(crate) file: String,
    find: String,
    replace: String,
    pub(crate) program: String,
    pub(crate) test: String,
    /// The file that has this entry.
    #[serde(skip)]
    pub(crate) list: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct List {
    mutant: Vec<Mutant>,
}

/// Returns the mutants of all lists.
pub(crate) fn read() -> Result<Vec<Mutant>> {
    let mut mutants = Vec::new();
    for path in workspace::files_in(&workspace::root().join(DIRECTORY), "toml")? {
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let list: List = toml::from_str(&text).with_context(|| format!("{} is invalid", path.display()))?;
        mutants.extend(list.mutant.into_iter().map(|mutant| Mutant { list: path.clone(), ..mutant }));
    }
    Ok(mutants)
}

impl Mutant {
    /// Returns the text of its file after the edit.
    ///
    /// # Errors
    ///
    /// Fails unless the edit applies in exactly one place.
    pub(crate) fn apply(&self, original: &str) -> Result<String> {
        let Self { name, file, find, replace, .. } = self;
        let count = original.matches(find).count();
        ensure!(
            count == 1,
            "the `find` of {name} must occur once in {file}, but occurs {count} times: \
             adapt the entry, and run `cargo xtask mutants {name}`"
        );
        Ok(original.replace(find, replace))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_must_apply_in_exactly_one_place() {
        let mutant = Mutant { find: "is_ours".to_owned(), replace: "true".to_owned(), ..Mutant::default() };
        assert_eq!(mutant.apply("if is_ours {").unwrap(), "if true {");
        assert!(mutant.apply("if is_owner {").unwrap_err().to_string().contains("0 times"));
        assert!(mutant.apply("is_ours && is_ours").unwrap_err().to_string().contains("2 times"));
    }
}
