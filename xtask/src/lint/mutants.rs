//! Checks that the edit of each mutant still applies. Only `cargo xtask mutants` shows that its test catches it.

use std::fs;

use anyhow::Context;

use super::Finding;
use crate::mutants::list::Mutant;
use crate::workspace;

pub(super) fn check(mutant: &Mutant) -> Option<Finding> {
    let original = fs::read_to_string(workspace::root().join(&mutant.file))
        .with_context(|| format!("cannot read {}, which {} edits", mutant.file, mutant.name));
    let error = original.and_then(|original| mutant.apply(&original)).err()?;
    Some(Finding::new(&mutant.list, 0, format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutants::list;

    #[test]
    fn edit_of_moved_code_is_reported() {
        let mut mutant = list::read().unwrap().remove(0);
        assert_eq!(check(&mutant), None);
        for file in ["rustfmt.toml", "removed.rs"] {
            mutant.file = file.to_owned();
            assert!(check(&mutant).unwrap().message.contains(&mutant.name));
        }
    }
}
